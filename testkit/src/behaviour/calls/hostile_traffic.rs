//! Sends random malformed messages to a running service while clients call it.

use std::{
    fs,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use postrider_core::{Env, Exchange, Queue, Topology};
use postrider_patterns::{
    Event, EventBus, Running, Subscription, Task, WorkQueue, Worker, dead_letter_topology,
};
use serde::{Deserialize, Serialize};
use tokio::{sync::mpsc, task::JoinSet, time};

use super::service::{IdempotentDouble, MATH, Service};
use crate::{
    TestContext,
    raw::{Property, RawMessage, described_list, field, long_string, nested_field, variable},
};

const CLIENTS: u64 = 4;

const MAX_MEMORY_GROWTH_MIB: u64 = 256;

const PAUSE: Duration = Duration::from_millis(5);

#[derive(Debug, Serialize, Deserialize)]
struct Paid(u64);

impl Event for Paid {
    const TYPE: &'static str = "order.paid";
}

#[derive(Debug, Serialize, Deserialize)]
struct Mail(u64);

impl Task for Mail {
    const TYPE: &'static str = "mail";
}

/// Calls a service for `duration`, and again with malformed messages in its queues. All calls, events and tasks must
/// succeed.
pub(crate) async fn run(ctx: TestContext, duration: Duration) {
    let seed = ctx.env().random();
    eprintln!("seed: {seed}");
    let service = Service::new(ctx.clone());
    let hosting = service.on(&ctx.connect().await.transport);
    let _server = service.start_on(&hosting, Service::doubling()).await;

    let naming = service.naming().clone();
    let queues = [
        service.queue(),
        naming.durable_subscription_queue("billing", "payments"),
        naming.task_queue(Mail::TYPE),
    ];
    for queue in &queues[1..] {
        // A random type can be well formed, and then waits for a handler.
        let unhandled = Queue::durable(format!("{queue}.postrider.unhandled"));
        let topology = Topology::new().queue(Queue::durable(queue.clone())).queue(unhandled);
        ctx.remove_later(topology.and(dead_letter_topology(&naming, queue)));
    }
    for exchange in [naming.event_exchange(), naming.task_exchange(Mail::TYPE)] {
        ctx.remove_later(Topology::new().exchange(Exchange::topic(exchange)));
    }
    let (handled, mut handling) = mpsc::unbounded_channel();
    let bus = EventBus::new(&hosting).await.expect("a bus");
    let on_event = handled.clone();
    let subscription =
        Subscription::durable("billing", "payments").on(move |Paid(order), _context| {
            let handled = on_event.clone();
            async move { Ok(handled.send(("event", order))?) }
        });
    let _subscription: Running = bus.subscribe(subscription).await.expect("a subscription");
    let worker = Worker::new(Mail::TYPE).on(move |Mail(to), _context| {
        let handled = handled.clone();
        async move { Ok(handled.send(("task", to))?) }
    });
    let _worker = worker.start(&hosting).await.expect("a worker");
    let tasks = WorkQueue::new(&hosting).await.expect("a work queue");

    let before = latencies(&service, duration).await;
    let memory = resident_memory();
    let sent = Arc::new(AtomicU64::new(0));
    let mut senders = JoinSet::new();
    for (number, queue) in (0_u64..).zip(&queues) {
        let random = |stream| Env::simulated(seed.wrapping_add(2 * number + stream));
        senders.spawn(send_amqp091(ctx.clone(), queue.clone(), random(0), sent.clone()));
        senders.spawn(send_amqp10(ctx.clone(), queue.clone(), random(1), sent.clone()));
    }
    let during = latencies(&service, duration).await;
    bus.publish(&Paid(7)).await.expect("published");
    tasks.submit(&Mail(7)).await.expect("submitted");
    for _ in 0..2 {
        let handled = ctx.wait_for("the event and the task", handling.recv()).await;
        assert!(matches!(handled, Some((_, 7))), "{handled:?}");
    }
    senders.abort_all();
    let growth = resident_memory().saturating_sub(memory);
    eprintln!("before: {}", percentiles(before));
    let sent = sent.load(Ordering::Relaxed);
    eprintln!("with {sent} malformed messages: {}", percentiles(during));
    eprintln!("memory growth: {growth} MiB");
    assert!(sent > 0);
    assert!(growth <= MAX_MEMORY_GROWTH_MIB);
}

async fn latencies(service: &Service, duration: Duration) -> Vec<Duration> {
    let env = service.ctx.env().clone();
    let end = env.now() + duration;
    let mut clients = JoinSet::new();
    for number in 0..CLIENTS {
        let (client, _connection) = service.client().await;
        let env = env.clone();
        clients.spawn(async move {
            let mut latencies = Vec::new();
            while env.now() < end {
                let began = env.now();
                let reply = client.call(MATH, &IdempotentDouble(number)).await;
                assert_eq!(reply.expect("a reply"), 2 * number);
                latencies.push(env.now() - began);
            }
            latencies
        });
    }
    clients.join_all().await.concat()
}

fn percentiles(mut latencies: Vec<Duration>) -> String {
    latencies.sort_unstable();
    let at = |percent: usize| latencies[latencies.len() * percent / 100];
    format!("{} calls, p50 {:?}, p99 {:?}", latencies.len(), at(50), at(99))
}

/// In MiB, or 0 if the system does not report it.
fn resident_memory() -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = resident.and_then(|text| text.trim().trim_end_matches(" kB").parse::<u64>().ok());
    kib.unwrap_or_default() / 1024
}

