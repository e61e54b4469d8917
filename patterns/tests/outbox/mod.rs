//! The relay of the outbox.

mod backlogs;
mod relays;
mod store;
mod tenants;

use std::{collections::BTreeMap, future::ready, sync::Arc, time::Duration};

use postrider_core::{
    Address, Confirm, Consumer, ConsumerOptions, Env, Envelope, Error, ErrorKind, Exchange,
    Message, Overflow, Queue, Topology, Transport, Verdict,
};
use postrider_patterns::{
    Context, SubmitOptions, Subscription,
    outbox::{OutboxRelay, OutboxStatus, UnpublishedMessage},
    store::{Changes, InMemoryStore, ItemChange, Store, Tenant},
};
use postrider_testkit::mock::{MockPublisher, MockTransport};
use store::RemoteStore;
use tokio::time::sleep;

use crate::support::{
    Created, Job, Log, Patterns, SECOND, Test, World, eventually, eventually_async, in_time, tests,
};

tests! {
    any_broker:
        publishes_messages_with_the_same_key_in_order,
        keeps_the_order_when_the_connection_is_lost,
        tasks_and_events_are_published_after_their_commit;
    in_memory:
        keeps_the_order_when_publishing_fails_at_random,
        full_queues_delay_only_their_keys,
        messages_to_missing_queues_wait,
        messages_that_cannot_be_published_are_set_aside,
        undecodable_messages_do_not_stop_the_relay,
        unpublished_messages_can_be_published_again_or_discarded,
        an_unreadable_unpublished_message_does_not_hide_the_others,
        events_without_subscribers_count_as_published,
        the_status_shows_messages_without_a_relay,
        ends_when_the_transport_is_closed;
}

fn new_store(transport: &Arc<dyn Transport>) -> Arc<dyn Store> {
    Arc::new(InMemoryStore::new(transport.env().clone()))
}

async fn declare(transport: &dyn Transport, queue: &str) -> Consumer {
    transport.declare(&Topology::new().queue(Queue::durable(queue.to_owned()))).await.unwrap();
    transport.consumer(queue, ConsumerOptions::default()).await.unwrap()
}

fn message(queue: &str, key: &str, number: u32) -> Envelope {
    let message = Message::new(number.to_string()).with_key(key.to_owned());
    Envelope::new(Address::queue(queue.to_owned()), message)
}

async fn publish(store: &dyn Store, queue: &str, key: &str, number: u32) {
    let changes = Changes::new().publish(key, message(queue, key, number));
    store.commit(changes).await.unwrap();
}

async fn receive(consumer: &mut Consumer) -> (String, u32) {
    let delivery = in_time(consumer.recv()).await.unwrap().unwrap();
    let message = delivery.message();
    let number = str::from_utf8(&message.body).unwrap().parse().unwrap();
    let received = (message.key.as_deref().unwrap().to_owned(), number);
    delivery.ack();
    received
}

async fn is_empty(store: &dyn Store) -> bool {
    store.messages(0, 1).await.unwrap().is_empty()
}

async fn wait_until_empty(store: &dyn Store) {
    eventually_async(async || is_empty(store).await, |is_empty| *is_empty).await;
}

async fn unpublished(store: &dyn Store) -> Vec<UnpublishedMessage> {
    UnpublishedMessage::list(store, 0, 9).await.unwrap()
}

/// Receives the numbers from 1 to `last` of each key in order. The last number can be repeated.
async fn receive_in_order(consumer: &mut Consumer, keys: usize, last: u32) {
    let mut latest = BTreeMap::new();
    while latest.len() < keys || latest.values().any(|number| *number < last) {
        let (key, number) = receive(consumer).await;
        let previous = latest.insert(key.clone(), number).unwrap_or(0);
        assert!(
            (previous.max(1)..=previous + 1).contains(&number),
            "{key}: {number} after {previous}"
        );
    }
}

async fn publishes_messages_with_the_same_key_in_order(world: &World) {
    const KEYS: u32 = 20;
    const COMMITS: u32 = 30;
    let (transport, queue) = (world.transport().await, world.name("orders"));
    let mut consumer = declare(&*transport, &queue).await;
    let store = new_store(&transport);
    // One half waits in the outbox already.
    let commit = async |number| {
        let add = |changes: Changes, key: u32| {
            changes.publish(key.to_string(), message(&queue, &key.to_string(), number))
        };
        store.commit((0..KEYS).fold(Changes::new(), add)).await.unwrap();
    };
    for number in 1..=COMMITS / 2 {
        commit(number).await;
    }
    let relay = OutboxRelay::new(&store).start(&transport).await.unwrap();
    for number in COMMITS / 2 + 1..=COMMITS {
        commit(number).await;
    }
    receive_in_order(&mut consumer, KEYS as usize, COMMITS).await;
    wait_until_empty(&*store).await;
    assert_eq!(relay.stats().acked, u64::from(KEYS * COMMITS));
    assert_eq!(relay.stats().retried, 0);
}

