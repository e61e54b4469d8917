//! Takes messages from Celery and NestJS, which `scripts/producers` installs.

use std::{future::ready, process::Stdio, time::Duration};

use postrider::{
    Context, DeadLetters, Defaults, EventBus, HandlerError, Naming, RetryPolicy, Subscription,
    Task, Worker,
    dead_letters::{DeadLetterFilter, RedriveOptions},
    decoder::{Celery, NestJs},
    error::codes,
    message::NameTemplate,
    middleware::Deduplicate,
    pubsub::RawEvent,
    reexports::chrono::{DateTime, Utc},
};
use postrider_testkit::wait::eventually_async;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::Command,
    sync::mpsc,
    time::timeout,
};

use crate::common::{Protocol, TIMEOUT, VirtualHost, system, variable};

#[derive(Serialize, Deserialize)]
struct Resize {
    path: String,
    width: u32,
    taken: Option<String>,
}

impl Task for Resize {
    const TYPE: &'static str = "shop.resize";
    const QUEUE: &'static str = "celery";
}

fn producer(host: &VirtualHost, file: &str, arguments: &[&str]) -> Command {
    let home = variable("POSTRIDER_PRODUCERS");
    let python = format!("{home}/python/bin/python");
    let mut command = Command::new(if file.ends_with(".py") { &python } else { "node" });
    command.arg(system(file)).args(arguments).kill_on_drop(true);
    command.env("NODE_PATH", format!("{home}/node_modules"));
    command.env("AMQP_URL", host.url_for(Protocol::Amqp091, host.name()));
    command
}

async fn in_time<T>(future: impl Future<Output = T>) -> T {
    timeout(TIMEOUT, future).await.expect("a result in time")
}

async fn run(mut command: Command) {
    let output = in_time(command.output()).await.expect("the producer starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// One retry, after a delay.
fn retry() -> RetryPolicy {
    let delay = Duration::from_millis(100);
    RetryPolicy::default().with_immediate(0).with_delayed(1).with_delay(delay, 1.0, delay)
}

async fn take_over_a_celery_task(protocol: Protocol) {
    let host = VirtualHost::new(protocol).await;
    run(producer(&host, "celery_shop.py", &["send"])).await;

    let transport = postrider::connect(&host.program_url()).await.unwrap();
    let (sender, mut resized) = mpsc::unbounded_channel();
    let resize = move |Resize { path, width, taken }, context: Context| {
        if path == "failing" || (path == "flaky" && context.attempt() == 1) {
            return ready(Err(HandlerError::transient("no disk")));
        }
        let eta = context.message().headers.get("eta").and_then(|eta| eta.as_text());
        let is_due =
            eta.map(|eta| context.env().timestamp() >= eta.parse::<DateTime<Utc>>().unwrap());
        sender.send((width, path, taken, is_due)).unwrap();
        ready(Ok(()))
    };
    let celery = Celery::new().parameters(Resize::TYPE, ["path", "width"]);
    let worker = Worker::new("celery").decoder(celery).share_queue().retry(retry()).on(resize);
    let running = worker.start(&transport).await.unwrap();
    let mut handled = Vec::new();
    while handled.len() < 5 {
        handled.push(in_time(resized.recv()).await.unwrap());
    }
    handled.sort();
    let expected = [
        (1, "positional".to_owned(), None, None),
        (2, "named".to_owned(), Some("2026-01-31".to_owned()), None),
        (3, "compressed".to_owned(), None, None),
        (4, "countdown".to_owned(), None, Some(true)),
        (5, "flaky".to_owned(), None, None),
    ];
    assert_eq!(handled, expected);

    let letters = DeadLetters::of(&transport, "celery");
    eventually_async(async || letters.count().await.unwrap(), |count| *count >= 3).await;
    running.stop(TIMEOUT).await;
    for code in [codes::UNDECODABLE, "TRANSIENT"] {
        let filter = DeadLetterFilter::all().code(code);
        assert_eq!(letters.redrive(&filter, RedriveOptions::default()).await.unwrap().done, 1);
    }
    let left = letters.list(&DeadLetterFilter::all()).await.unwrap();
    assert!(left.iter().map(|letter| letter.code()).eq([Some(codes::EXPIRED)]), "{left:?}");

    // Celery reads the task that was left to it, and both that were redriven.
    let mut python = producer(&host, "celery_shop.py", &["work"]);
    let mut python = python.stdout(Stdio::piped()).spawn().expect("Celery starts");
    let mut lines = BufReader::new(python.stdout.take().unwrap()).lines();
    let mut handled = Vec::new();
    while handled.len() < 4 {
        handled.push(in_time(lines.next_line()).await.unwrap().expect("a line from Celery"));
    }
    handled.sort();
    let expected = ["resize chained 8 None", "resize failing 6 None", "thank Ann", "thank Bob"];
    assert_eq!(handled, expected);
    python.kill().await.expect("Celery ends");
    host.remove().await;
}

/// `target` is `queue` or `exchange`.
async fn handle_nestjs_events(protocol: Protocol, target: &str) {
    let host = VirtualHost::new(protocol).await;
    run(producer(&host, "nest_shop.cjs", &[target])).await;

    let nest = NestJs::new().key_field("orderId");
    let subscription = Subscription::durable("billing", "orders").decoder(nest).retry(retry());
    let (template, subscription) = match target {
        "queue" => (NameTemplate::DurableSubscriptionQueue, subscription.unordered()),
        _ => (NameTemplate::EventExchange, subscription.ordered_by_key(1)),
    };
    let naming = Naming::default().with_template(template, "orders");
    let transport = postrider::connect(&host.program_url()).await.unwrap();
    let bus = EventBus::new(&Defaults::new().naming(naming).on(&transport)).await.unwrap();
    let (sender, mut steps) = mpsc::unbounded_channel();
    let handler = move |event: RawEvent, context: Context| {
        let step = event.data::<Value>().unwrap()["step"].as_u64().unwrap();
        if step == 1 && context.attempt() == 1 {
            return ready(Err(HandlerError::transient("not yet")));
        }
        sender.send(step).unwrap();
        ready(Ok(()))
    };
    let subscription = subscription
        // Only one of the events has an ID.
        .with(Deduplicate::by(|context| context.message_id().map(str::to_owned)))
        .on_pattern("order.*", handler.clone())
        .on_pattern(r#"{"cmd":"close","scope":"orders"}"#, handler);
    let running = bus.subscribe(subscription).await.unwrap();

    run(producer(&host, "nest_shop.cjs", &[target, "emit"])).await;
    let mut handled = Vec::new();
    while handled.len() < 4 {
        handled.push(in_time(steps.recv()).await.unwrap());
    }
    if target == "queue" {
        handled.sort_unstable();
    }
    assert_eq!(handled, [1, 2, 3, 4]);
    running.stop(TIMEOUT).await;
    assert!(steps.try_recv().is_err(), "the duplicate was handled");
    host.remove().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn takes_over_a_celery_task_over_amqp091() {
    take_over_a_celery_task(Protocol::Amqp091).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn takes_over_a_celery_task_over_amqp10() {
    take_over_a_celery_task(Protocol::Amqp10).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handles_nestjs_events_from_their_queue() {
    for protocol in [Protocol::Amqp091, Protocol::Amqp10] {
        handle_nestjs_events(protocol, "queue").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handles_nestjs_events_from_their_exchange_in_order() {
    for protocol in [Protocol::Amqp091, Protocol::Amqp10] {
        handle_nestjs_events(protocol, "exchange").await;
    }
}