/// Reconnects, since the broker closes the connection on some messages.
async fn send_amqp091(ctx: TestContext, queue: String, random: Env, sent: Arc<AtomicU64>) {
    loop {
        let mut sender = ctx.raw_amqp091().await;
        while sender.publish(&queue, &random_message(&random)).await.is_ok() {
            sent.fetch_add(1, Ordering::Relaxed);
            pause(&ctx, &queue).await;
        }
    }
}

async fn send_amqp10(ctx: TestContext, queue: String, random: Env, sent: Arc<AtomicU64>) {
    loop {
        let mut sender = ctx.raw_amqp10(&queue).await;
        while sender.send(&random_payload(&random)).await.is_ok() {
            sent.fetch_add(1, Ordering::Relaxed);
            pause(&ctx, &queue).await;
        }
    }
}

/// Keeps the senders behind the service. On a slow machine, calls would otherwise time out behind a growing backlog.
async fn pause(ctx: &TestContext, queue: &str) {
    time::sleep(PAUSE).await;
    while ctx.queue_info(queue).await.ready > 0 {
        time::sleep(PAUSE).await;
    }
}

fn below(random: &Env, end: u64) -> usize {
    (random.random() % end) as usize
}

fn random_letters(random: &Env) -> Vec<u8> {
    (0..below(random, 40)).map(|_| b'a' + (random.random() % 26) as u8).collect()
}

fn random_bytes(random: &Env) -> Vec<u8> {
    match below(random, 2) {
        0 => random_letters(random),
        _ => (0..below(random, 40)).map(|_| random.random() as u8).collect(),
    }
}

/// Returns a request, often with a changed byte.
fn random_body(random: &Env) -> Vec<u8> {
    let mut body = br#"{"method":"unknown","params":21}"#.to_vec();
    let position = below(random, 2 * body.len() as u64);
    if let Some(byte) = body.get_mut(position) {
        *byte = random.random() as u8;
    }
    body
}

/// Without decimal headers and invalid UTF-8 in the reply-to, which RabbitMQ cannot deliver over AMQP 1.0.
fn random_message(random: &Env) -> RawMessage {
    let mut message =
        RawMessage::new(random_body(random)).with_text(Property::ReplyTo, random_letters(random));
    for property in [
        Property::ContentType,
        Property::CorrelationId,
        Property::MessageId,
        Property::Type,
        Property::AppId,
    ] {
        if below(random, 3) == 0 {
            message = message.with_text(property, random_bytes(random));
        }
    }
    let headers: Vec<_> = (0..below(random, 4)).flat_map(|_| random_field(random)).collect();
    message.with_headers(headers)
}

fn random_field(random: &Env) -> Vec<u8> {
    let name = random_bytes(random);
    match below(random, 6) {
        0 => field(name, b'S', long_string(random_bytes(random))),
        1 => field(name, b'x', long_string(random_bytes(random))),
        2 => field(name, b'l', random.random().to_be_bytes()),
        3 => field(name, b'd', random.random().to_be_bytes()),
        4 => field(name, b'T', random.random().to_be_bytes()),
        _ => nested_field(name, below(random, 3_000), b"V"),
    }
}

fn random_payload(random: &Env) -> Vec<u8> {
    const PROPERTIES: u8 = 0x73;
    const DATA: [u8; 3] = [0x00, 0x53, 0x75];
    const VALUE: [u8; 3] = [0x00, 0x53, 0x77];
    let properties = described_list(PROPERTIES, &[variable(0xa0, random_bytes(random))]);
    let body = match below(random, 3) {
        0 => [&DATA[..], &variable(0xb0, random_body(random))].concat(),
        1 => [&VALUE[..], &variable(0xa1, random_bytes(random))].concat(),
        _ => {
            let nested = [0xc0, 0x01, 0x01].repeat(below(random, 40_000));
            [&VALUE[..], &nested, &[0x45]].concat()
        }
    };
    [properties, body].concat()
}
