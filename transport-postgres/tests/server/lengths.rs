//! The lengths of queues are known, and their limits kept, without counting the messages.

use std::time::Duration;

use futures_util::FutureExt;
use postrider_core::{
    Address, DeadLetter, Env, Envelope, Message, Overflow, PublisherOptions, Queue, Topology,
    Transport,
};

use crate::support::{Database, PATIENCE, connect, consume, next, send};

const LONG: u64 = 2_000;

/// The queues whose usage differs from their content.
const MISCOUNTED: &str = "(select from (
        select queue, messages, bytes, delayed from postrider_broker.usage
        union all
        select queue, -waits::int, -waits::int * octet_length(body), -(holder = -1)::int
        from postrider_broker.messages join postrider_broker.queues q on q.id = queue,
            lateral (select holder = 0 or holder = -2 and rejects_publishes and max_length is not null) it (waits)
    ) differences group by queue having (sum(messages), sum(bytes), sum(delayed)) <> (0, 0, 0)) miscounted";

fn rejecting(name: &'static str, length: u64) -> Queue {
    Queue::durable(name).with_max_length(length).with_overflow(Overflow::RejectPublish)
}

#[tokio::test]
async fn the_usage_follows_every_change_of_a_queue() {
    let database = Database::create().await;
    let to = |queue| DeadLetter::to("").with_routing_key(queue);
    let queues = [
        rejecting("keeping", 9).with_dead_letter(to("full")).with_at_least_once_dead_letters(),
        rejecting("full", 3),
        Queue::durable("dropping")
            .with_max_length(6)
            .with_overflow(Overflow::DropHead)
            .with_dead_letter(to("short")),
        Queue::classic("short").with_max_length_bytes(40).with_overflow(Overflow::DropHead),
        Queue::durable("unlimited").with_dead_letter(to("full")),
    ];
    let transport = database.transport_with(queues[0].clone().with_delivery_limit(1)).await;
    let others = queues[1..].iter().cloned().fold(Topology::new(), Topology::queue);
    transport.declare(&others).await.unwrap();
    // It would hide a mistake in an empty queue.
    database
        .execute("create or replace function postrider_broker.tidy_usage() returns boolean language sql as 'select false'")
        .await;
    let publisher = transport.publisher(PublisherOptions::default()).await.unwrap();
    let env = Env::simulated(1);
    let below = |limit: u64| env.random() % limit;
    let moment = || Duration::from_millis(below(3));
    for step in 0..400 {
        let queue = &queues[below(5) as usize].name;
        match below(10) {
            0 => drop(transport.purge(queue).await.unwrap()),
            1..=3 => {
                let mut consumer = consume(&transport, queue).await;
                transport.queue_info(queue).await.unwrap();
                while let Some(Some(Ok(delivery))) = consumer.recv().now_or_never() {
                    match below(5) {
                        0 => delivery.ack(),
                        1 => delivery.retry(moment()),
                        2 => delivery.reject("refused"),
                        3 => delivery.release(),
                        _ => break,
                    }
                }
            }
            _ => {
                // Such a batch takes a shortcut.
                let is_plain = below(2) == 0;
                let moment = || if is_plain { Duration::ZERO } else { moment() };
                let envelope = |_| {
                    let mut message = Message::new("x".repeat(below(20) as usize));
                    message.ttl = (!is_plain && below(3) == 0).then(moment);
                    let mut envelope = Envelope::new(Address::queue(queue.clone()), message);
                    envelope.delay = moment();
                    envelope
                };
                let confirms = publisher.send_batch((0..=below(8)).map(envelope).collect()).await;
                futures_util::future::join_all(confirms.unwrap()).await;
            }
        }
        assert_eq!(database.count(MISCOUNTED).await, 0, "step {step} on {queue}");
    }
    database.delete().await;
}