async fn keeps_the_order_when_the_connection_is_lost(world: &World) {
    const KEYS: [&str; 3] = ["a", "b", "c"];
    const ROUNDS: u32 = 5;
    const PER_ROUND: u32 = 40;
    let (transport, queue) = (world.transport().await, world.name("orders"));
    let mut consumer = declare(&*transport, &queue).await;
    let connection = world.connect().await;
    let store = new_store(&transport);
    let _relay = OutboxRelay::new(&store).start(&connection.transport).await.unwrap();
    let committing = async {
        for round in 0..ROUNDS {
            for number in round * PER_ROUND..(round + 1) * PER_ROUND {
                for key in KEYS {
                    publish(&*store, &queue, key, number + 1).await;
                }
                sleep(Duration::from_millis(1)).await;
            }
            connection.cut().await;
        }
    };
    tokio::join!(committing, receive_in_order(&mut consumer, KEYS.len(), ROUNDS * PER_ROUND));
    wait_until_empty(&*store).await;
}

async fn tasks_and_events_are_published_after_their_commit(world: &World) {
    let transport = world.transport().await;
    let (bus, tasks) = (world.bus(&transport).await, world.work_queue(&transport).await);
    let (store, events) = (new_store(&transport), Log::default());
    let log = events.clone();
    let billing = Subscription::durable("billing", "orders").unordered().on(
        move |event: Created, context| {
            log.push((event.order, context.message().causation_id.clone()));
            ready(Ok(()))
        },
    );
    let _billing = bus.subscribe(billing).await.unwrap();
    let committing = Arc::clone(&store);
    let worker = world.worker().on(move |job: Job, context: Context| {
        let (bus, store) = (bus.clone(), Arc::clone(&committing));
        async move {
            let created = Created { order: job.number.into() };
            Ok(store.commit(bus.outbox_from(&context, &created)?).await?)
        }
    });
    let _worker = worker.start(&transport).await.unwrap();
    let _relay = OutboxRelay::new(&store).start(&transport).await.unwrap();

    let task = tasks.outbox(&Job { number: 7 }, &SubmitOptions::default()).unwrap();
    let cause = task.messages[0].envelope.message.message_id.clone();
    store.commit(task).await.unwrap();
    assert_eq!(eventually(|| events.items(), |events| !events.is_empty()).await, [(7, cause)]);
}

async fn keeps_the_order_when_publishing_fails_at_random(_: &World) {
    const KEYS: u64 = 10;
    const COMMITS: u32 = 3_000;
    let env = Env::simulated(15);
    let (random, received) = (env.clone(), Log::default());
    let (log, mut publisher) = (received.clone(), MockPublisher::new());
    publisher.expect_send().returning(move |envelope| {
        let (sender, confirm) = Confirm::pending();
        let verdict = match random.random() % 60 {
            0 => return Err(Error::new(ErrorKind::Unavailable, "publish", "no connection")),
            1 => Verdict::Rejected("the queue is full".into()),
            2 => Verdict::Unknown("not received".into()),
            stored => {
                log.push((envelope.message.key.unwrap(), envelope.message.body));
                if stored == 3 { Verdict::Unknown("received".into()) } else { Verdict::Accepted }
            }
        };
        let delay = Duration::from_millis(random.random() % 20);
        tokio::spawn(async move {
            sleep(delay).await;
            sender.resolve(verdict);
        });
        Ok(confirm)
    });
    let (mut transport, publisher) = (MockTransport::new(), Arc::new(publisher));
    transport.expect_env().return_const(env.clone());
    transport.expect_publisher().returning(move |_| Ok(publisher.clone()));
    let transport: Arc<dyn Transport> = Arc::new(transport);

    let store = new_store(&transport);
    let relay = OutboxRelay::new(&store).start(&transport).await.unwrap();
    let mut committed = BTreeMap::<_, u32>::new();
    for _ in 0..COMMITS {
        let key = format!("{}", env.random() % KEYS);
        let number = committed.entry(key.clone()).or_default();
        *number += 1;
        publish(&*store, "q", &key, *number).await;
        sleep(Duration::from_millis(env.random() % 10)).await;
    }
    wait_until_empty(&*store).await;
    assert!(relay.stats().retried > 100);
    let received = received.items();
    for (key, last) in committed {
        let mut numbers: Vec<u32> = received
            .iter()
            .filter(|(received, _)| *received == key)
            .map(|(_, body)| str::from_utf8(body).unwrap().parse().unwrap())
            .collect();
        assert!(numbers.is_sorted(), "{key}: {numbers:?}");
        numbers.dedup();
        assert!(numbers.into_iter().eq(1..=last), "messages of {key} are missing");
    }
}

