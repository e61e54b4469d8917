//! Finding work by its tag and by other conditions, beside much unrelated work.

use futures_util::future::join;
use postrider::{
    StoredStatus, Tasks,
    operations::SagaRepair,
    prelude::*,
    saga::{SagaClient, SagaFilter, SagaQuery, SagaStatus},
    store::{IndexKeys, ItemChange, ItemQuery},
    work_queue::TaskQuery,
};
use postrider_patterns::upgrade;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::backlog::{CHORE, Chore, DAY, MINUTE, Nap, SECOND, Shop, TASK, stored};

#[derive(Serialize, Deserialize, Task)]
#[task("mail", tag = |mail| &mail.0)]
struct Mail(String);

#[derive(Serialize, Deserialize, Saga)]
#[saga("order", tag = |order| order.customer)]
struct Order {
    customer: u32,
}

#[derive(Serialize, Deserialize, Saga)]
#[saga("parcel", tag = |parcel| &parcel.0)]
struct Parcel(String);

#[derive(Serialize, Deserialize, Signal)]
#[signal("poke")]
struct Poke;

#[derive(Serialize, Deserialize, Command)]
#[command("lock", entity = "account", kept)]
struct Lock;

async fn order(saga: Saga, _: Order) -> Result<(), HandlerError> {
    saga.task(&CHORE).await?;
    saga.task(&Mail("of the step".into())).await?;
    saga.child(&Parcel("of the child".into())).await?;
    saga.child(&Nap(30)).await
}

async fn start(shop: &Shop) -> postrider::RunningService {
    let service = shop.service().saga_fn(order).task(async |_: Mail| Ok::<_, HandlerError>(()));
    service.saga_fn(async |_: Saga, _: Parcel| Ok::<_, HandlerError>(())).start().await.unwrap()
}

/// Returns the IDs on all pages, after it has checked that both orders have the same.
async fn sagas(shop: &Shop, query: SagaQuery) -> Vec<String> {
    let mut lists = Vec::new();
    for mut query in [query.clone(), query.with_newest_first()] {
        let mut ids = Vec::new();
        loop {
            let page = SagaClient::new(&shop.store).page(&query).await.unwrap();
            ids.extend(page.sagas.into_iter().map(|saga| saga.id));
            let Some(next) = page.next else { break };
            query.after = next;
        }
        lists.push(ids);
    }
    lists[1].sort();
    assert_eq!(lists[0], lists[1]);
    lists.remove(0)
}

/// As [`sagas`], but returns the number of tasks.
async fn tasks(shop: &Shop, query: TaskQuery) -> usize {
    let mut newest = shop.list(query.clone().with_newest_first()).await;
    newest.sort_by(|a, b| a.as_str().cmp(b.as_str()));
    assert_eq!(shop.list(query).await, newest);
    newest.len()
}

fn all_sagas() -> SagaQuery {
    SagaQuery::new(SagaFilter::All, 2)
}

fn all_tasks() -> TaskQuery {
    TaskQuery::default().with_max(2)
}

