//! Temporary entities come back whole, whatever happens between the steps that restore them.

use std::time::Duration;

use futures_util::StreamExt;
use postrider_core::{Binding, Exchange, Queue, Topology, Transport, TransportEvent};
use postrider_transport_postgres::Postgres;
use tokio::time::timeout;

use crate::support::{Database, PATIENCE, consume, next};

const PUBLISH: &str = "select postrider_broker.publish('1', exchange => 'x', routing_key => 'b')";

async fn with_bound_queue(database: &Database, expires: Duration) -> Postgres {
    let topology = Topology::new()
        .exchange(Exchange::topic("x").auto_delete())
        .queue(Queue::classic("q").with_expires(expires))
        .bind(Binding::queue("x", "q", "a"))
        .bind(Binding::queue("x", "q", "b"));
    let transport = Postgres::connect(&database.url).await.unwrap();
    transport.declare(&topology).await.unwrap();
    transport
}

/// Ends the session in one transaction with `meanwhile`, and waits for the next one.
async fn reconnect(database: &Database, transport: &Postgres, meanwhile: &str) {
    let mut events = transport.events();
    let end = "select postrider_broker.end_session(id, true) from postrider_broker.sessions";
    database.execute(&format!("{end}; {meanwhile}")).await;
    let restored =
        async { while !matches!(events.next().await, Some(TransportEvent::Restored { .. })) {} };
    timeout(PATIENCE, restored).await.unwrap();
}

#[tokio::test]
async fn a_queue_does_not_expire_while_it_is_restored() {
    let database = Database::create().await;
    let transport = with_bound_queue(&database, Duration::from_secs(2)).await;
    let mut consumer = consume(&transport, "q").await;
    let slow_bindings = "delete from postrider_broker.queues;
        create function pause() returns trigger language plpgsql as 'begin perform pg_sleep(2.1); return new; end';
        create trigger slow before insert on postrider_broker.bindings for each row execute function pause()";
    reconnect(&database, &transport, slow_bindings).await;
    database.execute(PUBLISH).await;
    assert_eq!(next(&mut consumer).await.message().body, "1");
    drop(consumer);
    database.wait_for_count("postrider_broker.queues", 0).await;
    database.delete().await;
}

#[tokio::test]
async fn an_exchange_that_goes_with_an_expired_queue_is_restored() {
    let database = Database::create().await;
    let transport = with_bound_queue(&database, Duration::from_secs(600)).await;
    // Without the clean-up, the expired queue stays until it is declared again.
    let long_outage = "select pg_advisory_lock(hashtext('postrider_broker'), 3); update postrider_broker.queues set used = 0";
    reconnect(&database, &transport, long_outage).await;
    database.execute(PUBLISH).await;
    assert_eq!(next(&mut consume(&transport, "q").await).await.message().body, "1");
    database.delete().await;
}

#[tokio::test]
async fn a_queue_that_expires_between_two_attempts_is_restored() {
    for table in ["bindings", "consumers"] {
        let database = Database::create().await;
        let transport = with_bound_queue(&database, Duration::from_secs(600)).await;
        // A queue with a consumer cannot expire.
        let interrupted =
            if table == "consumers" { Some(consume(&transport, "q").await) } else { None };
        let refusal = format!(
            "delete from postrider_broker.queues;
            alter table postrider_broker.{table} add constraint refusal check (false)"
        );
        reconnect(&database, &transport, &refusal).await;
        assert!(!transport.health().missing.is_empty());
        let mut events = transport.events();
        let expiry = format!(
            "select postrider_broker.lock_topology();
            alter table postrider_broker.{table} drop constraint refusal;
            delete from postrider_broker.queues"
        );
        // An attempt that is under way has declared the queue, and suspends its expiry.
        let between_attempts =
            "select from postrider_broker.sessions where restoring_since is null for update";
        database.execute("begin").await;
        while database.client.execute(between_attempts, &[]).await.unwrap() == 0 {
            // The statement also locks a row that has changed while it waited, which would block the attempt.
            database.execute("rollback; begin").await;
        }
        database.execute(&format!("{expiry}; commit")).await;
        let restored = async {
            while !transport.health().missing.is_empty() {
                events.next().await;
            }
        };
        timeout(PATIENCE, restored).await.unwrap();
        database.execute(PUBLISH).await;
        let mut consumer = match interrupted {
            Some(consumer) => consumer,
            None => consume(&transport, "q").await,
        };
        assert_eq!(next(&mut consumer).await.message().body, "1", "{table}");
        database.delete().await;
    }
}
