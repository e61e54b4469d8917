//! Waiting, delayed, postponed, retried and dead messages in PostgreSQL or NATS, and a binding.

use std::sync::Arc;

use postrider::{
    Context, DeadLetters, Event, EventBus, HandlerError, RetryPolicy, Running, SubmitOptions,
    Subscription, Task, Transport, WorkQueue, Worker,
    consumer::Jitter,
    core::{Env, HeaderValue},
    dead_letters::{DeadLetterFilter, RedriveOptions},
    transport_postgres::{Options, Postgres},
};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use crate::support::{DAY, TIMEOUT, wait_until};

#[derive(Serialize, Deserialize)]
struct Parcel(String);

impl Task for Parcel {
    const TYPE: &'static str = "parcel";
}

impl Event for Parcel {
    const TYPE: &'static str = "parcel.packed";
}

/// Returns a header with the values that JSON lacks, for which the tables have a notation of their own.
fn header() -> HeaderValue {
    HeaderValue::List(vec![
        HeaderValue::Float(0.5),
        HeaderValue::Bytes(vec![0, 255].into()),
        HeaderValue::Timestamp(chrono::DateTime::from_timestamp(1_700_000_000, 0).unwrap()),
        HeaderValue::Map([("a", 1)].into_iter().collect()),
    ])
}

fn worker() -> Worker {
    let retry = RetryPolicy::never().with_delayed(1).with_delay(DAY, 1.0, DAY);
    Worker::new("parcel").retry(retry.with_jitter(Jitter::None)).concurrency(1)
}

fn subscription() -> Subscription {
    Subscription::durable("billing", "parcels")
}

async fn ready(transport: &Arc<dyn Transport>, queue: &str) -> u64 {
    transport.queue_info(queue).await.unwrap().expect(queue).ready
}

/// A release can still claim a message just after its stop, which would count as an attempt.
async fn stop(running: Running, transport: &Arc<dyn Transport>, queue: &str) {
    running.stop(TIMEOUT).await;
    let consumers = async || transport.queue_info(queue).await.unwrap().expect(queue).consumers;
    wait_until("the consumer has ended", async || consumers().await == 0).await;
}

fn has_priorities(transport: &Arc<dyn Transport>) -> bool {
    transport.capabilities().priority_levels > 1
}

/// [Fills](fill) an empty PostgreSQL broker.
///
/// # Panics
///
/// If an operation fails.
pub async fn write(url: &str) {
    let options = Options::default().with_env(Env::simulated(1));
    let transport: Arc<dyn Transport> =
        Arc::new(Postgres::connect_with(url, options).await.unwrap());
    fill(transport).await;
}

/// Fills an empty broker, and closes the transport. Three of the messages are due in a day, by the clock of the server.
///
/// A postponed message also has its time in a header. The transport needs [`Env::simulated`], which starts on 2026-01-01,
/// so that this time has passed.
///
/// # Panics
///
/// If an operation fails.
pub async fn fill(transport: Arc<dyn Transport>) {
    let queue = WorkQueue::new(&transport).await.unwrap();
    let submit = async |name: &str, options: SubmitOptions| {
        let options = options.with_header("x-values", header());
        queue.submit_with(&Parcel(name.to_owned()), options).await.unwrap();
    };
    let failing = worker().on(|Parcel(name), _| async move {
        Err(match &*name {
            "postponed" => HandlerError::postpone(DAY),
            "retried" => HandlerError::transient("the printer is busy"),
            _ => HandlerError::rejected("NO_ADDRESS", "the address is missing"),
        })
    });
    let failing = failing.start(&transport).await.unwrap();
    for name in ["postponed", "retried", "dead"] {
        submit(name, SubmitOptions::default()).await;
    }
    wait_until("the three tasks have failed", async || {
        let stats = failing.stats();
        (stats.postponed, stats.retried, stats.dead_lettered) == (1, 1, 1)
    })
    .await;
    stop(failing, &transport, "parcel").await;
    submit("waiting", SubmitOptions::default()).await;
    let usual = SubmitOptions::default();
    submit("urgent", if has_priorities(&transport) { usual.with_priority(9) } else { usual }).await;
    submit("delayed", SubmitOptions::default().with_delay(DAY)).await;

    let bus = EventBus::new(&transport).await.unwrap();
    let subscription = subscription().on(|_: Parcel, _| async { Ok(()) });
    stop(bus.subscribe(subscription).await.unwrap(), &transport, "billing.parcels").await;
    bus.publish(&Parcel("earlier event".to_owned())).await.unwrap();
    transport.close(TIMEOUT).await.unwrap();
}

/// Handles everything that [`fill`] has left, and closes the transport. The delayed messages must be due.
///
/// # Panics
///
/// If a message is missing or has another meaning.
pub async fn resume(transport: Arc<dyn Transport>) {
    wait_until("the delayed tasks are ready", async || ready(&transport, "parcel").await == 5)
        .await;
    let letters = DeadLetters::of(&transport, "parcel");
    let dead = letters.list(&DeadLetterFilter::default()).await.unwrap();
    assert!(dead.iter().map(|dead| dead.code()).eq([Some("NO_ADDRESS")]), "{dead:?}");
    let _report =
        letters.redrive(&DeadLetterFilter::default(), RedriveOptions::default()).await.unwrap();
    // Before the subscription starts, so that only the stored binding can route it.
    let bus = EventBus::new(&transport).await.unwrap();
    bus.publish(&Parcel("later event".to_owned())).await.unwrap();

    let (sender, mut received) = mpsc::unbounded_channel();
    let handler = move |Parcel(name), context: Context| {
        let has_header = context.message().headers.get("x-values") == Some(&header());
        sender.send((name, context.attempt(), has_header)).unwrap();
        async { Ok(()) }
    };
    let worker = worker().on(handler.clone()).start(&transport).await.unwrap();
    wait_until("the tasks are handled", async || received.len() >= 6).await;
    let subscriber = bus.subscribe(subscription().on(handler)).await.unwrap();
    wait_until("the events are handled", async || received.len() >= 8).await;
    tokio::join!(worker.stop(TIMEOUT), subscriber.stop(TIMEOUT));

    let mut handled = Vec::new();
    received.recv_many(&mut handled, 100).await;
    let position = |name| handled.iter().position(|(it, ..)| it == name);
    assert_eq!(position("urgent") < position("waiting"), has_priorities(&transport), "{handled:?}");
    handled.sort();
    let expected = [
        ("dead", 1, true),
        ("delayed", 1, true),
        ("earlier event", 1, false),
        ("later event", 1, false),
        ("postponed", 1, true),
        ("retried", 2, true),
        ("urgent", 1, true),
        ("waiting", 1, true),
    ];
    assert_eq!(handled, expected.map(|(name, attempt, header)| (name.to_owned(), attempt, header)));
    for queue in ["parcel", "dead_letter_parcel", "billing.parcels"] {
        wait_until(&format!("{queue} is empty"), async || ready(&transport, queue).await == 0)
            .await;
    }
    transport.close(TIMEOUT).await.unwrap();
}
