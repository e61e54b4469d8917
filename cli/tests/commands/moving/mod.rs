//! `postrider move`, and SQLite as the broker.

mod obstacles;
mod processes;
mod repeats;

use std::{env, fs, ops::Range, time::Duration};

use postrider::{
    Projection, Transport,
    core::{
        Address, ConsumerOptions, DeadLetter, Env, Envelope, Message, Overflow, PublisherExt,
        PublisherOptions, Queue, Topology,
    },
    event_sourcing::Inputs,
    prelude::*,
    store::{Backlog, ItemChange, LINED_COMMAND},
    transport_sqlite::snapshot::Snapshot,
};
use postrider_testkit::{
    rabbitmq::Management,
    wait::{eventually_async, until_ok},
};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;
use tokio::{sync::mpsc, time::timeout};

use crate::{
    entities::{Account, Book, Booked, Statement, book, project, record},
    fail,
    postgres::in_new_database,
    run,
};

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

/// Runs a program on the file, and waits until its threads have closed that.
async fn on_file<T>(file: &str, program: impl AsyncFnOnce(&Postrider) -> T) -> T {
    let post = Postrider::open(file).await.unwrap();
    let result = program(&post).await;
    post.transport().close(TIMEOUT).await.unwrap();
    drop(post);
    until_ok(TIMEOUT, async || Snapshot::open(file).map(drop)).await;
    result
}

async fn in_new_virtual_host(test: impl AsyncFnOnce(&str, &Management, &str)) {
    let url = |name: &str| env::var(name).expect("the URL of a running broker");
    let management = Management::new(&url("POSTRIDER_AMQP_MANAGEMENT_URL"));
    let host = format!("move_{}", Env::system().new_id().simple());
    management.make_virtual_host(&host).await.unwrap();
    management.permit("guest", &host, true).await.unwrap();
    test(&format!("{}/{host}", url("POSTRIDER_AMQP_URL")), &management, &host).await;
    management.remove_virtual_host(&host).await.unwrap();
}

async fn declare(transport: &dyn Transport, queue: Queue) {
    transport.declare(&Topology::new().queue(queue)).await.unwrap();
}

async fn publish(
    transport: &dyn Transport,
    queue: &'static str,
    message: Message,
    delay: Duration,
) {
    let publisher = transport.publisher(PublisherOptions::default()).await.unwrap();
    publisher.publish(Envelope::new(Address::queue(queue), message).after(delay)).await.unwrap();
}

/// Publishes to the queue `numbers`.
async fn add_numbers(post: &Postrider, numbers: Range<u32>, delay: Duration) {
    declare(&**post.transport(), Queue::classic("numbers")).await;
    for number in numbers {
        publish(&**post.transport(), "numbers", Message::new(number.to_string()), delay).await;
    }
}

/// Acknowledges messages, and returns their bodies.
async fn take(transport: &dyn Transport, queue: &str, count: usize) -> Vec<String> {
    let mut consumer = transport.consumer(queue, ConsumerOptions::default()).await.unwrap();
    let mut deliveries = Vec::new();
    for _ in 0..count {
        deliveries.push(timeout(TIMEOUT, consumer.recv()).await.unwrap().unwrap().unwrap());
    }
    drop(consumer);
    let mut bodies = Vec::new();
    for delivery in deliveries {
        bodies.push(String::from_utf8_lossy(&delivery.message().body).into_owned());
        delivery.ack();
    }
    let info = async || transport.queue_info(queue).await.unwrap().unwrap();
    eventually_async(info, |it| it.consumers == 0 && it.unsettled.unwrap_or(0) == 0).await;
    bodies
}

/// Returns the ready and the delayed messages.
async fn counts(transport: &dyn Transport, queue: &str) -> (u64, Option<u64>) {
    let info = transport.queue_info(queue).await.unwrap().unwrap();
    (info.ready, info.delayed)
}

#[track_caller]
fn assert_refused(command: &[&str], texts: &[&str]) {
    let error = fail(1, command);
    for text in texts {
        assert!(error.contains(text), "no '{text}' in: {error}");
    }
}

