//! `postrider move`, and SQLite as the broker.

use std::{fs, time::Duration};

use postrider::{
    core::{
        Address, ConsumerOptions, Envelope, Message, Overflow, PublisherExt, PublisherOptions,
        Queue, Topology,
    },
    prelude::*,
    store::ItemChange,
};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;
use tokio::time::timeout;

use crate::{fail, postgres::in_new_database, run};

const TIMEOUT: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3_600);

#[derive(Serialize, Deserialize, Task)]
#[task("ship", output = u32, stored)]
struct Ship(u32);

fn file() -> (TempDir, String) {
    let folder = tempfile::tempdir().unwrap();
    let url = format!("sqlite:{}", folder.path().join("shop.db").display());
    (folder, url)
}

#[test]
fn only_migrate_creates_the_tables_of_a_file() {
    let (folder, url) = file();
    assert!(fail(1, &["status", "--broker", &url]).contains("tables of the broker are missing"));
    assert_eq!(fs::read_dir(&folder).unwrap().count(), 0);
    assert_eq!(run(&["migrate", "--broker", &url]), "the tables of the broker are up to date\n");
    run(&["status", "--broker", &url]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn continues_after_a_failure_and_keeps_the_file() {
    let (folder, file) = file();
    let old = Postrider::open(&file).await.unwrap();
    let queue = Queue::classic("numbers");
    old.transport().declare(&Topology::new().queue(queue.clone())).await.unwrap();
    let publisher = old.transport().publisher(PublisherOptions::default()).await.unwrap();
    for number in 0..20 {
        publisher
            .publish(Envelope::new(Address::queue("numbers"), Message::new(number.to_string())))
            .await
            .unwrap();
    }
    let soon = old.submit(&Ship(1)).await.unwrap();
    old.submit_with(&Ship(2), SubmitOptions::default().with_delay(HOUR)).await.unwrap();
    let (committed, changes) =
        old.submit_on_commit(&Ship(3), SubmitOptions::default()).await.unwrap();
    old.commit(changes.item(ItemChange::put("order", "7", "2 books"))).await.unwrap();

    in_new_database(async |url| {
        let command = ["move", &file, "--store", url, "--broker", url];
        assert!(fail(1, &command).contains("stop all of them first"));
        old.transport().close(TIMEOUT).await.unwrap();
        // A client of stored tasks writes to its store in the background.
        let store = old.store().unwrap().clone();
        drop((old, publisher));
        let contents =
            || ["shop.db", "shop.db-wal"].map(|name| fs::read(folder.path().join(name)).unwrap());
        let before = contents();

        let new = postrider::connect(url).await.unwrap();
        let small = queue.with_max_length(15).with_overflow(Overflow::RejectPublish);
        new.declare(&Topology::new().queue(small)).await.unwrap();
        assert!(fail(1, &command).contains("queue 'numbers'"));
        let mut numbers = new.consumer("numbers", ConsumerOptions::default()).await.unwrap();
        for number in 0..20 {
            if number == 15 {
                assert!(run(&command).starts_with("the store was copied before"));
            }
            let delivery = timeout(TIMEOUT, numbers.recv()).await.unwrap().unwrap().unwrap();
            assert_eq!(delivery.message().body, number.to_string());
            delivery.ack();
        }
        run(&command);
        assert!(contents() == before, "the file has changed");
        let waiting = new.queue_info("ship").await.unwrap().unwrap();
        assert_eq!((waiting.ready, waiting.delayed), (1, Some(1)));

        let post = Postrider::open(url).await.unwrap();
        let service = post
            .service("shop")
            .task(async |Ship(number)| Ok::<_, HandlerError>(number))
            .start()
            .await
            .unwrap();
        for (id, number) in [(soon, 1), (committed, 3)] {
            assert_eq!(timeout(TIMEOUT, post.result(&id)).await.unwrap().unwrap(), number);
        }
        assert_eq!(
            post.store().unwrap().item("order", "7").await.unwrap().unwrap().data,
            "2 books"
        );
        service.stop().await;

        store.commit(Changes::new().item(ItemChange::put("order", "8", ""))).await.unwrap();
        assert!(fail(1, &command).contains("has run on the file since"));
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn refuses_a_store_that_has_data() {
    let (_folder, file) = file();
    postrider::store(&file).await.unwrap();
    in_new_database(async |url| {
        let store = postrider::store(url).await.unwrap();
        store.commit(Changes::new().item(ItemChange::put("order", "7", ""))).await.unwrap();
        assert!(fail(1, &["move", &file, "--store", url]).contains("not empty"));
    })
    .await;
}
