//! Commits that cannot succeed neither delay others, nor fail with them.

use std::{fmt::Display, pin::pin, time::Duration};

use chrono::DateTime;
use futures_util::{StreamExt, future::join_all, poll, stream::FuturesUnordered};
use postrider_core::{Address, Envelope, ErrorKind, Message};
use postrider_patterns::store::{
    Changes, EventQuery, EventRecord, ItemChange, ItemQuery, OutboxQuery, Store,
};
use postrider_store_postgres::to_json;
use tokio::time::timeout;
use tokio_postgres::Client;
use uuid::Uuid;

use crate::support::{TestDatabase, connect, execute};

fn publish(key: impl Display, body: &'static str) -> Changes {
    Changes::new().publish(key.to_string(), Envelope::new(Address::queue("q"), Message::new(body)))
}

fn put(key: impl Display, data: &'static str) -> Changes {
    Changes::new().item(ItemChange::put("k", key.to_string(), data))
}

fn event(stream: &str) -> Changes {
    let (stream, event_type, time) = (stream.to_owned(), "t".to_owned(), DateTime::UNIX_EPOCH);
    let (id, data) = (Uuid::nil(), "".into());
    Changes::new().event(EventRecord {
        stream,
        version: 1,
        id,
        event_type,
        type_version: 1,
        time,
        data,
        origin: None,
    })
}

/// More keys than a transaction takes advisory locks for.
fn many(prefix: &str) -> Changes {
    (0..600).map(|key| publish(format!("{prefix}{key}"), "")).fold(Changes::new(), Changes::and)
}

/// Returns a connection with an open transaction that has applied these changes.
async fn hold(database: &TestDatabase, changes: &Changes) -> Client {
    let (client, json) = (connect(&database.url).await, to_json(changes).unwrap().to_string());
    client.batch_execute("begin").await.unwrap();
    client.execute("select postrider.commit($1::text::jsonb)", &[&json]).await.unwrap();
    client
}

/// Checks that `others` succeed while the commits `blocked` wait, and that those succeed after the transaction of `holder`.
async fn assert_overtakes(
    store: &dyn Store,
    holder: Client,
    blocked: Vec<Changes>,
    others: Vec<Changes>,
) {
    let mut blocked: Vec<_> = blocked.into_iter().map(|changes| store.commit(changes)).collect();
    for commit in &mut blocked {
        assert!(poll!(commit).is_pending());
    }
    for changes in others {
        store.commit(changes).await.unwrap();
    }
    for commit in &mut blocked {
        assert!(poll!(commit).is_pending());
    }
    holder.batch_execute("commit").await.unwrap();
    join_all(blocked).await.into_iter().for_each(Result::unwrap);
}

#[tokio::test]
async fn a_locked_key_delays_only_its_own_commits_and_keeps_their_order() {
    let database = TestDatabase::create().await;
    let store = database.open().await;
    let holder = hold(&database, &publish("a", "1")).await;
    let blocked = vec![
        publish("a", "2").and(publish("b", "3")).and(event("s")),
        publish("b", "4"),
        publish("a", "5"),
    ];
    assert_overtakes(
        &store,
        holder,
        blocked,
        vec![publish("c", ""), put("a", ""), event("t"), many("x")],
    )
    .await;

    let messages = store.outbox(&OutboxQuery::all(1_000)).await.unwrap();
    for (key, expected) in [("a", &["1", "2", "5"][..]), ("b", &["3", "4"])] {
        let messages = messages.iter().filter(|message| message.message.key == key);
        let bodies: Vec<_> =
            messages.map(|message| message.message.envelope().unwrap().message.body).collect();
        assert_eq!(bodies, expected);
    }
    database.delete().await;
}

#[tokio::test]
async fn more_locked_keys_than_connections_delay_no_others() {
    let database = TestDatabase::create().await;
    let store = database.open().await;
    let changes: Vec<_> = (0..10).flat_map(|key| [publish(key, ""), put(key, "")]).collect();
    let holder = hold(&database, &changes.iter().cloned().fold(Changes::new(), Changes::and)).await;
    assert_overtakes(&store, holder, changes, (10..20).map(|key| put(key, "")).collect()).await;
    database.delete().await;
}

#[tokio::test]
async fn a_locked_row_delays_only_its_own_commits_and_keeps_their_order() {
    let database = TestDatabase::create().await;
    let store = database.open().await;
    store.commit(put("a", "").append("j", 1, "")).await.unwrap();
    let holder = connect(&database.url).await;
    let lock =
        "begin; select from postrider.items for update; select from postrider.journal for update";
    holder.batch_execute(lock).await.unwrap();
    let append = |number| Changes::new().append("j", number, "");
    let blocked =
        vec![put("a", "").and(put("b", "1")).and(event("s")), put("b", "2"), append(2), append(3)];
    assert_overtakes(&store, holder, blocked, vec![put("c", ""), event("t"), publish("a", "")])
        .await;
    assert_eq!(store.item("k", "b").await.unwrap().unwrap().data, "2");
    database.delete().await;
}

