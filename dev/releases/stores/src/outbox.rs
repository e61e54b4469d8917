//! Messages that wait in the outbox, and one that the relay has set aside.

use std::{sync::Arc, time::Duration};

use chrono::DateTime;
use postrider::{
    Changes, Context, Event, EventBus, OutboxRelay, Store, SubmitOptions, Subscription, Task,
    WorkQueue, Worker,
    core::{Address, Env, Envelope, HeaderValue, Message, Queue, Topology},
    outbox::UnpublishedMessage,
};
use serde::{Deserialize, Serialize};
use tokio::{sync::mpsc, time};

use crate::support::{CENTURY, TIMEOUT, connect, past, receive, wait_until};

#[derive(Serialize, Deserialize)]
struct Parcel {
    order: u64,
}

impl Event for Parcel {
    const TYPE: &'static str = "parcel.packed";
}

impl Task for Parcel {
    const TYPE: &'static str = "send_parcel";
}

pub(crate) async fn write(store: &Arc<dyn Store>) {
    set_aside(store).await;
    let transport = connect(past());
    let bus = EventBus::new(&transport).await.unwrap();
    let tasks = WorkQueue::new(&transport).await.unwrap();
    let options = SubmitOptions::default().with_priority(9).unique("order-8");
    let changes = Changes::new()
        .publish("order-6", full_envelope("invoices"))
        .and(bus.outbox(&Parcel { order: 7 }).unwrap())
        .and(tasks.outbox(&Parcel { order: 8 }, &options).unwrap());
    store.commit(changes).await.unwrap();
}

pub(crate) async fn resume(store: &Arc<dyn Store>, env: &Env) {
    let waiting = store.messages(0, 10).await.unwrap();
    assert_eq!((waiting.len(), &*waiting[0].key), (3, "order-6"));
    assert_full(waiting[0].envelope().unwrap(), "invoices");

    let unpublished = UnpublishedMessage::list(&**store, 0, 10).await.unwrap();
    let [message] = &*unpublished else { panic!("expected one message: {unpublished:?}") };
    assert_eq!((message.id + 1, &*message.key), (waiting[0].id, "order-5"));
    assert!(message.reason.contains("queue"), "{}", message.reason);
    assert_full(message.envelope().unwrap(), "reminders");
    message.publish(&**store).await.unwrap();

    deliver(store, env).await;
}

async fn deliver(store: &Arc<dyn Store>, env: &Env) {
    let transport = connect(env.clone());
    let queues =
        Topology::new().queue(Queue::durable("invoices")).queue(Queue::durable("reminders"));
    transport.declare(&queues).await.unwrap();
    let (handled, mut orders) = mpsc::unbounded_channel();
    let handler = move |parcel: Parcel, _: Context| {
        handled.send(parcel.order).unwrap();
        async { Ok(()) }
    };
    let bus = EventBus::new(&transport).await.unwrap();
    let subscription = Subscription::durable("billing", "parcels").on(handler.clone());
    let _subscriber = bus.subscribe(subscription).await.unwrap();
    let _worker = Worker::new(Parcel::QUEUE).on(handler).start(&transport).await.unwrap();

    let relay = OutboxRelay::new(store).start(&transport).await.unwrap();
    for queue in ["invoices", "reminders"] {
        assert_eq!(receive(&transport, queue).await.body, full_envelope(queue).message.body);
    }
    wait_until("the event and the task are handled", async || orders.len() == 2).await;
    let mut orders = [orders.try_recv().unwrap(), orders.try_recv().unwrap()];
    orders.sort_unstable();
    assert_eq!(orders, [7, 8]);
    wait_until_empty(store).await;
    relay.stop(TIMEOUT).await;
}

/// Lets the relay give up a message whose queue is missing.
async fn set_aside(store: &Arc<dyn Store>) {
    let transport = connect(Env::system());
    store.commit(Changes::new().publish("order-5", full_envelope("reminders"))).await.unwrap();
    let relay = OutboxRelay::new(store).lease(CENTURY).start(&transport).await.unwrap();
    wait_until("the message has failed", async || relay.stats().retried > 0).await;
    time::pause();
    time::advance(Duration::from_secs(60 * 60)).await;
    time::resume();
    wait_until_empty(store).await;
    relay.stop(TIMEOUT).await;
}

pub(crate) async fn wait_until_empty(store: &Arc<dyn Store>) {
    wait_until("the outbox is empty", async || store.messages(0, 1).await.unwrap().is_empty())
        .await;
}

/// Returns a message in which no property has its default, with each type of header.
fn full_envelope(queue: &'static str) -> Envelope {
    let time = DateTime::from_timestamp(1_700_000_000, 123_456_789).unwrap();
    let values = vec![
        HeaderValue::Bool(true),
        HeaderValue::Int(-7),
        HeaderValue::Float(0.5),
        HeaderValue::Text("zoë".into()),
        HeaderValue::Bytes(vec![0, 255].into()),
        HeaderValue::Timestamp(time),
        HeaderValue::Map([("a", 1)].into_iter().collect()),
    ];
    let message = Message::new(vec![0, 1, 255])
        .with_message_id("id")
        .with_correlation_id("correlation")
        .with_causation_id("cause")
        .with_reply_to("replies")
        .with_content_type("application/pdf")
        .with_type("invoice")
        .with_timestamp(time)
        .with_ttl(Duration::from_secs(600))
        .with_priority(3)
        .transient()
        .with_key("key")
        .with_deadline(time + CENTURY)
        .with_header("x-values", HeaderValue::List(values));
    Envelope::new(Address::queue(queue), message).after(Duration::from_millis(1))
}

#[track_caller]
fn assert_full(mut envelope: Envelope, queue: &'static str) {
    // A newer version may add headers.
    envelope.message.headers.retain(|name, _| name == "x-values");
    assert_eq!(envelope, full_envelope(queue));
}