fn with<'a>(command: &[&'a str], flag: &'a str) -> Vec<&'a str> {
    [command, &[flag]].concat()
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
async fn copies_all_work_and_keeps_the_file() {
    let (folder, file) = file();
    let tasks = on_file(&file, async |old| {
        add_numbers(old, 0..3, Duration::ZERO).await;
        let transport = &**old.transport();
        for queue in ["expiring", "calls"] {
            declare(transport, Queue::classic(queue).with_expires(HOUR)).await;
        }
        publish(transport, "expiring", Message::new("work"), Duration::ZERO).await;
        let call = Message::new("").with_reply_to("caller").with_ttl(HOUR);
        publish(transport, "calls", call, Duration::ZERO).await;
        let soon = old.submit(&Ship(1)).await.unwrap();
        old.submit_with(&Ship(2), SubmitOptions::default().with_delay(HOUR)).await.unwrap();
        let (committed, changes) =
            old.submit_on_commit(&Ship(3), SubmitOptions::default()).await.unwrap();
        old.commit(changes.item(ItemChange::put("order", "7", "2 books"))).await.unwrap();
        [(soon, 1), (committed, 3)]
    })
    .await;
    let contents = || {
        ["shop.db", "shop.db-wal"]
            .map(|name| fs::read(folder.path().join(name)).unwrap_or_default())
    };
    let before = contents();

    in_new_database(async |url| {
        let command = ["move", &file, "--store", url, "--broker", url];
        assert!(run(&command).contains("queue 'numbers' has its 3 messages\n"));
        assert!(run(&command).starts_with("the store was copied before\n"));
        assert!(contents() == before, "the file has changed");
        let post = Postrider::open(url).await.unwrap();
        let new = &**post.transport();
        assert_eq!(counts(new, "ship").await, (1, Some(1)));
        assert_eq!(take(new, "numbers", 3).await, ["0", "1", "2"]);
        assert_eq!(counts(new, "expiring").await.0, 1);
        assert!(new.queue_info("calls").await.unwrap().is_none());

        let ship = async |Ship(number)| Ok::<_, HandlerError>(number);
        let service = post.service("shop").task(ship).start().await.unwrap();
        for (id, number) in tasks {
            assert_eq!(timeout(TIMEOUT, post.result(&id)).await.unwrap().unwrap(), number);
        }
        let order = post.store().unwrap().item("order", "7").await.unwrap();
        assert_eq!(order.unwrap().data, "2 books");
        service.stop().await;

        // The work that the servers have done is neither repeated nor deleted.
        for command in [command.to_vec(), with(&command, "--restart")] {
            assert_refused(&command, &["the new store has changed", "--skip-copied"]);
        }
        run(&with(&command, "--skip-copied"));
        assert_eq!(counts(new, "ship").await, (0, Some(1)));
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn copies_origins_rows_and_the_commands_in_a_line() {
    let (_folder, file) = file();
    let commands = on_file(&file, async |old| {
        record(&old.with_metadata(&"teller").unwrap(), "7", 1).await;
        project::<1>(old).await;
        [
            old.send_kept("7", &Book(20)).await.unwrap(),
            old.send_kept("7", &Book(300)).await.unwrap(),
        ]
    })
    .await;
    in_new_database(async |url| {
        run(&["move", &file, "--store", url, "--broker", url]);
        assert!(
            run(&["projections", "rows", "statements", "--store", url]).contains(r#"{"cents":1}"#)
        );
        let post = Postrider::open(url).await.unwrap();
        let lanes = post.store().unwrap().backlog(LINED_COMMAND).await.unwrap();
        let [Backlog { lane, count: 2, .. }] = &lanes[..] else { panic!("{lanes:?}") };
        assert!(lane.name.contains("book"), "{lane:?}");
        let bank = post.service("bank").decide(book).rows::<Statement<1>>().start().await.unwrap();
        for (id, cents) in commands.iter().zip([21, 321]) {
            assert_eq!(timeout(TIMEOUT, post.result(id)).await.unwrap().unwrap(), cents);
        }
        let history = post.entities::<Account>().unwrap().history("7", 0, 1).await.unwrap();
        assert_eq!(history[0].origin.as_ref().unwrap().metadata, "teller");
        bank.stop().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn a_projection_fills_its_new_tables_from_the_first_event() {
    /// Returns how many inputs its first call takes.
    async fn first_inputs(post: &Postrider) -> usize {
        let (store, (sender, mut calls)) =
            (post.store().unwrap().clone(), mpsc::unbounded_channel());
        let handler = move |mut inputs: Inputs<Booked>| {
            let (store, sender) = (store.clone(), sender.clone());
            async move {
                let count = inputs.by_ref().count();
                store.commit(inputs.into_changes()).await?;
                sender.send(count).unwrap();
                Ok(())
            }
        };
        let totals = Projection::of_tables::<Account, _>(
            "totals",
            None,
            "Totals",
            post.store().unwrap(),
            handler,
        );
        let running = totals.unwrap().start().await.unwrap();
        let count = timeout(TIMEOUT, calls.recv()).await.unwrap().unwrap();
        running.stop(TIMEOUT).await;
        count
    }

    let (_folder, file) = file();
    let before = on_file(&file, async |old| {
        record(old, "7", 1).await;
        first_inputs(old).await
    })
    .await;
    in_new_database(async |url| {
        let command = ["move", &file, "--store", url, "--broker", url];
        assert!(run(&command).contains("the projection 'totals' fills its tables again"));
        assert!(run(&command).starts_with("the store was copied before\n"));
        assert_eq!(first_inputs(&Postrider::open(url).await.unwrap()).await, before);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn refuses_a_store_that_has_data() {
    let (_folder, file) = file();
    on_file(&file, async |_| ()).await;
    in_new_database(async |url| {
        let store = postrider::store(url).await.unwrap();
        store.commit(Changes::new().item(ItemChange::put("order", "7", ""))).await.unwrap();
        assert_refused(&["move", &file, "--store", url, "--restart"], &["not empty"]);
    })
    .await;
}
