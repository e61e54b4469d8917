//! Much waiting and finished work: what an idle service reads of it, and what lists show.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use futures_util::future::try_join_all;
use postrider::{
    RunningService, Store, StoredStatus, Tasks, Transport,
    app::ServiceBuilder,
    core::Env,
    message::MessageId,
    operations::Fleet,
    prelude::*,
    saga::{SagaClient, SagaFilter, SagaQuery},
    store::{InMemoryStore, ItemChange, ItemQuery},
    work_queue::TaskQuery,
};
use postrider_patterns::upgrade;
use postrider_testkit::hooks::{Call, HookedStore, Hooks};
use postrider_transport_inmemory::{Broker, InMemory};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

pub(crate) const SECOND: Duration = Duration::from_secs(1);
pub(crate) const MINUTE: Duration = Duration::from_secs(60);
pub(crate) const DAY: Duration = Duration::from_secs(24 * 60 * 60);
pub(crate) const TASK: &str = "postrider.task";

#[derive(Debug, Default)]
struct Rows {
    read: AtomicUsize,
    written: AtomicUsize,
}

impl Hooks for Rows {
    async fn after(&self, call: Call<'_>, rows: usize) -> postrider::Result<()> {
        self.read.fetch_add(rows, Relaxed);
        self.written.fetch_add(call.changes.map_or(0, |it| it.items.len()), Relaxed);
        Ok(())
    }
}

#[derive(Serialize, Deserialize, Task)]
#[task("chore")]
pub(crate) struct Chore {
    pub(crate) fails: bool,
}

#[derive(Serialize, Deserialize, Task)]
#[task("old chore", queue = "chore")]
struct OldChore;

#[derive(Serialize, Deserialize, Task)]
#[task("rationed")]
struct Rationed;

pub(crate) const CHORE: Chore = Chore { fails: false };

#[derive(Serialize, Deserialize, Saga)]
#[saga("nap")]
pub(crate) struct Nap(pub(crate) u32);

async fn nap(saga: Saga, Nap(days): Nap) -> Result<(), HandlerError> {
    saga.sleep(days * DAY).await;
    Ok(())
}

pub(crate) fn stored() -> SubmitOptions {
    SubmitOptions::default().stored()
}

pub(crate) struct Shop {
    rows: Arc<HookedStore<Rows>>,
    pub(crate) store: Arc<dyn Store>,
    pub(crate) post: Postrider,
}

impl Shop {
    pub(crate) fn new() -> Self {
        let env = Env::simulated(1);
        let inner: Arc<dyn Store> = Arc::new(InMemoryStore::new(env.clone()));
        let rows = HookedStore::new(&inner, Rows::default());
        let store: Arc<dyn Store> = rows.clone();
        let transport: Arc<dyn Transport> =
            Arc::new(InMemory::connect_to(&Broker::new(env)).unwrap());
        Self { post: Postrider::new(&transport).with_store(&store), rows, store }
    }

    pub(crate) fn service(&self) -> ServiceBuilder {
        self.post
            .service("shop")
            .task(
                async |it: Chore| if it.fails { Err(HandlerError::invalid("no")) } else { Ok(()) },
            )
            .task(async |Rationed| Ok::<_, HandlerError>(()))
            .worker("rationed", |it| it.limit(Limit::per(1, 30 * DAY)))
            .saga_fn(nap)
            .run_time_schedules()
    }

    /// Copies the last item of a kind, which is faster than doing the work.
    pub(crate) async fn multiply(&self, kind: &str, key: Option<&str>, copies: usize) {
        let query = ItemQuery::new(kind, 10).with_prefix(key.unwrap_or_default());
        let item = self.store.items(&query).await.unwrap().pop().unwrap();
        let lane = self.store.lane(kind, &item.key).await.unwrap();
        let mut changes = Changes::new();
        for number in 0..copies {
            let key = format!("{}-{number}", item.key);
            let mut copy = ItemChange::put(kind, key, item.data.clone()).in_lane(lane.clone());
            (copy.due, copy.owner) = (item.due, item.owner);
            copy.index_keys = upgrade::index_keys(&copy);
            changes = changes.item(copy);
        }
        self.store.commit(changes).await.unwrap();
    }