/// The entries of an index that the statement passes, also those of rows that it cannot see.
async fn entries_read(database: &Database, index: &str, statement: &str) -> i64 {
    let sql =
        format!("select pg_stat_get_xact_tuples_returned('postrider_broker.{index}'::regclass)");
    let read = async || database.client.query_one(&sql, &[]).await.unwrap().get::<_, i64>(0);
    database
        .execute("begin; set local enable_seqscan = off; set local enable_bitmapscan = off")
        .await;
    let before = read().await;
    database.execute(statement).await;
    let after = read().await;
    database.execute("commit").await;
    after - before
}

#[tokio::test]
async fn publishing_to_a_full_queue_reads_only_its_head() {
    for overflow in [Overflow::RejectPublish, Overflow::DropHead] {
        let database = Database::create().await;
        let transport = database.transport_with(rejecting("q", LONG).with_overflow(overflow)).await;
        send(&transport, "q", 0..LONG).await;
        let publish = r#"select postrider_broker.send(
            '{""}', '{q}', '{null}', '{0}', '{null}', '{"{}"}', '{null}', '{x}', true)"#;
        let read = entries_read(&database, "messages_pkey", publish).await;
        assert!(read < 100, "{read} entries with {overflow:?}");
        assert_eq!(transport.queue_info("q").await.unwrap().unwrap().ready, LONG);
        database.delete().await;
    }
}

#[tokio::test]
async fn the_counts_of_a_long_queue_cost_no_more() {
    let database = Database::create().await;
    let transport = database.transport_with(Queue::durable("q")).await;
    send(&transport, "q", 0..LONG).await;
    let delay = format!(
        "select postrider_broker.publish('1', 'q', delay => '1 day') from generate_series(1, {LONG})"
    );
    database.execute(&delay).await;
    let read =
        entries_read(&database, "messages_pkey", "select postrider_broker.queue_info(0, 'q')")
            .await;
    assert!(read < 100, "{read} entries");
    let info = transport.queue_info("q").await.unwrap().unwrap();
    assert_eq!((info.ready, info.delayed), (LONG, Some(LONG)));
    database.wait_for_count("(select from postrider_broker.usage offset 10) unmerged", 0).await;
    database.delete().await;
}

#[tokio::test]
async fn serializable_publishers_do_not_fail_each_other() {
    const PUBLISH: &str = "select postrider_broker.publish('1', 'q')";
    for queue in [
        Queue::durable("q"),
        Queue::durable("q").with_max_length(10).with_overflow(Overflow::DropHead),
    ] {
        let database = Database::create().await;
        let _transport = database.transport_with(queue).await;
        let users = [connect(&database.url).await, connect(&database.url).await];
        for sql in ["begin isolation level serializable", PUBLISH, PUBLISH, "commit"] {
            for user in &users {
                user.batch_execute(sql).await.unwrap();
            }
        }
        assert_eq!(database.count("postrider_broker.messages").await, 4);
        database.delete().await;
    }
}

#[tokio::test]
async fn the_totals_of_a_bulk_publish_are_merged_in_steps() {
    const ROWS: i64 = 250_000;
    let database = Database::create().await;
    database.transport_with(Queue::durable("q")).await.close(PATIENCE).await.unwrap();
    let fill = format!(
        "insert into postrider_broker.usage (queue, writer, messages, bytes, delayed)
        select id, '3', 1, 1, 0 from postrider_broker.queues, generate_series(1, {ROWS})"
    );
    database.execute(&fill).await;
    let step = "select postrider_broker.tidy_usage()";
    let read = entries_read(&database, "usage_pkey", step).await;
    assert!((1..ROWS / 2).contains(&read), "{read} entries");
    assert!(database.count("postrider_broker.usage").await < ROWS);
    database.delete().await;
}

