use std::time::Duration;

use futures_util::StreamExt;
use postrider_core::{
    Capability, ConsumerOptions, Delay, ErrorKind, Health, Queue, ReplyMode, Topology, Transport,
    TransportEvent,
};
use postrider_testkit::{proxy::FaultProxy, wait::eventually};
use postrider_transport_postgres::Postgres;
use tokio::time::timeout;

use crate::support::{Database, PATIENCE, address_in, connect, consume, next, send};

const OWN: &str =
    "pg_stat_activity where datname = current_database() and application_name = 'postrider'";

#[tokio::test]
async fn reports_its_capabilities() {
    let database = Database::create().await;
    let transport = Postgres::connect(&database.url).await.unwrap();
    assert_eq!(transport.messaging_system(), "postgresql");
    let it = transport.capabilities();
    assert!(Capability::ALL.iter().all(|capability| it.has(*capability)));
    assert_eq!((it.delayed_publish, it.delayed_retry), (Delay::Native, Delay::Native));
    assert_eq!((it.priority_levels, it.max_message_size), (32, Some(16 << 20)));
    assert_eq!(it.reply_mode, ReplyMode::ExclusiveQueue);
    assert!(it.delivery_limit && it.uncounted_release && it.exact_attempts);
    assert!(it.exclusive_consumers && it.nested_headers && it.reject_reason);
    assert!(!it.streams && !it.cluster && !it.provisioned);
    let stream = transport.declare(&Topology::new().queue(Queue::stream("s"))).await;
    assert_eq!(stream.unwrap_err().kind(), ErrorKind::Unsupported);
    database.delete().await;
}

#[tokio::test]
async fn uses_four_connections_until_it_is_dropped() {
    let database = Database::create().await;
    let transport = Postgres::connect(&database.url).await.unwrap();
    let mut consumers = Vec::new();
    for queue in (0..30).map(|number| number.to_string()) {
        transport.declare(&Topology::new().queue(Queue::durable(queue.clone()))).await.unwrap();
        consumers.push(consume(&transport, &queue).await);
        send(&transport, &queue, ["x"]).await;
    }
    for consumer in &mut consumers {
        next(consumer).await.ack();
    }
    database.wait_for_count("postrider_broker.messages", 0).await;
    database.wait_for_count(OWN, 4).await;
    drop((transport, consumers));
    database.wait_for_count(OWN, 0).await;
    assert_eq!(database.count("postrider_broker.sessions").await, 0);
    database.delete().await;
}

#[tokio::test]
async fn revokes_deliveries_after_the_consumer_timeout_and_continues() {
    let database = Database::create().await;
    let transport = database.transport_with(Queue::durable("q")).await;
    let options = ConsumerOptions::default().with_timeout(Duration::from_secs(1));
    let mut consumer = transport.consumer("q", options).await.unwrap();
    send(&transport, "q", ["slow"]).await;
    let slow = next(&mut consumer).await;
    timeout(PATIENCE, slow.revocation().unwrap().revoked()).await.unwrap();
    slow.ack();
    let again = next(&mut consumer).await;
    assert!(again.info().redelivered && again.info().failures == 0, "{:?}", again.info());
    database.delete().await;
}

#[tokio::test]
async fn errors_do_not_show_the_password() {
    let database = Database::create().await;
    let address = database.url.split_once('@').unwrap().1;
    for (login, query) in
        [("nobody:s3cret?s3cret", "schema=a"), ("nobody", "pass%77ord=s3cret&schema=a")]
    {
        let error =
            Postgres::connect(&format!("postgres://{login}@{address}?{query}")).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unauthorized, "{error}");
        let url = format!("postgres://nobody@{address}?schema=a");
        assert!(
            error.to_string().contains(&url) && !format!("{error:?}").contains("s3cret"),
            "{error}"
        );
    }
    database.delete().await;
}

