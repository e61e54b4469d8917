//! Stored work is kept apart by tenant. Stores without the feature need not do so.

use std::time::Duration;

use chrono::DateTime;
use postrider_patterns::store::{Changes, ItemChange, Lane, OutboxQuery, Store, Tenant};
use uuid::Uuid;

use super::{
    Database, Test,
    support::{KIND, commit, message, messages},
};

const LEASE: Duration = Duration::from_secs(3_600);

pub(super) fn tests() -> Vec<Test> {
    vec![
        Test::new(selects_messages_by_key),
        Test::new(selects_messages_by_tenant_with_their_predecessors),
        Test::new(claims_only_in_the_given_lanes),
        Test::new(counts_and_reassigns_work),
    ]
}

fn lane(tenant: &str, name: &str) -> Lane {
    Lane::new(Tenant::named(tenant), name)
}

/// Commits a message for each tenant and key, and returns their IDs.
async fn publish<const N: usize>(store: &dyn Store, new: [(&str, &str); N]) -> [u64; N] {
    for (tenant, key) in new {
        let changes = Changes::new().publish(key, message(""));
        commit(store, changes.for_tenant(&Tenant::named(tenant))).await;
    }
    let ids: Vec<_> = messages(store).await.iter().map(|message| message.id).collect();
    ids.try_into().unwrap()
}

/// Returns the ID of each message, and that of its predecessor.
async fn select(store: &dyn Store, query: OutboxQuery) -> Vec<(u64, Option<u64>)> {
    let messages = store.outbox(&query).await.unwrap();
    messages.iter().map(|queued| (queued.message.id, queued.previous)).collect()
}

fn of(tenants: &[&str]) -> OutboxQuery {
    OutboxQuery::new(tenants.iter().map(|name| Tenant::named(name)).collect::<Vec<_>>(), 100)
}

async fn selects_messages_by_key(database: Database) {
    let store = &*database.open().await;
    let [a1, b, a2, quoted] =
        publish(store, [("", "a"), ("", "b"), ("", "a"), ("", "\"',{")]).await;
    let ids = async |query| -> Vec<u64> {
        select(store, query).await.into_iter().map(|(id, _)| id).collect()
    };
    assert_eq!(ids(of(&[""])).await, [a1, b, a2, quoted]);
    assert_eq!(ids(of(&[""]).with_key("a")).await, [a1, a2]);
    assert_eq!(ids(of(&[""]).with_key("a").with_after(a1)).await, [a2]);
    assert_eq!(ids(of(&[""]).except(["a".to_owned(), "\"',{".to_owned()])).await, [b]);
    assert_eq!(ids(OutboxQuery::new([Tenant::default()], 1).with_key("b")).await, [b]);
}

async fn selects_messages_by_tenant_with_their_predecessors(database: Database) {
    let store = &*database.open().await;
    let new = [("a", "k"), ("b", "k"), ("a", "k"), ("", "k"), ("b", "k"), ("a", "other")];
    let [a1, b1, a2, none, b2, other] = publish(store, new).await;
    assert_eq!(select(store, of(&["a"])).await, [(a1, None), (a2, Some(a1)), (other, None)]);
    let b_and_none = [(b1, None), (none, Some(a2)), (b2, Some(none))];
    assert_eq!(select(store, of(&["b", ""])).await, b_and_none);
    let all = OutboxQuery::all(2).with_after(a1);
    assert_eq!(select(store, all.clone()).await, [(b1, None), (a2, Some(a1))]);
    assert_eq!(select(store, all.clone().with_key("other")).await, [(other, None)]);
    assert_eq!(select(store, all.except(["k".to_owned()])).await, [(other, None)]);
    let rest = of(&["a"]).with_key("k").with_after(a1);
    assert_eq!(select(store, rest.clone()).await, [(a2, Some(a1))]);
    assert_eq!(store.outbox(&rest).await.unwrap()[0].tenant, Tenant::named("a"));

    let mut published = Changes::new();
    published.published.push(a1);
    commit(store, published).await;
    assert_eq!(select(store, rest).await, [(a2, None)]);
    assert!(select(store, of(&["c"])).await.is_empty());
}