#[tokio::test]
async fn each_publish_of_a_long_transaction_costs_the_same() {
    for overflow in [Overflow::RejectPublish, Overflow::DropHead] {
        let database = Database::create().await;
        let _transport =
            database.transport_with(rejecting("q", LONG).with_overflow(overflow)).await;
        let publish =
            format!("select postrider_broker.publish('1', 'q') from generate_series(1, {LONG})");
        let read = entries_read(&database, "usage_pkey", &publish).await;
        assert!((1..5 * LONG.cast_signed()).contains(&read), "{read} entries with {overflow:?}");
        assert_eq!(database.count(MISCOUNTED).await, 0);
        database.delete().await;
    }
}

#[tokio::test]
async fn a_head_is_dropped_outside_the_transaction_of_the_user() {
    let database = Database::create().await;
    let transport = database
        .transport_with(Queue::durable("q").with_max_length(1).with_overflow(Overflow::DropHead))
        .await;
    send(&transport, "q", ["1"]).await;
    let user = connect(&database.url).await;
    user.batch_execute("begin isolation level repeatable read; select 1").await.unwrap();
    // The user still sees the message that this one pushes out.
    send(&transport, "q", ["2"]).await;
    let publish =
        "select postrider_broker.publish(to_jsonb(n), 'q') from generate_series(3, 2500) n; commit";
    user.batch_execute(publish).await.unwrap();
    database.wait_for_count("postrider_broker.messages", 1).await;
    assert_eq!(next(&mut consume(&transport, "q").await).await.message().body, "2500");
    database.delete().await;
}

/// A consumer of the queue without a running transport, which would clean up.
async fn with_consumer(queue: Queue, published: u32, prefetch: u32) -> Database {
    let database = Database::create().await;
    database.transport_with(queue).await.close(PATIENCE).await.unwrap();
    let sql = format!(
        "select postrider_broker.publish(to_jsonb(n), 'q') from generate_series(1, {published}) n;
        select postrider_broker.open_session(7, null, 600000, null);
        select postrider_broker.subscribe(7, 'q', null, {prefetch}, false)"
    );
    database.execute(&sql).await;
    database
}

/// Rejects the held messages for which the expression `reason` is not null, releases the others, and claims.
async fn take(database: &Database, reason: &str, wanted: u32) -> Vec<String> {
    let sql = format!(
        "select convert_from(body, 'UTF8') from (
            select coalesce(array_agg(id), '{{}}') as ids, array_agg({reason}) as reasons
            from postrider_broker.messages where holder > 0
        ) held, postrider_broker.take(7, 1, '{{}}', ids, '{{}}', reasons, 0, {wanted}, false, false, false)
        where id is not null order by claimed"
    );
    database.client.query(&sql, &[]).await.unwrap().iter().map(|row| row.get(0)).collect()
}

#[tokio::test]
async fn a_new_consumer_does_not_get_the_surplus() {
    let database = with_consumer(
        Queue::durable("q").with_max_length(1).with_overflow(Overflow::DropHead),
        5,
        10,
    )
    .await;
    assert_eq!(take(&database, "null::text", 10).await, ["5"]);
    database.delete().await;
}

#[tokio::test]
async fn a_released_message_stays_if_its_consumer_has_room() {
    let queue = Queue::durable("q")
        .with_max_length(2)
        .with_overflow(Overflow::DropHead)
        .with_dead_letter(DeadLetter::to("amq.topic"));
    let database = with_consumer(queue, 2, 2).await;
    assert_eq!(take(&database, "null::text", 2).await, ["1", "2"]);
    database
        .execute("select postrider_broker.publish('3', 'q'), postrider_broker.publish('4', 'q')")
        .await;
    assert_eq!(take(&database, "case body when '2' then 'null' end", 2).await, ["1", "3"]);
    database.delete().await;
}

#[tokio::test]
async fn dead_letters_that_come_back_do_not_push_out_a_claim() {
    let queue = Queue::durable("q")
        .with_max_length(600)
        .with_overflow(Overflow::DropHead)
        .with_dead_letter(DeadLetter::to(""));
    let database = with_consumer(queue, 450, 450).await;
    assert_eq!(take(&database, "null::text", 450).await.len(), 450);
    // One more has expired than a claim removes beforehand.
    let fill = "select postrider_broker.publish('0', 'q') from generate_series(1, 600);
        update postrider_broker.messages set expires = 1 where holder = 0 and id <= 651;
        update postrider_broker.consumers set prefetch = 50";
    database.execute(fill).await;
    assert!(!take(&database, "'null'::text", 50).await.is_empty());
    assert_eq!(database.count(MISCOUNTED).await, 0);
    database.delete().await;
}