    pub(crate) async fn rows_of(&self, work: impl Future<Output = ()>) -> usize {
        let (read, written) = self.read_and_written(work).await;
        read + written
    }

    async fn read_and_written(&self, work: impl Future<Output = ()>) -> (usize, usize) {
        let Rows { read, written } = &**self.rows;
        read.store(0, Relaxed);
        written.store(0, Relaxed);
        work.await;
        (read.load(Relaxed), written.load(Relaxed))
    }

    /// Returns the IDs on all pages.
    pub(crate) async fn list(&self, mut query: TaskQuery) -> Vec<MessageId> {
        let mut ids = Vec::new();
        loop {
            let page = Tasks::new(&self.store).list(&query).await.unwrap();
            ids.extend(page.tasks.into_iter().map(|it| it.id));
            let Some(next) = page.next else { return ids };
            query.after = Some(next);
        }
    }
}

fn problems(service: &RunningService) -> String {
    service.monitor().health().problems.iter().map(|it| format!("{}\n", it.message)).collect()
}

/// Returns the rows of a start, an idle minute, a survey, and the lists of unfinished and failed work.
async fn rows_beside(copies: usize) -> [usize; 4] {
    let shop @ Shop { post, store, .. } = &Shop::new();
    let service = shop.service().start().await.unwrap();
    let done = post.submit_with(&CHORE, stored()).await.unwrap();
    let delayed = post.submit_with(&CHORE, stored().with_delay(DAY)).await.unwrap();
    post.submit(&Rationed).await.unwrap();
    let parked = post.submit_with(&Rationed, stored()).await.unwrap();
    post.saga("sleeper").start(&Nap(1)).await.unwrap();
    post.saga("finished").start(&Nap(0)).await.unwrap();
    post.set_schedule(Schedule::every("yearly", 365 * DAY), &CHORE).await.unwrap();
    sleep(SECOND).await;
    shop.multiply("postrider.parked_task", None, copies).await;
    sleep(MINUTE).await;
    for id in [&*done, &*delayed, &*parked] {
        shop.multiply(TASK, Some(id.as_str()), copies).await;
    }
    for kind in ["saga", "finished_saga", "postrider.run_time_schedule"] {
        shop.multiply(kind, None, copies).await;
    }
    sleep(20 * SECOND).await;
    service.stop().await;

    let mut service = None;
    let start = shop.rows_of(async {
        service = Some(shop.service().start().await.unwrap());
        sleep(10 * SECOND).await;
    });
    let (start, idle) = (start.await, shop.rows_of(sleep(MINUTE)).await);
    let service = service.unwrap();
    let snapshot = serde_json::to_string(&service.monitor().snapshot()).unwrap();
    let whole = format!(r#""backlog":{}"#, copies + 1);
    assert_eq!(snapshot.matches(&whole).count(), 2, "sagas and parked tasks: {snapshot}");
    service.stop().await;
    let fleet = Fleet::new(post.transport()).store(store.clone());
    let survey = shop.rows_of(async { drop(fleet.survey().await.unwrap()) }).await;
    let lists = shop.rows_of(async {
        for status in [StoredStatus::Queued, StoredStatus::Running, StoredStatus::Failed] {
            let query = TaskQuery::default().with_status(status);
            for query in [query.clone(), query.with_newest_first()] {
                Tasks::new(store).list(&query).await.unwrap();
            }
        }
        SagaClient::new(store).counts_up_to_many().await.unwrap();
    });
    [start, idle, survey, lists.await]
}

#[tokio::test(start_paused = true)]
async fn waiting_and_finished_work_is_not_read() {
    let (few, many) = (rows_beside(1_100).await, rows_beside(3_300).await);
    // The slow check of the schedules ends later.
    assert!(few.iter().zip(many).all(|(few, many)| many <= few + few / 20), "{few:?} {many:?}");
}

#[derive(Serialize, Deserialize, Event, Signal)]
#[event("news", key = 0)]
#[signal("news")]
struct News(u32);

#[derive(Serialize, Deserialize, Saga)]
#[saga("wait")]
enum Wait {
    Sleep,
    Signal,
    Event,
    Task,
    Child,
    /// The finished child must be kept.
    AfterChild,
    Nothing,
}

async fn wait(saga: Saga, step: Wait) -> Result<(), HandlerError> {
    match step {
        Wait::Sleep => saga.sleep(30 * DAY).await,
        Wait::Signal => drop(saga.receive::<News>().await),
        Wait::Event => saga.event::<News>(1).await.map(drop)?,
        Wait::Task => saga.task(&OldChore).await?,
        Wait::Child => saga.child(&Wait::Sleep).await?,
        Wait::AfterChild => {
            saga.child(&Wait::Nothing).await?;
            saga.sleep(30 * DAY).await;
        }
        Wait::Nothing => {}
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn an_idle_service_writes_the_same_whatever_its_sagas_wait_for() {
    let idle_rows = async |step: &Wait, sagas: usize| {
        let shop = Shop::new();
        let service = shop.post.service("shop").saga_fn(wait).saga_event::<News>(MINUTE);
        let service = service.sagas(|it| it.retention(10 * MINUTE)).start().await.unwrap();
        for number in 0..sagas {
            shop.post.saga(number.to_string()).start(step).await.unwrap();
        }
        sleep(13 * MINUTE).await;
        let rows = shop.read_and_written(sleep(5 * MINUTE)).await;
        service.stop().await;
        rows
    };
    let steps = [Wait::Sleep, Wait::Signal, Wait::Event, Wait::Task, Wait::Child, Wait::AfterChild];
    for (index, step) in steps.iter().enumerate() {
        // The counts read up to 1,000 sagas, so only the writes can be compared with so few.
        let ((_, none), (_, many)) = (idle_rows(step, 0).await, idle_rows(step, 100).await);
        assert!(many <= none + none / 20, "step {index}: {none} and {many} rows");
    }
}

#[tokio::test(start_paused = true)]
async fn a_dropped_handler_is_noticed_behind_many_other_tasks() {
    let shop = Shop::new();
    let first = shop.post.submit_with(&CHORE, stored().with_delay(DAY)).await.unwrap();
    shop.multiply(TASK, Some(first.as_str()), 2_500).await;
    sleep(SECOND).await;
    shop.post.submit_with(&OldChore, stored().with_delay(DAY)).await.unwrap();
    let old = shop.service().task(async |OldChore| Ok::<_, HandlerError>(()));
    let old = old.start().await.unwrap();
    sleep(5 * SECOND).await;
    old.stop().await;
    let new = shop.service().start().await.unwrap();
    sleep(5 * SECOND).await;
    assert!(problems(&new).contains("1 waiting task has"), "{}", problems(&new));
}

#[tokio::test(start_paused = true)]
async fn a_purged_task_is_found_after_a_long_delay() {
    let shop @ Shop { post, .. } = &Shop::new();
    let submit = |minutes| post.submit_with(&CHORE, stored().with_delay(minutes * MINUTE));
    let later = try_join_all((0..30).map(|_| submit(600))).await.unwrap();
    let own = submit(10).await.unwrap();
    sleep(10 * MINUTE + SECOND).await;
    post.transport().purge("chore").await.unwrap();
    sleep(2 * MINUTE).await;
    let with = |status| shop.list(TaskQuery::default().with_status(status));
    let lost = with(StoredStatus::Failed).await;
    assert_eq!(lost, [(*own).clone()]);
    assert_eq!(with(StoredStatus::Queued).await.len(), later.len());
}

#[tokio::test(start_paused = true)]
async fn lists_begin_with_the_newest_and_show_everything_once() {
    let shop @ Shop { post, store, .. } = &Shop::new();
    let _service = shop.service().start().await.unwrap();
    let (mut tasks, mut sagas) = (Vec::new(), Vec::new());
    for number in 0..12_u32 {
        let options = stored().with_delay(u32::from(number % 3 == 2) * DAY);
        let id = post.submit_with(&Chore { fails: number % 3 == 0 }, options).await.unwrap();
        tasks.insert(0, (*id).clone());
        sagas.insert(0, format!("saga {}", number * 5 % 12));
        post.saga(&*sagas[0]).start(&Nap(number % 2)).await.unwrap();
        sleep(2 * SECOND).await;
    }
    let newest = TaskQuery::default().with_newest_first();
    assert_eq!(shop.list(newest.clone()).await, tasks);
    for max in [1, 5] {
        let newest = newest.clone().with_max(max);
        assert_eq!(shop.list(newest.clone()).await, tasks);
        for (status, first) in
            [(StoredStatus::Queued, 0), (StoredStatus::Done, 1), (StoredStatus::Failed, 2)]
        {
            let expected: Vec<_> = tasks.iter().skip(first).step_by(3).cloned().collect();
            assert_eq!(shop.list(newest.clone().with_status(status)).await, expected);
            let by_id = shop.list(TaskQuery::default().with_max(max).with_status(status)).await;
            assert!(by_id.iter().eq(expected.iter().rev()), "{status}");
        }
        let (mut query, mut listed) =
            (SagaQuery::new(SagaFilter::All, max).with_newest_first(), Vec::new());
        loop {
            let page = SagaClient::new(store).page(&query).await.unwrap();
            listed.extend(page.sagas.into_iter().map(|it| it.id));
            let Some(next) = page.next else { break };
            query.after = next;
        }
        assert_eq!(listed, sagas);
    }
    let counts = Tasks::new(store).counts().await.unwrap();
    let counts: BTreeSet<_> =
        counts.iter().filter(|it| it.found > 0).map(|it| (it.status.as_str(), it.found)).collect();
    assert_eq!(counts, [("done", 4), ("failed", 4), ("queued", 4)].into());
    assert!(Tasks::new(store).list(&newest.with_after(tasks[0].clone())).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn a_parked_task_that_is_gone_or_unreadable_is_noticed() {
    const PARKED: &str = "postrider.parked_task";
    let shop @ Shop { post, store, .. } = &Shop::new();
    let service = shop.service().start().await.unwrap();
    let mut ids = Vec::new();
    for _ in 0..3 {
        ids.push(post.submit_with(&Rationed, stored()).await.unwrap());
        sleep(MINUTE).await;
    }
    let [torn, gone] = store.items(&ItemQuery::new(PARKED, 3)).await.unwrap().try_into().unwrap();
    let intact = store.item(TASK, ids[2].as_str()).await.unwrap().unwrap();
    let keys = upgrade::index_keys(&ItemChange::put(TASK, intact.key, intact.data));
    let record = ItemChange::put(TASK, "torn", "\u{1}").indexed_by(keys);
    let changes = [
        ItemChange::put(PARKED, &*torn.key, "\u{1}"),
        ItemChange::delete(PARKED, gone.key),
        record,
    ];
    store.commit(changes.into_iter().fold(Changes::new(), Changes::item)).await.unwrap();
    sleep(7 * MINUTE).await;
    assert_eq!(shop.list(TaskQuery::default().with_status(StoredStatus::Failed)).await.len(), 2);
    let problems = problems(&service);
    for kind in [TASK, PARKED] {
        assert!(problems.contains(&format!("of the kind '{kind}' is unreadable")), "{problems}");
    }
}
