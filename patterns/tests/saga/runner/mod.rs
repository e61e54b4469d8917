//! Sagas on an in-memory broker and store, on virtual time.

mod commands;
mod cqrs;
mod crashes;
mod deadlines;
mod equality;
mod instances;
mod limits;
mod numbers;
mod operations;
mod orders;
mod patches;
mod requests;
mod services;
mod tenants;
mod transactions;
mod waiting;

use std::{sync::Arc, time::Duration};

use postrider_core::{Env, Transport};
use postrider_patterns::{
    HandlerError, Store,
    saga::{RunningSagas, Saga, SagaClient, SagaInfo, SagaStatus, Sagas},
    store::InMemoryStore,
};
use postrider_transport_inmemory::{Broker, InMemory};
use tokio::time::{sleep, timeout};

use self::services::Services;

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);
const LEASE: Duration = Duration::from_secs(10);

/// A broker and a store, which several instances can share.
struct World {
    env: Env,
    broker: Broker,
    store: Arc<InMemoryStore>,
    services: Services,
}

impl World {
    async fn new() -> Self {
        let env = Env::simulated(1);
        let broker = Broker::new(env.clone());
        let services = Services::start(&connect(&broker), &env).await;
        Self { store: Arc::new(InMemoryStore::new(env.clone())), env, broker, services }
    }

    fn store(&self) -> Arc<dyn Store> {
        self.store.clone()
    }

    fn sagas(&self) -> Sagas {
        self.sagas_with(&self.store())
    }

    /// Without holds, which the tests of repairs cover.
    fn sagas_with(&self, store: &Arc<dyn Store>) -> Sagas {
        let sagas = Sagas::new(&connect(&self.broker), store).hold_failures(Duration::ZERO);
        sagas.on("take_order", take_order)
    }

    async fn start(&self) -> RunningSagas {
        self.sagas().start().await.unwrap()
    }

    /// For tests that last days, in which the relay would take most of the time.
    fn sagas_without_events(&self) -> Sagas {
        self.sagas().publish_events(false)
    }

    async fn status(&self, saga_id: &str) -> SagaStatus {
        SagaClient::new(&self.store()).status(saga_id).await.unwrap().unwrap().status
    }

    /// Increases each time an unfinished saga is claimed or written.
    async fn version(&self, saga_id: &str) -> u64 {
        self.store.item("saga", saga_id).await.unwrap().unwrap().version
    }
}

fn connect(broker: &Broker) -> Arc<dyn Transport> {
    Arc::new(InMemory::connect_to(broker).unwrap())
}

async fn take_order(saga: Saga, order: u64) -> Result<String, HandlerError> {
    saga.call_named::<String>("shop", "create", &order).undo_named("cancel", &order).await?;
    tokio::try_join!(
        saga.call_named::<String>("shop", "reserve", &order).undo_named("release", &order),
        saga.call_named::<String>("bank", "charge", &order).undo_named("refund", &order),
    )?;
    let saga = saga.pivot();
    Ok(saga.call_named("shop", "ship", &order).await)
}

/// Waits until the saga has a status, at most a day.
async fn wait_for(sagas: &RunningSagas, saga_id: &str, status: SagaStatus) -> SagaInfo {
    let waiting = async {
        loop {
            let info = sagas.status(saga_id).await.unwrap().unwrap();
            if info.status == status {
                return info;
            }
            sleep(SECOND / 10).await;
        }
    };
    timeout(DAY, waiting).await.unwrap_or_else(|_| panic!("the saga never was {status:?}"))
}
