//! Searches, limited pages and limited counts find what reading all items would find.

use std::{collections::BTreeMap, time::Duration};

use chrono::DateTime;
use postrider_core::Env;
use postrider_patterns::store::{
    Changes, INDEXES, IndexKeys, Item, ItemChange, ItemQuery, ItemSearch, Lane, OutboxQuery,
    Position, Store, Tenant,
};
use uuid::Uuid;

use super::{
    Database, Test,
    support::{KIND, commit, message, put},
};

const KINDS: [&str; 2] = ["saga", "finished_saga"];
const OWNERS: [Uuid; 2] = [Uuid::from_u128(1), Uuid::from_u128(2)];
const INDEX_KEYS: [&[u8]; 6] = [b"", b"\0", b"a", b"a\0", b"a\xff", b"\xff\xff"];

pub(super) fn tests() -> Vec<Test> {
    vec![
        Test::new(searches_find_the_selected_items_in_order),
        Test::new(items_are_found_by_their_due_time_and_by_having_an_owner),
        Test::new(a_page_ends_with_the_row_that_reaches_its_limit_of_bytes),
        Test::new(limited_counts_show_each_lane),
    ]
}

/// Writes the same keys at each call, with other contents. Returns the changes.
async fn fill(store: &dyn Store, env: &Env) -> Vec<ItemChange> {
    let pick = |count: usize| env.random() as usize % count;
    let mut changes = Changes::new();
    for number in 0..100 {
        let lane = Lane::new(Tenant::named(["", "a", "ab"][pick(3)]), ["", "x"][pick(2)]);
        let mut item =
            ItemChange::put(KINDS[number % 2], format!("key {number}"), "data").in_lane(lane);
        item.owner = OWNERS.get(pick(4)).copied();
        item.due = DateTime::from_timestamp(pick(3) as i64, 0).filter(|_| pick(2) == 0);
        for index in 0..INDEXES {
            if let Some(key) = INDEX_KEYS.get(pick(8)) {
                item.index_keys = item.index_keys.with(index, key);
            }
        }
        changes = changes.item(item);
    }
    commit(store, changes.clone()).await;
    changes.items
}

async fn searches_find_the_selected_items_in_order(database: Database) {
    let (store, env) = (database.open().await, Env::simulated(1));
    fill(&*store, &env).await;
    // The second keys replace the first, and neither a claim nor a renewal changes them.
    let items = fill(&*store, &env).await;
    store.claim(KINDS[0], OWNERS[0], Duration::from_secs(60), 5).await.unwrap();
    store.renew(KINDS[0], OWNERS[0], Duration::from_secs(60)).await.unwrap();
    for (index, prefix, is_descending) in
        (0..4 * INDEXES).map(|it| (it % INDEXES, it % 6, it >= 2 * INDEXES))
    {
        let mut search = ItemSearch::new(KINDS[0], index, INDEX_KEYS[prefix], 7);
        search.is_descending = is_descending;
        // A position before the range does not widen it.
        let before: &[u8] = if is_descending { &[0xff; 600] } else { b"" };
        search.after = Some(Position::new(before, ""));
        let selected = items.iter().filter(|item| item.kind == KINDS[0]).filter_map(|item| {
            let key =
                item.index_keys.all()[index].filter(|key| key.starts_with(INDEX_KEYS[prefix]))?;
            Some((Position::new(key, &*item.key), item.lane.clone()?))
        });
        let mut expected: Vec<_> = selected.collect();
        expected.sort();
        if is_descending {
            expected.reverse();
        }
        for expected in expected.chunks(search.max).chain([&[][..]]) {
            let page = store.search(&search).await.unwrap();
            let positions = page.iter().map(postrider_patterns::store::Indexed::position);
            assert!(positions.eq(expected.iter().map(|it| it.0.clone())), "{search:?}: {page:?}");
            assert!(page.iter().all(|found| found.item.data == "data"));
            let mut lanes = BTreeMap::new();
            expected.iter().for_each(|(_, lane)| *lanes.entry(lane.clone()).or_insert(0) += 1);
            let counted = store.count_range(&search).await.unwrap().into_iter();
            assert_eq!(counted.map(|it| (it.lane, it.count)).collect::<BTreeMap<_, _>>(), lanes);
            search.after = expected.last().map(|(position, _)| position.clone());
        }
    }
}

async fn items_are_found_by_their_due_time_and_by_having_an_owner(database: Database) {
    let store = database.open().await;
    fill(&*store, &Env::simulated(3)).await;
    let all = store.items(&ItemQuery::new(KINDS[0], 1_000)).await.unwrap();
    let mut due: Vec<_> = all.iter().filter(|item| item.due.is_some()).cloned().collect();
    due.sort_by_key(|item| item.due);
    let mut owned = ItemQuery::new(KINDS[0], 4);
    owned.has_owner = true;
    for (mut query, expected) in [
        (ItemQuery::new(KINDS[0], 4).by_due_time(), due),
        (owned, all.into_iter().filter(|item| item.owner.is_some()).collect()),
    ] {
        for expected in expected.chunks(query.max).chain([&[][..]]) {
            assert_eq!(store.items(&query).await.unwrap(), expected, "{query:?}");
            if let Some(Item { key, due, .. }) = expected.last() {
                (query.after, query.due_from) = (key.clone(), query.due_from.and(*due));
            }
        }
    }
}

async fn a_page_ends_with_the_row_that_reaches_its_limit_of_bytes(database: Database) {
    let store = database.open().await;
    for key in ["a", "b", "c", "d"] {
        let item = put(key, vec![7; 1_000]).indexed_by(IndexKeys::default().with(0, "key"));
        commit(&*store, Changes::new().item(item).publish(key, message(vec![7; 1_000]))).await;
    }
    for (max_bytes, expected) in [(0, 1), (1_000, 1), (1_900, 2), (9_000, 4)] {
        let mut query = ItemQuery::new(KIND, 10);
        let mut search = ItemSearch::new(KIND, 0, b"", 10);
        let mut outbox = OutboxQuery::all(10);
        (query.max_bytes, search.max_bytes, outbox.max_bytes) = (max_bytes, max_bytes, max_bytes);
        let found = [
            store.items(&query).await.unwrap().len(),
            store.search(&search).await.unwrap().len(),
            store.outbox(&outbox).await.unwrap().len(),
        ];
        assert_eq!(found, [expected; 3], "within {max_bytes} bytes");
    }
}

async fn limited_counts_show_each_lane(database: Database) {
    let store = database.open().await;
    fill(&*store, &Env::simulated(2)).await;
    for (tenant, count) in [("", 1), ("a", 9), ("ab", 7)] {
        let changes = (0..count).fold(Changes::new(), |all, _| all.publish("key", message("body")));
        commit(&*store, changes.for_tenant(&Tenant::named(tenant))).await;
    }
    for kind in ["saga", "finished_saga", "outbox"] {
        for max in [1, 7, 1_000] {
            let counts = [store.backlog_up_to(kind, max).await, store.backlog(kind).await];
            let [found, expected] = counts.map(|lanes| {
                let lanes = lanes.unwrap().into_iter();
                let mut lanes: Vec<_> = lanes.map(|it| (it.lane, it.count.min(max))).collect();
                lanes.sort();
                lanes
            });
            assert_eq!(found, expected, "{kind}, {max}");
        }
    }
}