async fn claims_only_in_the_given_lanes(database: Database) {
    let store = &*database.open().await;
    // Stores may have an index for sagas.
    for kind in ["saga", KIND] {
        let due = |key: &str, second| {
            ItemChange::put(kind, key, "").due_at(DateTime::from_timestamp(second, 0).unwrap())
        };
        let changes = Changes::new()
            .item(due("other tenant", 1).in_lane(lane("b", "order")))
            .item(due("other name", 2).in_lane(lane("a", "refund")))
            .item(due("third", 5).in_lane(lane("a", "order")))
            .item(due("second", 4))
            .item(due("first", 9).in_lane(lane("a", "order")))
            .item(due("future", 9_999_999_999).in_lane(lane("a", "order")));
        commit(store, changes).await;
        commit(store, Changes::new().item(due("first", 3))).await;
        assert_eq!(store.lane(kind, "first").await.unwrap(), lane("a", "order"));
        assert_eq!(store.lane(kind, "second").await.unwrap(), Lane::default());
        assert_eq!(store.lane(kind, "missing").await.unwrap(), Lane::default());

        let (lanes, owner) = ([lane("a", "order"), Lane::default()], Uuid::from_u128(1));
        let claim = async |max| -> Vec<String> {
            let items = store.claim_in(kind, Some(&lanes), owner, LEASE, max).await.unwrap();
            assert!(items.iter().all(|item| item.owner == Some(owner) && item.version > 1));
            items.into_iter().map(|item| item.key).collect()
        };
        assert_eq!(claim(2).await, ["first", "second"]);
        assert_eq!(claim(10).await, ["third"]);
        commit(store, Changes::new().item(due("other name", 2).in_lane(lane("a", "order")))).await;
        assert_eq!(claim(10).await, ["other name"]);
        let rest = store.claim(kind, owner, LEASE, 10).await.unwrap();
        assert_eq!(rest.iter().map(|item| &*item.key).collect::<Vec<_>>(), ["other tenant"]);
    }
}

async fn counts_and_reassigns_work(database: Database) {
    let store = &*database.open().await;
    publish(store, [("a", "k"), ("a", "l"), ("b", "k"), ("", "k")]).await;
    let changes = Changes::new()
        .item(ItemChange::put("saga", "1", "").in_lane(lane("a", "order")))
        .item(ItemChange::put("saga", "2", "").in_lane(lane("b", "order")))
        .item(ItemChange::put("saga", "3", ""))
        .item(ItemChange::put(KIND, "4", "").in_lane(lane("a", "")))
        .item(ItemChange::put(KIND, "5", ""));
    commit(store, changes).await;
    let backlog = async |kind| {
        let backlog = store.backlog(kind).await.unwrap();
        let mut counts: Vec<_> = backlog.into_iter().map(|it| (it.lane, it.count)).collect();
        counts.sort();
        counts
    };
    let counts = [(lane("", ""), 1), (lane("a", ""), 2), (lane("b", ""), 1)];
    assert_eq!(backlog("outbox").await, counts);

    let [none, a, b] = ["", "a", "b"].map(Tenant::named);
    assert_eq!(store.reassign(&a, &b).await.unwrap(), 4);
    assert_eq!(store.reassign(&none, &a).await.unwrap(), 2);
    assert_eq!(backlog("outbox").await, [(lane("a", ""), 1), (lane("b", ""), 3)]);
    assert_eq!(backlog("saga").await, [(lane("a", ""), 1), (lane("b", "order"), 2)]);
    assert_eq!(backlog(KIND).await, [(lane("", ""), 1), (lane("b", ""), 1)]);
    assert_eq!(store.item("saga", "1").await.unwrap().unwrap().version, 1);
}
