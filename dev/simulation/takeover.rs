//! An instance that claims a saga again, while it still has an outdated copy in memory.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use postrider::{Error, ErrorKind, Store, Transport, core::Env, prelude::*, store::InMemoryStore};
use postrider_testkit::hooks::{Call, HookedStore, Hooks};
use postrider_transport_inmemory::{Broker, InMemory};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);

#[derive(Serialize, Deserialize, Saga)]
#[saga("parent")]
struct Parent;

async fn parent(saga: Saga, _: Parent) -> Result<(), HandlerError> {
    let work = async |State(time): State<Duration>, (): ()| {
        sleep(time).await;
        Ok::<_, HandlerError>(())
    };
    saga.step("work", work, ()).await?;
    saga.child(&Child).await
}

#[derive(Serialize, Deserialize, Saga)]
#[saga("child")]
struct Child;

async fn child(saga: Saga, _: Child) -> Result<(), HandlerError> {
    saga.sleep(60 * SECOND).await;
    Ok(())
}

/// Always hides which sagas the instance owns, so that it does not notice a loss.
#[derive(Debug, Default)]
struct Outage(AtomicBool);

impl Hooks for Outage {
    async fn before(&self, call: Call<'_>) -> postrider::Result<()> {
        match self.0.load(Relaxed) || (call.method == "items" && call.kind == "saga") {
            true => Err(Error::new(ErrorKind::Unavailable, "query", "no connection")),
            false => Ok(()),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_outdated_copy_does_not_drop_the_result_of_a_later_step() {
    let env = Env::simulated(1);
    let broker = Broker::new(env.clone());
    let client = |store: Arc<dyn Store>| {
        let transport: Arc<dyn Transport> = Arc::new(InMemory::connect_to(&broker).unwrap());
        Postrider::new(&transport).with_store(&store)
    };
    let start = async |post: &Postrider, time_of_work: Duration| {
        let service = post.service("flows").state(time_of_work);
        service.saga_fn(parent).saga_fn(child).start().await.unwrap()
    };
    let plain: Arc<dyn Store> = Arc::new(InMemoryStore::new(env));
    let store = HookedStore::new(&plain, Outage::default());
    let (first, second) = (client(store.clone()), client(plain));

    let _slow = start(&first, 120 * SECOND).await;
    first.saga("1").start(&Parent).await.unwrap();
    sleep(SECOND).await;
    store.0.store(true, Relaxed);
    let quick = start(&second, Duration::ZERO).await;
    sleep(30 * SECOND).await;
    quick.stop().await;
    store.0.store(false, Relaxed);
    timeout(600 * SECOND, second.saga::<Parent>("1").result()).await.expect("it ends").unwrap();
}