#[tokio::test]
async fn the_lock_of_events_delays_only_events() {
    let database = TestDatabase::create().await;
    let store = database.open().await;
    let holder = hold(&database, &event("s")).await;
    let blocked = vec![event("t"), Changes::new().erase_stream("s")];
    assert_overtakes(&store, holder, blocked, vec![put("a", ""), publish("a", "")]).await;
    database.delete().await;
}

#[tokio::test]
async fn a_transaction_with_many_keys_locks_these_and_no_others() {
    let database = TestDatabase::create().await;
    let store = database.open().await;
    let holder = hold(&database, &many("a")).await;
    assert_overtakes(
        &store,
        holder,
        vec![publish("a7", "")],
        vec![publish("b", ""), put("a7", ""), many("c")],
    )
    .await;

    let holder = hold(&database, &publish("a7", "")).await;
    assert_overtakes(&store, holder, vec![many("a")], vec![publish("b", ""), put("a7", "")]).await;
    assert_eq!(store.count_items("postrider.lock").await.unwrap(), 0);
    database.delete().await;
}

#[tokio::test]
async fn a_commit_with_many_keys_is_stored_whole_or_not_at_all() {
    let database = TestDatabase::create().await;
    let store = database.open().await;
    let changes = many("a").and(put("a", "")).and(event("s"));
    store.commit(changes.clone()).await.unwrap();
    let error = store.commit(changes.clone().and(put("b", ""))).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Conflict, "{error}");
    assert_eq!(
        store.outbox(&OutboxQuery::all(10_000)).await.unwrap().len(),
        changes.messages.len()
    );
    assert_eq!(store.count_items("k").await.unwrap(), 1);
    database.delete().await;
}

#[tokio::test]
async fn locked_commits_fail_after_their_timeout() {
    let database = TestDatabase::create().await;
    let store = database.open().await;
    let locked = [publish("a", ""), event("s"), Changes::new().append("j", 1, ""), many("a")];
    let _holder =
        hold(&database, &locked[..3].iter().cloned().fold(publish("a7", ""), Changes::and)).await;
    let commits = [&locked[..3], &locked].concat().into_iter().map(|changes| store.commit(changes));
    let mut commits = pin!(join_all(commits));
    assert!(timeout(Duration::from_secs(1), &mut commits).await.is_err());
    for result in commits.await {
        let error = result.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
        assert!(error.message().starts_with("lock timeout"), "{error}");
        assert!(error.message().contains("has locks of session"), "{error}");
    }
    database.delete().await;
}

#[tokio::test]
async fn a_lock_timeout_that_is_reported_as_a_cancellation_is_retried() {
    const CANCEL_ONCE: &str = "create sequence attempts;
        create function cancel() returns trigger language plpgsql as $$ begin
            if nextval('attempts') = 1 then raise query_canceled; end if;
            return new;
        end $$;
        create trigger cancel before insert on postrider.items for each row execute function cancel()";
    let database = TestDatabase::create().await;
    let store = database.open().await;
    execute(&database.url, CANCEL_ONCE).await;
    store.commit(put("a", "")).await.unwrap();
    assert_eq!(store.item("k", "a").await.unwrap().unwrap().version, 1);
    database.delete().await;
}

#[tokio::test]
async fn a_rejected_commit_does_not_fail_its_group() {
    let database = TestDatabase::create().await;
    let store = database.open().await;
    let rules = "alter table postrider.items add check (key <> '3');
        alter table postrider.outbox add unique (key) deferrable initially deferred";
    execute(&database.url, rules).await;
    let commits = (0..10).map(|key| store.commit(put(key, "").and(publish(key.min(8), ""))));
    let results = join_all(commits).await;
    assert_eq!((0..10).filter(|key| results[*key].is_err()).collect::<Vec<_>>(), [3, 9]);
    assert_eq!(store.count_items("k").await.unwrap(), 8);
    database.delete().await;
}

#[tokio::test]
async fn the_readers_of_a_locked_table_leave_connections_to_others_and_name_the_lock() {
    let database = TestDatabase::create().await;
    let store = database.open().await;
    let admin = connect(&format!("{}?application_name=admin", database.url)).await;
    admin.batch_execute("begin; lock table postrider.items").await.unwrap();
    let (events, items) = (EventQuery::all(1), ItemQuery::new("k", 1));
    // Behind all of these, the other reader would run out of time.
    let mut readers: FuturesUnordered<_> = (0..100).map(|_| store.items(&items)).collect();
    let (locked, free) = tokio::join!(readers.next(), store.events(&events));
    assert!(free.unwrap().is_empty());
    let error = locked.unwrap().unwrap_err();
    assert!(error.message().contains("('admin')"), "{error}");
    assert!(store.obstacle().is_some_and(|it| it.contains("('admin')")));
    database.delete().await;
}
