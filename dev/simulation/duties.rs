//! The background work of a service with all patterns, on a store that it polls as a database.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use postrider::{
    Error, ErrorKind, RunningService, Store, Transport,
    core::Env,
    prelude::*,
    store::{InMemoryStore, ItemChange, ItemQuery, Lane, Tenant, claimed_kinds},
};
use postrider_testkit::hooks::{Call, HookedStore, Hooks};
use postrider_transport_inmemory::{Broker, InMemory};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
struct Database {
    /// The kind whose work fails.
    broken: Mutex<Option<&'static str>>,
    calls: Mutex<BTreeMap<String, u32>>,
}

impl Hooks for Database {
    async fn before(&self, call: Call<'_>) -> postrider::Result<()> {
        let name = format!("{} {}", call.method, call.kind);
        *self.calls.lock().unwrap().entry(name).or_default() += 1;
        // Committed tasks are read, and not claimed. The checks of lines are claimed only if a read finds one.
        let is_work =
            call.is_write || matches!(call.kind, "postrider.task_merge" | "postrider.line_check");
        if is_work && self.seems_due(call.kind) {
            return Err(Error::new(ErrorKind::Unavailable, "claim", "the index is damaged"));
        }
        Ok(())
    }

    fn seems_due(&self, kind: &str) -> bool {
        let is_it = |it: &str| kind == it || (it.ends_with('/') && kind.starts_with(it));
        self.broken.lock().unwrap().is_some_and(is_it)
    }
}

#[derive(Serialize, Deserialize, Task)]
#[task("chore")]
struct Chore;

#[derive(Serialize, Deserialize, Request)]
#[request("ping", service = "shop", reply = ())]
struct Ping;

#[derive(Serialize, Deserialize, Saga)]
#[saga("family")]
struct Family {
    is_parent: bool,
}

async fn family(saga: Saga, Family { is_parent }: Family) -> Result<(), HandlerError> {
    if is_parent { saga.child(&Family { is_parent: false }).await } else { Ok(()) }
}

#[derive(Serialize, Deserialize, Saga)]
#[saga("nap")]
struct Nap;

async fn nap(saga: Saga, _: Nap) -> Result<(), HandlerError> {
    saga.sleep(60 * MINUTE).await;
    Ok(())
}

struct Shop {
    store: Arc<HookedStore<Database>>,
    post: Postrider,
    service: RunningService,
}

impl Shop {
    /// It has used each feature once.
    async fn start() -> Self {
        let env = Env::simulated(1);
        let inner: Arc<dyn Store> = Arc::new(InMemoryStore::new(env.clone()));
        let store = HookedStore::new(&inner, Database::default());
        let transport: Arc<dyn Transport> =
            Arc::new(InMemory::connect_to(&Broker::new(env)).unwrap());
        let post = Postrider::new(&transport).with_store(&(Arc::clone(&store) as _));
        let service = post
            .service("shop")
            .task(async |Chore| Ok::<_, HandlerError>(()))
            .worker("chore", |it| it.limit(Limit::at_once(2)))
            .method(async |Ping| Ok::<_, HandlerError>(()))
            .saga_fn(family)
            .saga_fn(nap)
            .schedule(Schedule::every("daily", 24 * 60 * MINUTE).submit(|_| Chore))
            .run_time_schedules();
        let shop = Self { service: service.start().await.unwrap(), store, post };
        shop.work("first").await;
        sleep(2 * MINUTE).await;
        shop
    }

    async fn work(&self, id: &str) {
        let debounced = SubmitOptions::default().debounce("key", SECOND, MINUTE);
        let task = self.post.submit_with(&Chore, debounced).await.unwrap();
        let saga = self.post.saga(id);
        let both = async {
            saga.run(&Family { is_parent: true }).await.unwrap();
            self.post.tasks().await.unwrap().result::<()>(&task).await.unwrap();
        };
        timeout(MINUTE, both).await.expect("the work ends");
    }