#[tokio::test(start_paused = true)]
async fn work_is_found_by_its_own_tag_or_that_of_its_saga_or_entity() {
    let shop @ Shop { post, .. } = &Shop::new();
    post.saga("before the service").start(&Order { customer: 7 }).await.unwrap();
    post.saga("by a signal").or_start(&Order { customer: 8 }).signal(&Poke).await.unwrap();
    assert_eq!(sagas(shop, all_sagas().with_tag("8")).await, ["by a signal"]);
    post.send_kept("7", &Lock).await.unwrap();
    let _service = start(shop).await;
    post.saga("beside the service").start(&Order { customer: 7 }).await.unwrap();
    post.submit(&Mail("7".into())).await.unwrap();
    post.submit_with(&Mail("7".into()), SubmitOptions::default().with_tag("")).await.unwrap();
    post.submit_with(&CHORE, SubmitOptions::default().with_tag(7).with_delay(DAY)).await.unwrap();
    sleep(10 * SECOND).await;

    for (tag, task_count, saga_count) in [
        ("7", 4, 4),
        ("8", 1, 2),
        ("of the step", 3, 0),
        ("of the child", 0, 3),
        ("account/7", 1, 0),
        ("", 1, 0),
        ("77", 0, 0),
    ] {
        assert_eq!(tasks(shop, all_tasks().with_tag(tag)).await, task_count, "{tag}");
        assert_eq!(sagas(shop, all_sagas().with_tag(tag)).await.len(), saga_count, "{tag}");
    }
    assert_eq!(tasks(shop, all_tasks().with_tag(" of the step\n")).await, 3);
    let queued = all_tasks().with_tag("7").with_status(StoredStatus::Queued);
    assert_eq!(tasks(shop, queued).await, 1);
    assert_eq!(sagas(shop, all_sagas().with_tag("7").with_name("order")).await.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn the_tasks_of_a_saga_inherit_a_tag_of_any_length() {
    let shop @ Shop { post, .. } = &Shop::new();
    let ship = async |saga: Saga, _: Parcel| saga.task(&CHORE).await;
    let _service = shop.service().saga_fn(ship).start().await.unwrap();
    let tags = ["a", "b"].map(|end| "é".repeat(40_000) + end);
    for (id, tag) in ["1", "2"].into_iter().zip(&tags) {
        post.saga(id).run(&Parcel(tag.clone())).await.unwrap();
    }
    assert_eq!(tasks(shop, all_tasks().with_tag(&*tags[0])).await, 1);
    assert_eq!(sagas(shop, all_sagas().with_tag(&*tags[1])).await, ["2"]);
}

/// Returns the rows of lists that match little, and of the repairs of one parent.
async fn rows_beside(copies: usize) -> [usize; 3] {
    let shop @ Shop { post, store, .. } = &Shop::new();
    let service = start(shop).await;
    let mut ids = Vec::new();
    for (fails, delay) in [(false, Duration::ZERO), (true, Duration::ZERO), (false, DAY)] {
        ids.push(post.submit_with(&Chore { fails }, stored().with_delay(delay)).await.unwrap());
    }
    post.saga("sleeper").start(&Nap(1)).await.unwrap();
    post.saga("finished").start(&Nap(0)).await.unwrap();
    sleep(MINUTE).await;
    for id in ids {
        shop.multiply(TASK, Some(id.as_str()), copies).await;
    }
    shop.multiply("saga", None, copies).await;
    shop.multiply("finished_saga", None, copies).await;
    let since = store.timestamp();
    post.saga("parent").start(&Order { customer: 7 }).await.unwrap();
    sleep(10 * SECOND).await;
    service.stop().await;

    let of_tasks = shop.rows_of(async {
        for (query, expected) in [
            (all_tasks().with_tag("7"), 1),
            (all_tasks().with_type("mail"), 1),
            (all_tasks().with_type("none"), 0),
            (all_tasks().with_queue("mail"), 1),
            (all_tasks().with_queue("none").with_status(StoredStatus::Queued), 0),
            (all_tasks().with_since(since), 2),
            (all_tasks().with_before(since - DAY), 0),
            (all_tasks().with_type("chore").with_since(since), 1),
            (all_tasks().with_status(StoredStatus::Retrying), 0),
        ] {
            assert_eq!(tasks(shop, query.clone()).await, expected, "{query:?}");
        }
    });
    let of_tasks = of_tasks.await;
    let of_sagas = shop.rows_of(async {
        for (query, expected) in [
            (all_sagas().with_tag("7"), 2),
            (all_sagas().with_name("order"), 1),
            (all_sagas().with_name("none"), 0),
            (all_sagas().with_prefix("parent"), 3),
            (all_sagas().with_since(since), 3),
            (all_sagas().with_before(since - DAY), 0),
            (SagaQuery::new(SagaFilter::Status(SagaStatus::Stuck), 2), 0),
        ] {
            assert_eq!(sagas(shop, query.clone()).await.len(), expected, "{query:?}");
        }
    });
    let of_sagas = of_sagas.await;
    let of_repairs = shop.rows_of(async {
        let client = SagaClient::new(store);
        for repair in [SagaRepair::Pause, SagaRepair::Cancel("no".into())] {
            assert_eq!(client.repair_children("parent", &repair).await.unwrap(), 1);
        }
    });
    [of_tasks, of_sagas, of_repairs.await]
}

#[tokio::test(start_paused = true)]
async fn lists_and_repairs_read_no_unrelated_work() {
    let rows = rows_beside(1_000).await;
    assert_eq!(rows, rows_beside(2).await);
}

#[tokio::test(start_paused = true)]
async fn lists_that_match_too_much_to_sort_are_complete() {
    let shop @ Shop { post, .. } = &Shop::new();
    let id = post.submit(&Mail("7".into())).await.unwrap();
    shop.multiply(TASK, Some(id.as_str()), 5_100).await;
    post.saga("order").start(&Order { customer: 7 }).await.unwrap();
    shop.multiply("saga", None, 5_100).await;
    let of_tag = TaskQuery::default().with_max(2_000).with_tag("7");
    assert_eq!(tasks(shop, of_tag.with_status(StoredStatus::Queued)).await, 5_101);
    let of_name = SagaQuery::new(SagaFilter::Unfinished, 2_000).with_name("order");
    assert_eq!(sagas(shop, of_name).await.len(), 5_101);
}

#[tokio::test(start_paused = true)]
async fn two_processes_upgrade_each_record_once() {
    let shop @ Shop { post, store, .. } = &Shop::new();
    let id = post.submit(&Mail("7".into())).await.unwrap();
    shop.multiply(TASK, Some(id.as_str()), 700).await;
    let all = ItemQuery::new(TASK, usize::MAX);
    let without_keys = store.items(&all).await.unwrap().into_iter();
    let without_keys = without_keys
        .map(|item| ItemChange::put(TASK, item.key, item.data).indexed_by(IndexKeys::default()));
    let marker = Changes::new().item(ItemChange::put("postrider.upgrade", "", ""));
    store.commit(without_keys.fold(marker, Changes::item)).await.unwrap();
    let of_tag = TaskQuery::default().with_max(1_000).with_tag("7");
    assert!(Tasks::new(store).list(&of_tag).await.unwrap().tasks.is_empty());

    let results = join(upgrade::run(&**store), upgrade::run(&**store)).await;
    assert!(matches!(results, (Ok(()), Ok(()))), "{results:?}");
    assert_eq!(tasks(shop, of_tag).await, 701);
    assert!(store.items(&all).await.unwrap().iter().all(|item| item.version == 3));
}