#[tokio::test]
async fn rows_that_were_deleted_by_hand_make_room_at_once() {
    for overflow in [Overflow::RejectPublish, Overflow::DropHead] {
        let database = Database::create().await;
        let transport = database.transport_with(rejecting("q", 3).with_overflow(overflow)).await;
        send(&transport, "q", 0..3).await;
        database.execute("delete from postrider_broker.messages where body <> '0'").await;
        assert!(send(&transport, "q", 3..5).await.iter().all(|it| it.is_accepted()));
        let mut consumer = consume(&transport, "q").await;
        for body in ["0", "3", "4"] {
            assert_eq!(next(&mut consumer).await.message().body, body, "{overflow:?}");
        }
        database.delete().await;
    }
}

#[tokio::test]
async fn the_usage_follows_changes_by_hand() {
    let database = Database::create().await;
    let transport = database.transport_with(rejecting("q", 100)).await;
    transport.declare(&Topology::new().queue(Queue::durable("other"))).await.unwrap();
    transport.close(PATIENCE).await.unwrap();
    database.execute("set search_path = postrider_broker").await;
    for change in [
        "select publish(to_jsonb(n), 'q', delay => n % 2 * interval '1 day') from generate_series(1, 20) n",
        "select publish('21', 'q'); delete from messages where id in (1, 2)",
        "update messages set queue = (select id from queues where name = 'other') where id in (3, 4)",
        "update messages set holder = -1 - holder where id in (5, 7, 8)",
        "update messages set holder = -2 where id in (3, 4, 9, 10)",
        "update messages set body = 'longer' where id in (11, 12)",
        "insert into messages (queue, holder, rank, exchange, key, properties, body)
        select queue, holder, rank, exchange, key, properties, body from messages",
        "with moved as (delete from messages where id > 15 returning *) select publish('0', 'other') from moved",
        "truncate messages",
    ] {
        database.execute(change).await;
        assert_eq!(database.count(MISCOUNTED).await, 0, "{change}");
    }
    database.delete().await;
}

#[tokio::test]
async fn each_row_that_is_deleted_by_hand_costs_the_same() {
    let database = Database::create().await;
    let transport = database.transport_with(rejecting("q", LONG)).await;
    send(&transport, "q", 0..LONG).await;
    transport.close(PATIENCE).await.unwrap();
    database.execute("vacuum analyze postrider_broker.usage").await;
    let scans = "select pg_stat_get_xact_numscans('postrider_broker.usage'::regclass)";
    let scans = async || database.client.query_one(scans, &[]).await.unwrap().get::<_, i64>(0);
    database.execute("begin").await;
    let before = scans().await;
    database.execute("delete from postrider_broker.messages").await;
    assert_eq!(scans().await, before);
    database.execute("commit").await;
    assert_eq!(database.count(MISCOUNTED).await, 0);
    database.delete().await;
}

#[tokio::test]
async fn wrong_totals_are_corrected_when_the_queue_is_empty() {
    let database = Database::create().await;
    let transport = database.transport_with(rejecting("q", 2)).await;
    send(&transport, "q", 0..2).await;
    database
        .execute(
            "alter table postrider_broker.messages disable trigger user; delete from postrider_broker.messages",
        )
        .await;
    database.wait_for_count(MISCOUNTED, 0).await;
    let accepted: Vec<_> =
        send(&transport, "q", 0..3).await.iter().map(|it| it.is_accepted()).collect();
    assert_eq!(accepted, [true, true, false]);
    transport.close(PATIENCE).await.unwrap();
    database.delete().await;
}
