//! What the servers cannot take.

use postrider::{core::HeaderValue, sqlite::rusqlite::Connection};
use postrider_testkit::nats::Server;

use super::*;

#[derive(Serialize, Deserialize, Task)]
#[task("print", stored)]
struct Print(String);

/// Leaves a message that has expired, and whose dead-letter queue does not exist.
async fn strand_dead_letter(post: &Postrider) {
    let transport = &**post.transport();
    let mut queue = Queue::durable("source").with_overflow(Overflow::RejectPublish);
    queue.dead_letter = Some(DeadLetter::to("").with_routing_key("dead"));
    queue.at_least_once_dead_letters = true;
    declare(transport, queue).await;
    publish(transport, "source", Message::new("letter").with_ttl(Duration::ZERO), Duration::ZERO)
        .await;
    eventually_async(async || counts(transport, "source").await.0, |ready| *ready == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn names_all_obstacles_first_and_moves_when_they_are_gone() {
    let server = Server::start("max_payload: 65536").await;
    let (_folder, file) = file();
    let dropping = Queue::classic("dropping")
        .with_max_length(9)
        .with_overflow(Overflow::DropHead)
        .with_dead_letter(DeadLetter::to(""));
    on_file(&file, async |old| {
        let transport = &**old.transport();
        add_numbers(old, 0..3, Duration::ZERO).await;
        declare(transport, dropping.clone()).await;
        declare(transport, Queue::classic("large").with_max_priority(3)).await;
        let body = Message::new(vec![0; 70_000]).with_message_id("body");
        let header = Message::new(vec![0; 50_000]).with_header("note", "x".repeat(20_000));
        for message in [body, header.with_message_id("header")] {
            publish(transport, "large", message, Duration::ZERO).await;
        }
        strand_dead_letter(old).await;
        let large = Print("x".repeat(70_000));
        old.submit_with(&large, SubmitOptions::default().debounce("key", HOUR, HOUR))
            .await
            .unwrap();
        let (_id, changes) = old.submit_on_commit(&large, SubmitOptions::default()).await.unwrap();
        old.commit(changes).await.unwrap();
    })
    .await;
    in_new_database(async |url| {
        let broker = server.url();
        let new = postrider::connect(&broker).await.unwrap();
        let small = Queue::classic("numbers").with_max_length(2).with_overflow(Overflow::DropHead);
        declare(&*new, small.clone()).await;
        let command = ["move", &file, "--store", url, "--broker", &broker];
        let obstacles = [
            "'body' in queue 'large': the body has 70000 bytes",
            "'header' in queue 'large': it has",
            "'print' in the outbox",
            "'print' in the debounced",
            "'numbers' needs room for 3 messages",
            "in queue 'source' is a dead letter",
            "dropping",
        ];
        assert_refused(&command, &obstacles);
        assert!(new.queue_info("large").await.unwrap().is_none());
        assert_eq!(postrider::store(url).await.unwrap().messages(0, 1).await.unwrap(), []);

        new.remove(&Topology::new().queue(small)).await.unwrap();
        declare(&*new, dropping.with_overflow(Overflow::RejectPublish)).await;
        on_file(&file, async |old| {
            take(&**old.transport(), "large", 2).await;
            declare(&**old.transport(), Queue::classic("dead")).await;
            let store = old.store().unwrap();
            let mut changes = Changes::new();
            changes.published.extend(store.messages(0, 9).await.unwrap().iter().map(|it| it.id));
            let debounced = postrider::store::ItemQuery::new(postrider::store::TASK_DISPATCH, 9);
            for item in store.items(&debounced).await.unwrap() {
                changes = changes.item(ItemChange::delete(&*debounced.kind, item.key));
            }
            store.commit(changes).await.unwrap();
        })
        .await;
        run(&command);
        assert_eq!(take(&*new, "numbers", 3).await, ["0", "1", "2"]);
        assert_eq!(take(&*new, "dead", 1).await, ["letter"]);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn keeps_headers_and_the_expiry_of_a_delayed_task_on_rabbitmq() {
    let (_folder, file) = file();
    on_file(&file, async |old| {
        declare(&**old.transport(), Queue::classic("lists")).await;
        let list = Message::new("").with_header("tags", vec![HeaderValue::Int(1)]);
        publish(&**old.transport(), "lists", list, Duration::ZERO).await;
        let timed = |delay| SubmitOptions::default().with_delay(delay).with_ttl(HOUR);
        let (_id, changes) = old.submit_on_commit(&Ship(1), timed(HOUR)).await.unwrap();
        old.commit(changes).await.unwrap();
        old.submit_with(&Ship(2), timed(Duration::from_secs(3))).await.unwrap();
    })
    .await;
    in_new_database(async |url| {
        in_new_virtual_host(async |broker, _, _| {
            let amqp10 = broker.replace("amqp:", "amqp10:");
            let command = |broker| ["move", &file, "--store", url, "--broker", broker];
            assert_refused(&command(&amqp10), &["would lose its header 'tags'"]);
            run(&command(broker));
            let new = postrider::connect(broker).await.unwrap();
            let mut tasks = new.consumer("ship", ConsumerOptions::default()).await.unwrap();
            let task = timeout(TIMEOUT, tasks.recv()).await.unwrap().unwrap().unwrap();
            // On a slow machine, it was due before the move.
            let Message { headers, ttl, .. } = task.message();
            assert!(headers.get("postrider-start-by").is_some() || ttl.is_some(), "{headers:?}");
            task.ack();
        })
        .await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn names_a_row_that_postgres_refuses() {
    let (folder, file) = file();
    on_file(&file, async |old| add_numbers(old, 0..1, Duration::ZERO).await).await;
    let execute = |sql| Connection::open(folder.path().join("shop.db")).unwrap().execute_batch(sql);
    let rows = "insert into postrider_store_items (kind, key, version, data, due) values
        ('order', 'never', 1, x'', 9223372036854775807), ('order', 'overdue', 1, x'', -9223372036854775807),
        ('order', 'with' || char(0), 2, x'', null)";
    execute(rows).unwrap();
    in_new_database(async |url| {
        let command = ["move", &file, "--store", url, "--broker", url];
        assert_refused(&command, &["postrider_store_items with kind 'order' and key 'with\\0'"]);
        let post = Postrider::open(url).await.unwrap();
        assert_eq!(counts(&**post.transport(), "numbers").await.0, 0);
        execute("delete from postrider_store_items where version = 2").unwrap();
        run(&command);
        for key in ["never", "overdue"] {
            assert!(post.store().unwrap().item("order", key).await.unwrap().unwrap().due.is_some());
        }
    })
    .await;
}
