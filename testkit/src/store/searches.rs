//! A store that answers searches or limits its counts finds what reading all items would find.

use chrono::DateTime;
use postrider_core::Env;
use postrider_patterns::store::{
    Changes, ItemChange, ItemQuery, ItemSearch, Lane, Selection, Store, Tenant,
};
use uuid::Uuid;

use super::{Database, Test, support::commit};

const TASK: &str = "postrider.task";
const STATUSES: [&str; 7] =
    ["queued", "running", "retrying", "done", "failed", "cancelled", "duplicate"];
const OWNERS: [Uuid; 2] = [Uuid::from_u128(1), Uuid::from_u128(2)];

pub(super) fn tests() -> Vec<Test> {
    vec![
        Test::new(searches_find_the_selected_items_in_order),
        Test::new(limited_counts_show_each_lane),
    ]
}

/// The beginning of a record in MessagePack. A map with many fields has a longer header.
fn task(status: &str, second: usize, has_many_fields: bool) -> Vec<u8> {
    let text = |text: &str| [&[0xa0 + text.len() as u8], text.as_bytes()].concat();
    let time = format!("2027-01-01T00:00:0{second}.5Z");
    let fields =
        ["status", status, "queue", "updated_at", "submitted_at", &time, "updated_at", &time];
    let header: &[u8] = if has_many_fields { b"\xde\x00\x10" } else { b"\x84" };
    header.iter().copied().chain(fields.into_iter().flat_map(text)).collect()
}

fn saga(status: &str, second: usize) -> Vec<u8> {
    let (start, end) = (1_800_000_000_000 + second * 1_000, 1_800_000_009_000 - second * 1_000);
    format!(r#"{{"name":"ä","status":"{status}","started_at":{start},"ended_at":{end}}}"#).into()
}

/// Writes the same keys at each call, with other contents.
async fn fill(store: &dyn Store, env: &Env) {
    let pick = |count: usize| env.random() as usize % count;
    let mut changes = Changes::new();
    for number in 0..150 {
        let kind = [TASK, "saga", "finished_saga"][number % 3];
        let data = match kind {
            _ if pick(12) == 0 => b"torn"[..pick(5)].to_vec(),
            TASK => task(STATUSES[pick(7)], pick(4), pick(5) == 0),
            _ => saga(["running", "completed", "compensating", "stuck"][pick(4)], pick(4)),
        };
        let lane = Lane::new(Tenant::named(["", "a", "ab"][pick(3)]), ["", "x"][pick(2)]);
        let mut item = ItemChange::put(kind, format!("key {number}"), data).in_lane(lane);
        item.owner = OWNERS.get(pick(4)).copied();
        item.due = DateTime::from_timestamp(pick(3) as i64, 0).filter(|_| pick(2) == 0);
        changes = changes.item(item);
    }
    commit(store, changes).await;
}

fn searches() -> Vec<(&'static str, Selection)> {
    let mut all = vec![(TASK, Selection::Undated(OWNERS[0]))];
    for status in [b"runn", b"retr", b"fail", b"canc", b"dupl"] {
        all.extend([(TASK, Selection::Status(status)), (TASK, Selection::Newest(status))]);
    }
    for group in [b"f", b"u", b"s"] {
        all.extend(["saga", "finished_saga"].map(|kind| (kind, Selection::Newest(group))));
    }
    for is_descending in [false, true] {
        all.push((TASK, Selection::Open { is_descending }));
        all.extend(
            [None, Some(OWNERS[1])].map(|owner| (TASK, Selection::Due { owner, is_descending })),
        );
    }
    all
}

async fn searches_find_the_selected_items_in_order(database: Database) {
    let (store, env) = (database.open().await, Env::simulated(1));
    for _ in 0..2 {
        fill(&*store, &env).await;
        for (kind, selection) in searches() {
            let all = store.items(&ItemQuery::new(kind, 1_000)).await.unwrap();
            let mut search = ItemSearch::new(kind, selection, 4);
            while let Some(page) = store.search(&search).await.unwrap() {
                let mut expected = all.iter().filter(|it| search.finds(it)).cloned().collect();
                search.arrange(&mut expected);
                assert_eq!(page, expected, "{search:?}");
                let mut counting = search.clone();
                counting.is_for_counting = true;
                let heads = store.search(&counting).await.unwrap().unwrap_or_default();
                assert_eq!(heads.len(), page.len(), "{counting:?}");
                let Some(last) = page.last() else { break };
                search.after = Some(search.position(last));
            }
        }
    }
}

async fn limited_counts_show_each_lane(database: Database) {
    let store = database.open().await;
    fill(&*store, &Env::simulated(2)).await;
    for kind in ["saga", "finished_saga"] {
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
