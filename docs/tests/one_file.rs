//! Programs on one SQLite file: how they end, and what they do if the file is locked or deleted.

use std::{
    fs,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::SeqCst},
    },
    thread,
    time::Duration,
};

use postrider::{
    ErrorKind,
    prelude::*,
    sqlite::{SqliteStore, rusqlite::Connection},
    work_queue::Limit,
};
use postrider_testkit::wait::eventually;
use serde::{Deserialize, Serialize};
use tokio::{
    runtime::Runtime,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Serialize, Deserialize, Task, Event, Saga)]
#[task("order", output = u32, stored)]
#[event("order")]
#[saga("order", output = u32)]
struct Order(u32);

/// Counts the starts of tasks and steps, and lets them wait.
#[derive(Clone, Default)]
struct Work {
    starts: Arc<AtomicU32>,
    may_end: CancellationToken,
}

async fn work(Order(number): Order, State(work): State<Work>) -> Result<u32, HandlerError> {
    work.starts.fetch_add(1, SeqCst);
    work.may_end.cancelled().await;
    Ok(number)
}

async fn flow(saga: Saga, order: Order) -> Result<u32, HandlerError> {
    saga.step("work", work, order).await
}

fn shop(post: &Postrider, state: &Work) -> ServiceBuilder<Work> {
    post.service("shop").state(state.clone()).task(work).saga_fn(flow)
}

fn url(path: &Path) -> String {
    format!("sqlite:{}", path.display())
}

#[test]
fn the_file_alone_holds_everything_after_main() {
    let folder = tempfile::tempdir().unwrap();
    let [path, copy] = ["shop.db", "copy.db"].map(|name| folder.path().join(name));
    Runtime::new().unwrap().block_on(async {
        let state = Work::default();
        state.may_end.cancel();
        let post = Postrider::open(&url(&path)).await.unwrap();
        let note = async |_: Order, _: Postrider| Ok::<_, HandlerError>(());
        let service = shop(&post, &state).event(note).start().await.unwrap();
        post.publish(&Order(1)).await.unwrap();
        post.saga("1").start(&Order(1)).await.unwrap();
        assert_eq!(post.saga::<Order>("1").result().await.unwrap(), 1);
        service.stop().await;
        for number in 0..10 {
            post.submit(&Order(number)).await.unwrap();
        }
    });
    assert!(!folder.path().join("shop.db-wal").exists());
    fs::copy(&path, &copy).unwrap();
    let sql = "select count(*) from postrider_store_items where kind = 'postrider.task'";
    let tasks = Connection::open(&copy).unwrap().query_row(sql, [], |row| row.get::<_, u32>(0));
    assert_eq!(tasks.unwrap(), 10);
}

/// Runs a limited task and a step of a saga on two instances, while `lock` keeps the file locked.
async fn assert_nothing_is_repeated(lock: impl AsyncFnOnce(&Path, &Postrider, Duration)) {
    const LEASE: Duration = Duration::from_secs(4);
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("shop.db");
    let state = Work::default();
    let mut instances = Vec::new();
    for _ in 0..2 {
        let post = Postrider::open(&url(&path)).await.unwrap();
        let service = shop(&post, &state)
            .worker(<Order as Task>::QUEUE, |it| it.limit(Limit::at_once(1).lease(LEASE)))
            .sagas(|it| it.lease(LEASE));
        instances.push((service.start().await.unwrap(), post));
    }
    let post = &instances[0].1;
    let mut tasks = Vec::new();
    for number in [1, 2] {
        tasks.push(post.submit(&Order(number)).await.unwrap());
    }
    post.saga("3").start(&Order(3)).await.unwrap();
    eventually(|| state.starts.load(SeqCst), |it| *it == 2).await;

    lock(&path, post, 2 * LEASE).await;
    // Time for the other instance to take over, if it could.
    sleep(LEASE / 2).await;
    assert_eq!(state.starts.load(SeqCst), 2);
    state.may_end.cancel();
    for task in &tasks {
        timeout(TIMEOUT, post.result(task)).await.unwrap().unwrap();
    }
    assert_eq!(timeout(TIMEOUT, post.saga::<Order>("3").result()).await.unwrap().unwrap(), 3);
    assert_eq!(state.starts.load(SeqCst), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_long_transaction_repeats_no_task_and_no_step() {
    let of_a_connection = assert_nothing_is_repeated(async |path, _, time| {
        let user = Connection::open(path).unwrap();
        user.execute_batch("begin immediate").unwrap();
        sleep(time).await;
    });
    let of_the_store = assert_nothing_is_repeated(async |_, post, time| {
        let store = SqliteStore::of(post.store().unwrap()).unwrap();
        let hold = store.transaction(move |_| {
            thread::sleep(time);
            Ok::<_, HandlerError>(())
        });
        hold.await.unwrap();
    });
    tokio::join!(of_a_connection, of_the_store);
}

#[tokio::test]
async fn a_store_without_its_file_confirms_nothing_and_ends_liveness() {
    let folder = tempfile::tempdir().unwrap();
    let url = url(&folder.path().join("shop.db"));
    let post = Postrider::new(
        &(Arc::new(postrider::inmemory::InMemory::connect("memory://deleted_file").unwrap()) as _),
    )
    .with_store(&postrider::store(&url).await.unwrap());
    let service = shop(&post, &Work::default()).start().await.unwrap();
    let pool = sqlx::SqlitePool::connect(&url).await.unwrap();
    let mut tx = pool.begin().await.unwrap();
    fs::remove_file(folder.path().join("shop.db")).unwrap();

    let joined = post.in_transaction(&mut tx).start_saga("1", &Order(1)).await;
    for error in [joined.unwrap_err(), post.saga("2").start(&Order(2)).await.unwrap_err()] {
        assert_eq!(error.kind(), ErrorKind::Closed, "{error}");
    }
    let health = eventually(|| service.monitor().health(), |it| !it.is_live()).await;
    assert!(!health.is_ready());
    assert!(health.problems.iter().any(|it| it.message.contains("restart the program")));
}