async fn full_queues_delay_only_their_keys(world: &World) {
    let transport = world.transport().await;
    let full = Queue::durable("full").with_max_length(1).with_overflow(Overflow::RejectPublish);
    transport.declare(&Topology::new().queue(full)).await.unwrap();
    let mut free = declare(&*transport, "free").await;
    let store = new_store(&transport);
    let relay = OutboxRelay::new(&store).start(&transport).await.unwrap();
    // More than the relay keeps in memory.
    for number in 1..=3_000 {
        publish(&*store, "full", "a", number).await;
    }
    publish(&*store, "free", "a", 3_001).await;
    publish(&*store, "free", "b", 1).await;
    assert_eq!(receive(&mut free).await, ("b".to_owned(), 1));
    eventually(|| relay.stats().retried, |retried| *retried > 3).await;

    let mut consumer = transport.consumer("full", ConsumerOptions::default()).await.unwrap();
    for number in 1..=3_000 {
        assert_eq!(receive(&mut consumer).await, ("a".to_owned(), number));
    }
    assert_eq!(receive(&mut free).await, ("a".to_owned(), 3_001));
}

async fn messages_to_missing_queues_wait(world: &World) {
    let transport = world.transport().await;
    let store = new_store(&transport);
    let _relay = OutboxRelay::new(&store).start(&transport).await.unwrap();
    publish(&*store, "late", "a", 1).await;
    publish(&*store, "never", "b", 1).await;
    publish(&*store, "late", "b", 2).await;
    sleep(300 * SECOND).await;
    let mut late = declare(&*transport, "late").await;
    assert_eq!(receive(&mut late).await, ("a".to_owned(), 1));
    assert!(unpublished(&*store).await.is_empty());

    sleep(320 * SECOND).await;
    assert_eq!(receive(&mut late).await, ("b".to_owned(), 2));
    assert_eq!(unpublished(&*store).await[0].envelope().unwrap(), message("never", "b", 1));
    assert!(is_empty(&*store).await);
}

async fn messages_that_cannot_be_published_are_set_aside(world: &World) {
    let transport = world.transport().await;
    let mut consumer = declare(&*transport, "jobs").await;
    let store = new_store(&transport);
    let relay = OutboxRelay::new(&store).start(&transport).await.unwrap();
    let large = Envelope::new(Address::queue("jobs"), Message::new(vec![0; 16 * 1024 * 1024 + 1]));
    store.commit(Changes::new().publish("a", large.clone())).await.unwrap();
    publish(&*store, "jobs", "a", 2).await;
    assert_eq!(receive(&mut consumer).await, ("a".to_owned(), 2));
    let [unpublished] = &unpublished(&*store).await[..] else { panic!("one message") };
    assert!(unpublished.key == "a" && unpublished.envelope().unwrap() == large);
    assert!(unpublished.reason.contains("at most"), "{}", unpublished.reason);
    assert_eq!(relay.stats().dead_lettered, 1);
}

async fn undecodable_messages_do_not_stop_the_relay(world: &World) {
    let transport = world.transport().await;
    let mut consumer = declare(&*transport, "jobs").await;
    let store = new_store(&transport);
    let damaged = RemoteStore::with_notifications(&store);
    damaged.set_damaged(1);
    let _relay = OutboxRelay::new(&(damaged as Arc<dyn Store>)).start(&transport).await.unwrap();
    for number in 1..=2 {
        publish(&*store, "jobs", "a", number).await;
    }
    assert_eq!(receive(&mut consumer).await, ("a".to_owned(), 2));
    let [unpublished] = &unpublished(&*store).await[..] else { panic!("one message") };
    assert!(unpublished.reason.contains("newer version"), "{unpublished:?}");
    // An attempt to publish it again fails too, and does not lose it.
    for _ in 0..2 {
        assert_eq!(unpublished.publish(&*store).await.unwrap_err().kind(), ErrorKind::Invalid);
    }
    wait_until_empty(&*store).await;
}