/// As when a pooler hides a crash of the server, or the clock of the server jumps.
#[tokio::test]
async fn recovers_if_its_session_ends_while_its_connections_stay() {
    let database = Database::create().await;
    let transport = database.transport_with(Queue::exclusive("q")).await;
    let mut consumer = consume(&transport, "q").await;
    for ending in [
        "select postrider_broker.end_session(id, true) from postrider_broker.sessions",
        "delete from postrider_broker.intact_sessions",
    ] {
        let mut events = transport.events();
        database.execute(ending).await;
        let restored = async {
            while !matches!(events.next().await, Some(TransportEvent::Restored { .. })) {}
        };
        timeout(PATIENCE, restored).await.unwrap();
        send(&transport, "q", [ending]).await;
        assert_eq!(next(&mut consumer).await.message().body, ending);
    }
    database.delete().await;
}

#[tokio::test]
async fn holds_a_message_longer_than_the_idle_timeout_of_a_proxy() {
    let database = Database::create().await;
    let server = address_in(&database.url);
    let proxy = FaultProxy::start(server.parse().unwrap()).await.unwrap();
    proxy.close_idle_after(Duration::from_secs(10));
    let url = database.url.replace(server, &proxy.address().to_string());
    send(&database.transport_with(Queue::durable("q")).await, "q", ["slow"]).await;
    let transport = Postgres::connect(&url).await.unwrap();
    let mut consumer = consume(&transport, "q").await;
    let slow = next(&mut consumer).await;
    let silent = connect(&url).await;
    eventually(|| silent.is_closed(), |is_closed| *is_closed).await;
    slow.ack();
    database.wait_for_count("postrider_broker.messages", 0).await;
    database.delete().await;
}

/// Returns a role that owns the database, and the URL with which it logs in.
async fn owner_of(database: &Database) -> (String, String) {
    let (server, name) = database.url.rsplit_once('/').unwrap();
    let sql = format!(
        "create role {name} login password '{name}'; alter database {name} owner to {name}"
    );
    database.execute(&sql).await;
    (name.to_owned(), format!("postgres://{name}:{name}@{}/{name}", address_in(server)))
}

async fn delete_with_role(database: Database, role: &str) {
    database.delete().await;
    let server = connect(&std::env::var("POSTRIDER_POSTGRES_URL").unwrap()).await;
    server.batch_execute(&format!("drop role {role}")).await.unwrap();
}

#[tokio::test]
async fn a_start_names_the_limit_on_connections_or_waits_until_it_is_lifted() {
    let database = Database::create().await;
    let (role, url) = owner_of(&database).await;
    for (kind, limit) in [("role", 0), ("role", 3), ("database", 3)] {
        database.execute(&format!("alter {kind} {role} connection limit {limit}")).await;
        let error = Postgres::connect(&url).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
        assert!(error.message().contains(&format!("too many connections for {kind}")), "{error}");
        let url = format!("{url}?wait_for_broker=600");
        let mut connecting = Box::pin(Postgres::connect(&url));
        assert!(timeout(Duration::from_millis(300), &mut connecting).await.is_err());
        database.execute(&format!("alter {kind} {role} connection limit -1")).await;
        connecting.await.unwrap().close(PATIENCE).await.unwrap();
    }
    delete_with_role(database, &role).await;
}

#[tokio::test]
async fn a_forbidden_login_is_a_refusal_but_a_limit_is_not() {
    let database = Database::create().await;
    let (role, url) = owner_of(&database).await;
    let transport = Postgres::connect(&format!("{url}?refusal_timeout=0")).await.unwrap();
    database.execute(&format!("alter role {role} connection limit 0")).await;
    database.execute(&format!("select pg_terminate_backend(pid) from {OWN}")).await;
    let is_limited = |it: &Health| it.connect_error.iter().any(|it| it.contains("too many"));
    assert!(!eventually(|| transport.health(), is_limited).await.is_refused);
    database.execute(&format!("alter role {role} nologin")).await;
    eventually(|| transport.health(), |it| it.is_refused).await;
    database.execute(&format!("alter role {role} login connection limit -1")).await;
    let health = eventually(|| transport.health(), Health::is_ready).await;
    assert!(!health.is_refused && health.connect_error.is_none() && health.node.is_some());
    transport.close(PATIENCE).await.unwrap();
    delete_with_role(database, &role).await;
}
