//! Locks, backups, space and damage.

use std::{
    fs,
    time::{Duration, SystemTime},
};

use futures_util::StreamExt;
use postrider_core::{
    Address, Env, Envelope, ErrorKind, Message, PublisherOptions, Queue, Topology, Transport,
    TransportEvent, Verdict,
};
use postrider_testkit::wait::{eventually, until_ok};
use postrider_transport_sqlite::{Options, Sqlite};
use rusqlite::Connection;
use tokio::time::{sleep, timeout};

use crate::support::*;

pub(crate) async fn wait_for_obstacle(transport: &Sqlite, text: Option<&str>) {
    until_ok(TIMEOUT, async || match (transport.health().obstacle, text) {
        (None, None) => Ok(()),
        (Some(obstacle), Some(text)) if obstacle.contains(text) => Ok(()),
        (other, _) => Err(format!("{other:?}")),
    })
    .await;
}

#[tokio::test]
async fn a_long_transaction_delays_work_and_ends_no_session() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("shop.db");
    let impatient = || Options::default().with_frozen_timeout(Duration::from_secs(3));
    let (worker, other) =
        (open_with(&path, impatient()).await, open_with(&path, impatient()).await);
    publish(&worker, "held").await;
    let mut jobs = consume(&worker).await;
    let held = next(&mut jobs).await;

    let user = Connection::open(&path).unwrap();
    user.execute_batch("begin immediate").unwrap();
    let hasty = other
        .publisher(PublisherOptions::default().with_timeout(Duration::from_secs(1)))
        .await
        .unwrap();
    let refused =
        hasty.send(Envelope::new(Address::queue("jobs"), Message::new("never"))).await.unwrap();
    let late = send(&other, "late").await;
    held.ack();
    wait_for_obstacle(&worker, Some("long write transaction")).await;
    assert!(matches!(refused.await, Verdict::Rejected(why) if why.contains("locked")));
    sleep(Duration::from_secs(3)).await;
    assert_eq!(count(&other).await, 1);

    user.execute_batch("commit").unwrap();
    assert_eq!(late.await, Verdict::Accepted);
    assert_eq!(next(&mut jobs).await.message().body, "late");
    wait_for_obstacle(&worker, None).await;
}

#[tokio::test]
async fn a_backup_returns_its_messages_and_leaves_the_original_alone() {
    let folder = tempfile::tempdir().unwrap();
    let [path, backup] = ["shop.db", "backup.db"].map(|name| folder.path().join(name));
    let original = open(&path).await;
    original.declare(&Topology::new().queue(Queue::exclusive("own"))).await.unwrap();
    publish(&original, "held").await;
    let held = next(&mut consume(&original).await).await;
    Connection::open(&path).unwrap().execute("vacuum into ?1", [backup.to_str()]).unwrap();

    let copy = open(&backup).await;
    assert!(next(&mut consume(&copy).await).await.info().redelivered);
    assert_eq!(copy.queue_info("own").await.unwrap(), None);
    assert!(original.queue_info("own").await.unwrap().is_some());
    held.ack();
    assert_eq!(count(&original).await, 0);
}

#[tokio::test]
async fn the_space_of_a_backlog_is_used_again() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("shop.db");
    let (transport, mut pages) = (open(&path).await, Vec::new());
    for _ in 0..3 {
        for _ in 0..100 {
            drop(send(&transport, vec![0; 20_000]).await);
        }
        publish(&transport, "last").await;
        let mut jobs = consume(&transport).await;
        for _ in 0..=100 {
            next(&mut jobs).await.ack();
        }
        assert_eq!(count(&transport).await, 0);
        pages.push(
            Connection::open(&path)
                .unwrap()
                .query_row("pragma page_count", [], |row| row.get::<_, i64>(0))
                .unwrap(),
        );
    }
    assert!(pages[0] > 400 && pages[2] < pages[0] + 10, "{pages:?}");
}

#[tokio::test]
async fn a_deleted_folder_costs_only_the_session() {
    let folder = tempfile::tempdir().unwrap();
    let transport = open(&folder.path().join("shop.db")).await;
    let (mut jobs, mut events) = (consume(&transport).await, transport.events());
    until_ok(TIMEOUT, async || {
        fs::remove_dir_all(folder.path().join("shop.db-broker")).map_err(|it| it.to_string())
    })
    .await;
    while timeout(TIMEOUT, events.next()).await.unwrap()
        != Some(TransportEvent::Restored { epoch: 2 })
    {}
    publish(&transport, "after").await;
    assert_eq!(next(&mut jobs).await.message().body, "after");
}

#[cfg(unix)]
#[tokio::test]
async fn a_deleted_file_accepts_no_messages() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("shop.db");
    let transport = open(&path).await;
    publish(&transport, "before").await;
    fs::remove_file(&path).unwrap();
    assert!(
        matches!(send(&transport, "lost").await.await, Verdict::Rejected(why) if why.contains("deleted"))
    );
    wait_for_obstacle(&transport, Some("restart the program")).await;
    assert!(!transport.health().is_ready() && transport.health().is_refused);
    assert_eq!(transport.queue_info("jobs").await.unwrap_err().kind(), ErrorKind::Closed);
}

#[tokio::test]
async fn a_damaged_file_ends_readiness_but_not_liveness() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("shop.db");
    let transport = open(&path).await;
    publish(&transport, "before").await;
    let user = Connection::open(&path).unwrap();
    let damage = "pragma writable_schema = on;
        update sqlite_master set rootpage = 99999 where name = 'postrider_broker_contents';
        pragma schema_version = 99999";
    user.execute_batch(damage).unwrap();
    assert!(matches!(send(&transport, "lost").await.await, Verdict::Rejected(_)));
    let health = eventually(|| transport.health(), |it| !it.is_ready()).await;
    assert!(!health.is_refused && health.connect_error.is_some_and(|it| it.contains("damaged")));
}

#[tokio::test]
async fn a_closed_transport_has_closed_its_file() {
    let folder = tempfile::tempdir().unwrap();
    let transport = open(&folder.path().join("shop.db")).await;
    publish(&transport, "job").await;
    transport.close(TIMEOUT).await.unwrap();
    eventually(|| folder.path().join("shop.db-wal").exists(), |exists| !exists).await;
}

#[tokio::test]
async fn lock_files_look_new_to_cleaners() {
    let folder = tempfile::tempdir().unwrap();
    let start = SystemTime::from(Env::system().timestamp());
    let _transport = open(&folder.path().join("shop.db")).await;
    let files = fs::read_dir(folder.path().join("shop.db-broker")).unwrap();
    let lock =
        files.map(|it| it.unwrap().path()).find(|it| it.extension() == Some("lock".as_ref()));
    let modified = || fs::metadata(lock.as_ref().unwrap()).unwrap().modified().unwrap();
    eventually(modified, |time| *time > start + Duration::from_millis(500)).await;
}

#[tokio::test]
async fn a_damaged_message_blocks_no_other() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("shop.db");
    let transport = open(&path).await;
    publish(&transport, "damaged").await;
    Connection::open(&path)
        .unwrap()
        .execute("update postrider_broker_contents set properties = x'c1'", [])
        .unwrap();
    publish(&transport, "whole").await;
    let mut jobs = consume(&transport).await;
    let [damaged, whole] = [next(&mut jobs).await, next(&mut jobs).await];
    assert!(damaged.info().malformed.is_some() && damaged.message().body == "damaged");
    assert!(whole.info().malformed.is_none() && whole.message().body == "whole");
}
