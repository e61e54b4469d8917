//! A move that follows another attempt.

use serde_json::json;

use super::*;
use crate::postgres::execute;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn succeeds_only_with_a_broker_that_has_all_messages() {
    let (_folder, file) = file();
    on_file(&file, async |old| {
        add_numbers(old, 0..4, Duration::ZERO).await;
        add_numbers(old, 4..5, HOUR).await;
    })
    .await;
    in_new_database(async |url| {
        let command = ["move", &file, "--store", url, "--broker", url];
        let restart = with(&with(&command, "--restart"), "--yes");
        run(&command);
        let new = postrider::connect(url).await.unwrap();
        take(&*new, "numbers", 2).await;
        assert_refused(&command, &["queue 'numbers' lacks 2", "--restart", "--skip-copied"]);
        assert_refused(&with(&command, "--restart"), &["2 messages in 'numbers'", "add --yes"]);
        assert_eq!(counts(&*new, "numbers").await, (2, Some(1)));
        assert!(run(&restart).contains("deleted 2 messages from queue 'numbers'"));
        assert_eq!(take(&*new, "numbers", 4).await, ["0", "1", "2", "3"]);
        assert_refused(&command, &["queue 'numbers' lacks 4"]);

        // An empty broker needs no flag, and a used one keeps its messages.
        let other_url = format!("{url}?schema=other");
        let other = postrider::connect(&other_url).await.unwrap();
        run(&["move", &file, "--store", url, "--broker", &other_url]);
        assert_eq!(counts(&*other, "numbers").await, (4, Some(1)));
        for _ in 0..9 {
            publish(&*new, "numbers", Message::new("foreign"), Duration::ZERO).await;
        }
        assert_refused(&command, &["was filled at"]);
        assert_refused(&restart, &["messages that this move has not copied"]);
        assert_eq!(counts(&*new, "numbers").await.0, 9);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn neither_deletes_other_work_nor_takes_it_for_copies() {
    let [(_first, file), (_second, other_file)] = [file(), file()];
    on_file(&file, async |old| add_numbers(old, 0..2, Duration::ZERO).await).await;
    on_file(&other_file, async |old| add_numbers(old, 7..8, Duration::ZERO).await).await;
    in_new_database(async |url| {
        let command = ["move", &file, "--store", url, "--broker", url];
        run(&command);
        let other = ["move", &other_file, "--store", url, "--broker", url, "--restart"];
        assert_refused(&other, &["was filled from"]);

        // The program runs on the servers, and the count stays the same.
        let new = postrider::connect(url).await.unwrap();
        for body in ["new", "newer"] {
            take(&*new, "numbers", 1).await;
            publish(&*new, "numbers", Message::new(body), Duration::ZERO).await;
        }
        assert_refused(&command, &["has other messages", "--skip-copied"]);
        assert_refused(&with(&command, "--restart"), &["has not copied"]);
        assert_eq!(take(&*new, "numbers", 2).await, ["new", "newer"]);

        new.remove(&Topology::new().queue(Queue::classic("numbers"))).await.unwrap();
        assert!(run(&with(&command, "--skip-copied")).contains("skipped 2 of its 2 messages"));
        assert_eq!(counts(&*new, "numbers").await.0, 0);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn continues_after_a_limit_that_no_client_can_read() {
    let (_folder, file) = file();
    on_file(&file, async |old| add_numbers(old, 0..8, Duration::ZERO).await).await;
    in_new_database(async |url| {
        in_new_virtual_host(async |broker, management, host| {
            let limit = async |length: u32, overflow: &str| {
                let definition = json!({ "max-length": length, "overflow": overflow });
                let policy = json!({ "pattern": "^numbers$", "definition": definition });
                management.set_policy(host, "limit", policy).await.unwrap();
            };
            let command = ["move", &file, "--store", url, "--broker", broker];
            let restart = with(&with(&command, "--restart"), "--yes");
            limit(3, "drop-head").await;
            assert_refused(&command, &["lacks 5 messages that the broker has confirmed"]);
            let new = postrider::connect(broker).await.unwrap();
            new.remove(&Topology::new().queue(Queue::classic("numbers"))).await.unwrap();
            limit(5, "reject-publish").await;
            assert_refused(&command, &["queue 'numbers'", "it continues"]);

            // The broker's copies of these would be handled a second time.
            on_file(&file, async |old| {
                take(&**old.transport(), "numbers", 3).await;
                old.commit(Changes::new().item(ItemChange::put("order", "7", ""))).await.unwrap();
            })
            .await;
            assert_refused(&command, &["3 messages that the file no longer has", "--restart"]);
            run(&restart);
            assert_eq!(counts(&*new, "numbers").await.0, 5);
            assert_eq!(take(&*new, "numbers", 5).await, ["3", "4", "5", "6", "7"]);
            let store = postrider::store(url).await.unwrap();
            assert!(store.item("order", "7").await.unwrap().is_some());
        })
        .await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn a_message_that_becomes_due_in_the_file_is_not_copied_again() {
    let (_folder, file) = file();
    on_file(&file, async |old| {
        add_numbers(old, 0..1, Duration::ZERO).await;
        add_numbers(old, 1..2, Duration::from_secs(1)).await;
    })
    .await;
    in_new_database(async |url| {
        let command = ["move", &file, "--store", url, "--broker", url];
        run(&command);
        on_file(&file, async |old| {
            eventually_async(async || counts(&**old.transport(), "numbers").await.0, |it| *it == 2)
                .await;
        })
        .await;
        run(&["status", "--broker", &file, "--store", &file]);
        run(&command);
        let (ready, delayed) = counts(&*postrider::connect(url).await.unwrap(), "numbers").await;
        assert_eq!(ready + delayed.unwrap(), 2);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn refuses_a_marker_without_a_record_of_the_copies() {
    let (_folder, file) = file();
    on_file(&file, async |old| add_numbers(old, 0..4, Duration::ZERO).await).await;
    in_new_database(async |url| {
        let new = Postrider::open(url).await.unwrap();
        add_numbers(&new, 0..2, Duration::ZERO).await;
        let rows = "insert into postrider.items (kind, key, version, data) values
            ('postrider.move', '', 1, '0/0.0 0 0 0.0 (4, 8)'), ('postrider.move', 'numbers', 1, '2')";
        execute(url, rows).await;
        let command = ["move", &file, "--store", url, "--broker", url];
        for command in [command.to_vec(), with(&command, "--restart")] {
            assert_refused(&command, &["0.1.4", "an empty database and broker"]);
        }
        assert_eq!(counts(&**new.transport(), "numbers").await.0, 2);
    })
    .await;
}
