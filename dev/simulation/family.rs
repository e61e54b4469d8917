//! An only child that runs where its parent is.

use std::{
    fmt::Debug,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use futures_util::future::try_join_all;
use postrider::{
    Error, ErrorKind, RunningService, Store, Transport, core::Env, error::SagaError, prelude::*,
    store::InMemoryStore,
};
use postrider_testkit::hooks::{Call, HookedStore, Hooks};
use postrider_transport_inmemory::{Broker, InMemory};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

const MILLISECOND: Duration = Duration::from_millis(1);

type Log = Arc<Mutex<Vec<String>>>;

async fn note(State(log): State<Log>, line: String) -> Result<(), HandlerError> {
    log.lock().unwrap().push(line);
    Ok(())
}

/// Runs `children` one after the other, each with a family of one level less. Returns the number of its leaves.
#[derive(Clone, Copy, Serialize, Deserialize, Saga)]
#[saga("family", output = u32)]
struct Family {
    children: u32,
    levels: u32,
}

async fn family(saga: Saga, it: Family) -> Result<u32, HandlerError> {
    let Some(levels) = it.levels.checked_sub(1) else { return Ok(1) };
    let mut leaves = 0;
    for _ in 0..it.children {
        leaves += saga.child(&Family { levels, ..it }).await?;
    }
    Ok(leaves)
}

/// Works for so many milliseconds.
#[derive(Serialize, Deserialize, Saga)]
#[saga("work")]
struct Work(u32);

async fn work(saga: Saga, Work(time): Work) -> Result<(), HandlerError> {
    let run = async |log: State<Log>, time: u32| {
        sleep(time * MILLISECOND).await;
        note(log, "work".to_owned()).await
    };
    saga.step("work", run, time).undo_step(note, "undo".to_owned()).await
}

#[derive(Serialize, Deserialize, Saga)]
#[saga("boss")]
struct Boss(u32);

async fn boss(saga: Saga, Boss(time): Boss) -> Result<(), HandlerError> {
    saga.child(&Work(time)).await?;
    saga.step("next", note, "next".to_owned()).await
}

#[derive(Serialize, Deserialize, Signal)]
#[signal("stop")]
struct Stop;

#[derive(Serialize, Deserialize, Saga)]
#[saga("race")]
struct Race(u32);

async fn race(saga: Saga, Race(time): Race) -> Result<(), HandlerError> {
    tokio::select! {
        done = saga.child(&Work(time)) => done,
        _ = saga.receive::<Stop>() => Err(HandlerError::rejected("STOPPED", "no")),
    }
}

/// Gives its child so many milliseconds.
#[derive(Serialize, Deserialize, Saga)]
#[saga("hurry")]
struct Hurry(u32);

async fn hurry(saga: Saga, Hurry(time): Hurry) -> Result<(), HandlerError> {
    tokio::select! {
        done = saga.child(&Work(10)) => done,
        _ = saga.sleep(time * MILLISECOND) => Err(HandlerError::rejected("LATE", "no")),
    }
}

#[derive(Serialize, Deserialize, Saga)]
#[saga("pair")]
struct Pair(u32);

async fn pair(saga: Saga, Pair(time): Pair) -> Result<(), HandlerError> {
    try_join_all([saga.child(&Work(time)), saga.child(&Work(time))]).await.map(drop)
}

#[derive(Debug, Clone, Copy, Default, PartialEq)]
enum Fault {
    #[default]
    None,
    Latency,
    BeforeTheCommit,
    AfterTheCommit,
}

/// Notes the work of sagas in the store. A fault of a commit strikes the first that ends a child.
#[derive(Debug, Default)]
struct Observer {
    fault: Fault,
    has_failed: AtomicBool,
    calls: Mutex<Vec<&'static str>>,
}

impl Observer {
    fn fail(&self, call: Call<'_>, fault: Fault) -> postrider::Result<()> {
        let ends =
            call.changes.iter().flat_map(|it| &it.items).any(|it| it.kind == "finished_saga");
        match ends && self.fault == fault && !self.has_failed.swap(true, Relaxed) {
            true => Err(Error::new(ErrorKind::Unknown, "commit", "the connection is lost")),
            false => Ok(()),
        }
    }

    fn count(&self, method: &str) -> usize {
        self.calls.lock().unwrap().iter().filter(|it| **it == method).count()
    }
}

impl Hooks for Observer {
    async fn before(&self, call: Call<'_>) -> postrider::Result<()> {
        if self.fault == Fault::Latency {
            sleep(MILLISECOND).await;
        }
        self.fail(call, Fault::BeforeTheCommit)
    }

    async fn after(&self, call: Call<'_>, rows: usize) -> postrider::Result<()> {
        let is_of_sagas = |kind: &str| matches!(kind, "saga" | "postrider.saga_mail");
        let is_work = match call.changes {
            Some(changes) => changes.items.iter().any(|it| is_of_sagas(&it.kind)),
            None => is_of_sagas(call.kind) && call.is_write && rows > 0,
        };
        self.calls.lock().unwrap().extend(is_work.then_some(call.method));
        self.fail(call, Fault::AfterTheCommit)
    }
}

/// A service with all functions, and its client.
struct World {
    post: Postrider,
    /// A client that has no instance.
    other: Postrider,
    store: Arc<HookedStore<Observer>>,
    log: Log,
    _service: RunningService,
}

impl World {
    async fn start(fault: Fault) -> Self {
        let env = Env::simulated(1);
        let broker = Broker::new(env.clone());
        let client = |store: Arc<dyn Store>| {
            let transport: Arc<dyn Transport> = Arc::new(InMemory::connect_to(&broker).unwrap());
            Postrider::new(&transport).with_store(&store)
        };
        let plain: Arc<dyn Store> = Arc::new(InMemoryStore::new(env));
        let store = HookedStore::new(&plain, Observer { fault, ..Observer::default() });
        let (post, log) = (client(store.clone()), Log::default());
        let service = post.service("flows").state(log.clone()).saga_fn(family).saga_fn(work);
        let service =
            service.saga_fn(boss).saga_fn(race).saga_fn(pair).saga_fn(hurry).start().await.unwrap();
        Self { post, other: client(plain), store, log, _service: service }
    }

    fn lines(&self) -> Vec<String> {
        self.log.lock().unwrap().clone()
    }
}

/// Allows less time than a lease lasts.
async fn in_time<T>(future: impl Future<Output = T>) -> T {
    timeout(Duration::from_secs(5), future).await.expect("it ends in time")
}

fn code(result: Result<impl Debug, SagaError>) -> String {
    match result {
        Err(SagaError::Failed(error)) => error.code().to_owned(),
        other => panic!("no failure: {other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn each_child_costs_one_commit() {
    let World { post, store, .. } = &World::start(Fault::None).await;
    let leaves = in_time(post.saga("1").run(&Family { children: 4, levels: 1 })).await;
    assert_eq!(leaves.unwrap(), 4);
    assert_eq!(*store.calls.lock().unwrap(), ["commit"; 5]);

    // With so many, the parent is not released while it waits, and a few go through the store.
    let leaves = in_time(post.saga("2").run(&Family { children: 100, levels: 1 })).await;
    assert_eq!(leaves.unwrap(), 100);
    assert_eq!(store.count("claim"), 5);
}

#[tokio::test(start_paused = true)]
async fn families_of_any_depth_end() {
    let world = World::start(Fault::None).await;
    for (children, levels) in [(2_u32, 3), (1, 30)] {
        let saga = world.post.saga(levels.to_string());
        assert_eq!(
            in_time(saga.run(&Family { children, levels })).await.unwrap(),
            children.pow(levels)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_loop_of_quick_children_can_be_cancelled() {
    let World { post, store, .. } = &World::start(Fault::Latency).await;
    post.saga("1").start(&Family { children: 2_000, levels: 1 }).await.unwrap();
    sleep(50 * MILLISECOND).await;
    post.saga::<Family>("1").cancel("no").await.unwrap();
    assert!(store.count("commit") < 200, "{}", store.count("commit"));
    assert_eq!(code(post.saga::<Family>("1").result().await), "CANCELLED");
}

#[tokio::test(start_paused = true)]
async fn no_step_is_repeated_if_the_shared_commit_fails_or_the_child_is_slow() {
    for (fault, time) in
        [(Fault::BeforeTheCommit, 0), (Fault::AfterTheCommit, 0), (Fault::None, 900)]
    {
        let world = World::start(fault).await;
        in_time(world.post.saga("1").run(&Boss(time))).await.unwrap();
        assert_eq!(world.lines(), ["work", "next"], "{fault:?}");
        assert_eq!(world.store.count("claim") > 0, fault != Fault::AfterTheCommit, "{fault:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_parent_in_memory_does_not_overwrite_its_cancellation() {
    let world = World::start(Fault::None).await;
    world.post.saga("1").start(&Boss(10)).await.unwrap();
    sleep(9 * MILLISECOND).await;
    world.other.saga::<Boss>("1").cancel("no").await.unwrap();
    assert_eq!(code(in_time(world.post.saga::<Boss>("1").result()).await), "CANCELLED");
    assert_eq!(world.lines(), ["work", "undo"]);
}

#[tokio::test(start_paused = true)]
async fn the_end_of_a_child_does_not_overtake_a_committed_signal() {
    let World { post, other, .. } = &World::start(Fault::None).await;
    post.saga("1").start(&Race(10)).await.unwrap();
    sleep(9 * MILLISECOND).await;
    other.commit(other.saga::<Race>("1").signal_on_commit(&Stop).await.unwrap()).await.unwrap();
    assert_eq!(code(in_time(post.saga::<Race>("1").result()).await), "STOPPED");
}

/// A shared commit stores the end later, and perhaps after the deadline.
#[tokio::test(start_paused = true)]
async fn a_child_commits_its_own_end_shortly_before_the_deadline() {
    for (time, has_letter) in [(4_000, true), (60_000, false)] {
        let World { post, store, .. } = &World::start(Fault::None).await;
        in_time(post.saga("1").run(&Hurry(time))).await.unwrap();
        assert_eq!(store.count("claim") > 0, has_letter, "{time}");
    }
}

#[tokio::test(start_paused = true)]
async fn several_children_are_left_to_all_instances() {
    let World { post, store, .. } = &World::start(Fault::None).await;
    post.saga("1").start(&Pair(1_000)).await.unwrap();
    sleep(500 * MILLISECOND).await;
    assert_eq!(store.count("claim_in"), 1);
}
