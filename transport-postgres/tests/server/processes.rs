//! Other processes are killed or frozen while they hold a message.

use std::{env, process::Stdio, time::Duration};

use futures_util::StreamExt;
use postrider_core::{Env, Queue, Transport, TransportEvent};
use postrider_testkit::wait::assert_at_most;
use postrider_transport_postgres::{Options, Postgres};
use tokio::{
    process::{Child, Command},
    time::timeout,
};

use crate::support::{Database, PATIENCE, consume, next, send};

const CHILD_URL: &str = "POSTRIDER_TEST_HOLDER_URL";

/// In the child process, takes the message of `q`, and acknowledges it when the session is lost. Returns whether this is
/// the child.
async fn hold_if_child(heartbeat: Duration) -> bool {
    let Ok(url) = env::var(CHILD_URL) else { return false };
    let options = Options::default().with_heartbeat(heartbeat);
    let transport = Postgres::connect_with(&url, options).await.unwrap();
    let mut events = transport.events();
    let held = next(&mut consume(&transport, "q").await).await;
    let stale = async {
        while !matches!(events.next().await, Some(TransportEvent::Lost { .. })) {}
        held.ack();
        while !matches!(events.next().await, Some(TransportEvent::StaleSettlement { .. })) {}
    };
    timeout(PATIENCE, stale).await.unwrap();
    true
}

async fn start_holder(database: &Database, transport: &Postgres, test: &str) -> Child {
    send(transport, "q", ["held"]).await;
    let mut command = Command::new(env::current_exe().unwrap());
    command.args(["--exact", &format!("processes::{test}")]).env(CHILD_URL, &database.url);
    let child = command.stdout(Stdio::null()).kill_on_drop(true).spawn().unwrap();
    // The child has received the message when it has cancelled its consumer.
    database.wait_for_count("postrider_broker.consumers where cancelled and held = 1", 1).await;
    child
}

#[tokio::test]
async fn messages_of_a_killed_process_return_within_two_seconds() {
    if hold_if_child(Duration::from_secs(3_600)).await {
        return;
    }
    let database = Database::create().await;
    let transport = database.transport_with(Queue::durable("q")).await;
    let (test, env) = ("messages_of_a_killed_process_return_within_two_seconds", Env::system());
    let mut child = start_holder(&database, &transport, test).await;
    let mut consumer = consume(&transport, "q").await;
    child.kill().await.unwrap();
    let killed = env.now();
    let returned = next(&mut consumer).await;
    assert_at_most(killed.elapsed(), Duration::from_secs(2));
    assert_eq!(returned.info().failures, 1);
    returned.ack();
    database.delete().await;
}

#[tokio::test]
async fn a_frozen_process_loses_its_messages_after_its_lease() {
    if hold_if_child(Duration::from_secs(3)).await {
        return;
    }
    let database = Database::create().await;
    let transport = database.transport_with(Queue::durable("q")).await;
    let test = "a_frozen_process_loses_its_messages_after_its_lease";
    let mut child = start_holder(&database, &transport, test).await;
    let pid = child.id().unwrap();
    let signal = async |name: &str| {
        let status = Command::new("sh").args(["-c", &format!("kill -{name} {pid}")]).status().await;
        assert!(status.unwrap().success());
    };
    signal("STOP").await;
    let returned = next(&mut consume(&transport, "q").await).await;
    assert_eq!(returned.info().failures, 1);
    signal("CONT").await;
    assert!(child.wait().await.unwrap().success(), "its acknowledgement was not stale");
    assert_eq!(database.count("postrider_broker.messages").await, 1);
    database.delete().await;
}
