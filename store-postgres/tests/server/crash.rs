//! Processes and the server are killed while they commit.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use postrider_testkit::durability;
use tokio::{process::Command, sync::mpsc, task::JoinSet, time::timeout};

use crate::support::TestDatabase;

#[tokio::test]
async fn keeps_acknowledged_commits_of_killed_processes_and_servers() {
    if let Some(url) = durability::database_of_child() {
        let store = postrider_store_postgres::PostgresStore::connect(&url).await.unwrap();
        return durability::write_until_killed(&store).await;
    }
    let database = TestDatabase::create().await;
    // One test, because others would lose their connections.
    kill_processes(&database).await;
    kill_server(&database).await;
    database.delete().await;
}

async fn kill_processes(database: &TestDatabase) {
    let name = "crash::keeps_acknowledged_commits_of_killed_processes_and_servers";
    let acknowledged = durability::kill_writers(name, &database.url, 1_000).await;
    durability::assert_complete(&database.open().await, &acknowledged).await;
}

async fn kill_server(database: &TestDatabase) {
    const WRITERS: usize = 16;
    const ENTRIES: u64 = 100;
    let store = Arc::new(database.open().await);
    let (acknowledged, mut acknowledgements) = mpsc::unbounded_channel();
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        let (store, acknowledged) = (Arc::clone(&store), acknowledged.clone());
        writers.spawn(async move {
            let acknowledge = |number| acknowledged.send(number).unwrap();
            durability::write(&*store, &writer.to_string(), ENTRIES, acknowledge).await;
        });
    }
    for _ in 0..3 {
        for _ in 0..300 {
            acknowledgements.recv().await;
        }
        for command in ["kill", "start"] {
            let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../scripts/brokers");
            let arguments = [command, "--version", "postgres"];
            assert!(Command::new(script).args(arguments).status().await.unwrap().success());
        }
    }
    timeout(Duration::from_secs(60), writers.join_all()).await.expect("the store reconnects");
    let all: BTreeMap<_, _> = (0..WRITERS).map(|writer| (writer.to_string(), ENTRIES)).collect();
    durability::assert_complete(&*store, &all).await;
}