    fn problems(&self) -> String {
        let problems = self.service.monitor().health().problems;
        problems.iter().map(|it| format!("{}\n", it.message)).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn each_kind_of_work_that_keeps_failing_is_a_problem() {
    let shop = Shop::start().await;
    for kind in claimed_kinds() {
        assert_eq!(shop.problems(), "", "before {kind}");
        for broken in [Some(kind), None] {
            *shop.store.broken.lock().unwrap() = broken;
            for _ in 0..4 {
                // New idempotency keys start the deletion of old ones.
                let options =
                    CallOptions::default().with_idempotency_key(Env::system().new_id().to_string());
                shop.post.call_with(&Ping, options).await.unwrap();
                sleep(35 * SECOND).await;
            }
            let problems = shop.problems();
            assert_eq!(
                problems.contains("the index is damaged"),
                broken.is_some(),
                "{kind}: {problems}"
            );
        }
    }
    shop.work("last").await;
}

#[tokio::test(start_paused = true)]
async fn an_unreadable_item_is_named_and_holds_up_no_other() {
    let shop = Shop::start().await;
    let lane = Lane::new(Tenant::of(shop.post.transport()), "chore");
    for kind in ["saga_mail", "task_dispatch", "resumed_task", "limit_gate"] {
        let kind = format!("postrider.{kind}");
        let item = ItemChange::put(&*kind, "torn", "\u{1}").in_lane(lane.clone());
        shop.store.commit(Changes::new().item(item.due_at(shop.store.timestamp()))).await.unwrap();
        shop.work(&kind).await;
        for _ in 0..5 {
            sleep(25 * SECOND).await;
            let problems = shop.problems();
            assert!(problems.contains(&format!("'torn' of the kind '{kind}'")), "{problems}");
        }
        assert!(shop.store.item(&kind, "torn").await.unwrap().is_some());
        shop.store.commit(Changes::new().item(ItemChange::delete(kind, "torn"))).await.unwrap();
        sleep(MINUTE).await;
        assert_eq!(shop.problems(), "");
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_service_makes_few_calls() {
    let shop = Shop::start().await;
    shop.post.saga("sleeper").start(&Nap).await.unwrap();
    let later = SubmitOptions::default().stored().with_delay(60 * MINUTE);
    shop.post.submit_with(&Chore, later).await.unwrap();
    sleep(MINUTE).await;
    shop.store.calls.lock().unwrap().clear();
    sleep(10 * MINUTE).await;
    let mut calls = shop.store.calls.lock().unwrap().clone();
    // Only a broker in memory needs these leases.
    calls.remove("renew postrider.member");
    assert!(calls.values().sum::<u32>() <= 10 * 400, "{calls:#?}");
    assert!(!calls.keys().any(|it| it.starts_with("claim")), "{calls:#?}");
    let parts = shop.service.monitor().health().parts;
    assert_eq!(parts.iter().filter(|it| it.queue == "outbox").count(), 1);
}

#[tokio::test(start_paused = true)]
async fn keys_go_with_their_tasks() {
    let shop = Shop::start().await;
    let keys = async || {
        let query = ItemQuery::new("postrider.task_key", 100);
        shop.store.items(&query).await.unwrap().len()
    };
    let (before, brief) = (keys().await, || SubmitOptions::default().stored_for(SECOND));
    let waiting = brief().unique_until_started("waits").with_delay(30 * MINUTE);
    shop.post.submit_with(&Chore, brief().debounce("a", SECOND, MINUTE)).await.unwrap();
    shop.post.submit_with(&Chore, brief().unique("b")).await.unwrap();
    sleep(10 * SECOND).await;
    let first = shop.post.submit_with(&Chore, waiting.clone()).await.unwrap();
    assert!(keys().await >= before + 4);
    sleep(10 * MINUTE).await;
    assert_eq!(keys().await, before + 1);
    assert_eq!(shop.post.submit_with(&Chore, waiting).await.unwrap(), first);
    sleep(30 * MINUTE).await;
    assert_eq!(keys().await, before);
}
