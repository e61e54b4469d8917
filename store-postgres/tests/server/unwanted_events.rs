//! Events that no queue of the broker in the same database would get.

use std::{sync::Arc, time::Duration};

use postrider::Postrider;
use postrider_core::{Address, Binding, Envelope, Exchange, Message, Queue, Topology, Transport};
use postrider_patterns::{
    EventBus, HandlerError, Store, Subscription,
    saga::{RunningSagas, Saga, SagaCompleted, Sagas},
    store::Changes,
};
use postrider_store_postgres::PostgresStore;
use postrider_transport_postgres::Postgres;
use tokio::{sync::mpsc, time::timeout};

use crate::support::{TestDatabase, connect};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Commits events that may be left out, each a key and an address. Returns the routing keys of those that the outbox has got.
async fn commit(
    store: &Arc<dyn Store>,
    events: &[(&str, &'static str, &'static str)],
) -> Vec<String> {
    let last = store.messages(0, 100).await.unwrap().last().map_or(0, |message| message.id);
    let mut changes =
        events.iter().fold(Changes::new(), |changes, (key, exchange, routing_key)| {
            changes.publish(
                *key,
                Envelope::new(Address::exchange(*exchange, *routing_key), Message::new("")),
            )
        });
    changes.messages.iter_mut().for_each(|event| event.may_be_left_out = true);
    store.commit(changes).await.unwrap();
    let added = store.messages(last, 100).await.unwrap();
    added.iter().map(|it| it.envelope().unwrap().address.routing_key().to_owned()).collect()
}

#[tokio::test]
async fn an_event_is_left_out_only_if_no_subscriber_can_miss_it() {
    let database = TestDatabase::create().await;
    let url = format!("{}?schema=billing", database.url);
    let transport = Postgres::connect(&url).await.unwrap();
    let store: Arc<dyn Store> = Arc::new(PostgresStore::connect(&url).await.unwrap());
    let topology = Topology::new().exchange(Exchange::topic("bus")).queue(Queue::durable("q"));
    transport.declare(&topology.bind(Binding::queue("bus", "q", "wanted.*"))).await.unwrap();
    // Autovacuum would hold a lock for a moment.
    let client = connect(&database.url).await;
    let no_vacuum = "alter table billing_broker.bindings set (autovacuum_enabled = off)";
    client.batch_execute(no_vacuum).await.unwrap();

    assert!(commit(&store, &[("a", "bus", "other")]).await.is_empty());
    let mixed = [("b", "bus", "wanted.1"), ("a", "bus", "other"), ("c", "missing", "other")];
    assert_eq!(commit(&store, &mixed).await, ["wanted.1", "other"]);
    assert_eq!(commit(&store, &[("b", "bus", "behind"), ("d", "bus", "other")]).await, ["behind"]);
    let same_key = [("e", "bus", "wanted.2"), ("e", "bus", "behind")];
    assert_eq!(commit(&store, &same_key).await, ["wanted.2", "behind"]);

    // A binding that is being added.
    client.batch_execute("begin; delete from billing_broker.bindings where false").await.unwrap();
    assert_eq!(commit(&store, &[("f", "bus", "other")]).await, ["other"]);
    client.batch_execute("rollback").await.unwrap();
    transport.close(TIMEOUT).await.unwrap();
    client.batch_execute("drop schema billing_broker cascade").await.unwrap();
    assert_eq!(commit(&store, &[("g", "bus", "other")]).await, ["other"]);
    database.delete().await;
}

async fn start_sagas(post: &Postrider) -> RunningSagas {
    let function =
        async |saga: Saga, (): ()| saga.run("step", |_| async { Ok::<_, HandlerError>(()) }).await;
    Sagas::new(post.transport(), post.store().unwrap()).on("once", function).start().await.unwrap()
}

#[tokio::test]
async fn the_events_of_a_saga_pass_the_outbox_only_if_a_subscriber_may_want_them() {
    let database = TestDatabase::create().await;
    let client = connect(&database.url).await;
    let passed = async || -> i64 {
        let sql = "select coalesce(pg_sequence_last_value('postrider.outbox_id_seq'), 0)";
        client.query_one(sql, &[]).await.unwrap().get(0)
    };
    let post = Postrider::open(&database.url).await.unwrap();
    let sagas = start_sagas(&post).await;
    // The first may precede the relay, or meet a declaration.
    let mut has_skipped = false;
    for number in 0..20 {
        let before = passed().await;
        sagas.run::<()>("once", &number.to_string(), &()).await.unwrap();
        has_skipped |= passed().await == before;
    }
    assert!(has_skipped);

    let (seen, mut completed) = mpsc::unbounded_channel();
    let subscription =
        Subscription::durable("audit", "sagas").on(move |event: SagaCompleted, _| {
            let sent = seen.send(event.saga_id);
            async move { Ok(sent?) }
        });
    let bus = EventBus::new(post.transport()).await.unwrap();
    let audit = bus.subscribe(subscription.unordered()).await.unwrap();
    sagas.run::<()>("once", "watched", &()).await.unwrap();
    let arrival = async { while completed.recv().await.unwrap() != "watched" {} };
    timeout(TIMEOUT, arrival).await.unwrap();
    audit.stop(TIMEOUT).await;
    sagas.stop(TIMEOUT).await;
    post.transport().close(TIMEOUT).await.unwrap();

    // The subscriber has lost its queue, so events wait for an operator.
    client.batch_execute("drop schema postrider_broker cascade").await.unwrap();
    let post = Postrider::open(&database.url).await.unwrap();
    let (sagas, before) = (start_sagas(&post).await, passed().await);
    for number in 20..25 {
        sagas.run::<()>("once", &number.to_string(), &()).await.unwrap();
    }
    assert_eq!(passed().await - before, 10);
    database.delete().await;
}