async fn unpublished_messages_can_be_published_again_or_discarded(world: &World) {
    let transport = world.transport().await;
    let store = new_store(&transport);
    let _relay = OutboxRelay::new(&store).start(&transport).await.unwrap();
    for number in 1..=3 {
        publish(&*store, "late", "a", number).await;
    }
    // Each message waits 10 minutes for its queue.
    sleep(1_900 * SECOND).await;
    let [first, second, third] = &unpublished(&*store).await[..] else { panic!("three messages") };
    assert_eq!(UnpublishedMessage::list(&*store, first.id, 1).await.unwrap()[0], *second);

    let mut late = declare(&*transport, "late").await;
    third.publish(&*store).await.unwrap();
    assert_eq!(receive(&mut late).await, ("a".to_owned(), 3));
    first.discard(&*store).await.unwrap();
    for gone in [first, third] {
        assert_eq!(gone.publish(&*store).await.unwrap_err().kind(), ErrorKind::Conflict);
        assert_eq!(gone.discard(&*store).await.unwrap_err().kind(), ErrorKind::Conflict);
    }
    assert_eq!(unpublished(&*store).await, std::slice::from_ref(second));
    second.publish(&*store).await.unwrap();
    assert_eq!(receive(&mut late).await, ("a".to_owned(), 2));
}

async fn an_unreadable_unpublished_message_does_not_hide_the_others(world: &World) {
    let transport = world.transport().await;
    let store = new_store(&transport);
    let damaged = ItemChange::put("unpublished_message", format!("{:020}", 9), "?");
    store.commit(Changes::new().item(damaged)).await.unwrap();
    let _relay = OutboxRelay::new(&store).start(&transport).await.unwrap();
    publish(&*store, "missing", "a", 1).await;
    sleep(620 * SECOND).await;
    let [readable, damaged] = &unpublished(&*store).await[..] else { panic!("two messages") };
    assert_eq!(readable.envelope().unwrap(), message("missing", "a", 1));
    assert!(damaged.reason.contains("damaged"), "{damaged:?}");
    damaged.publish(&*store).await.unwrap_err();
    damaged.discard(&*store).await.unwrap();
}

async fn events_without_subscribers_count_as_published(world: &World) {
    let transport = world.transport().await;
    transport.declare(&Topology::new().exchange(Exchange::topic("events"))).await.unwrap();
    let store = new_store(&transport);
    let relay = OutboxRelay::new(&store).start(&transport).await.unwrap();
    let event = Envelope::new(Address::exchange("events", "created"), Message::new(""));
    store.commit(Changes::new().publish("", event)).await.unwrap();
    wait_until_empty(&*store).await;
    assert_eq!(relay.stats().acked, 1);
}

async fn ends_when_the_transport_is_closed(world: &World) {
    let transport = world.transport().await;
    let store = new_store(&transport);
    let relay = OutboxRelay::new(&store).start(&transport).await.unwrap();
    transport.close(SECOND).await.unwrap();
    publish(&*store, "jobs", "a", 1).await;
    let error = in_time(relay.ended()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Closed);
    assert!(!is_empty(&*store).await);
}

pub(crate) const MODULES: &[&[Test]] = &[TESTS, backlogs::TESTS, relays::TESTS, tenants::TESTS];

async fn the_status_shows_messages_without_a_relay(world: &World) {
    let (transport, queue) = (world.transport().await, world.name("orders"));
    let _consumer = declare(&*transport, &queue).await;
    let (store, tenant) = (new_store(&transport), Tenant::of(&transport));
    let created = transport.env().timestamp();
    let mut first = message(&queue, "a", 1);
    first.message.timestamp = Some(created);
    let own = Changes::new().publish("a", first).publish("a", message(&queue, "a", 2));
    store.commit(own.for_tenant(&tenant)).await.unwrap();
    let status = OutboxStatus::read(&store).await.unwrap();
    assert_eq!((status.waiting, status.oldest_at, status.has_relay), (2, Some(created), false));

    let _relay = OutboxRelay::new(&store).start(&transport).await.unwrap();
    wait_until_empty(&*store).await;
    let foreign = Changes::new().publish("b", message(&queue, "b", 1));
    store.commit(foreign.for_tenant(&Tenant::named("other"))).await.unwrap();
    let own = OutboxStatus::read_for(&store, &tenant).await.unwrap();
    assert_eq!((own.waiting, own.oldest_id, own.has_relay), (0, None, true));
    let all = OutboxStatus::read(&store).await.unwrap();
    assert_eq!((all.waiting, all.oldest_id, all.has_relay), (1, Some(3), false));
}
