//! What a program with jobs leaves in its store when it crashes.

mod schedules;
mod tasks;
mod tenants;

use std::sync::Arc;

use postrider::{
    Defaults, Store, Transport,
    core::Env,
    inmemory::InMemory,
    store::{ItemQuery, Tenant},
};
use tokio::{runtime, task::spawn_blocking};

const TENANT: &str = "billing";

/// Fills an empty store.
///
/// # Panics
///
/// If an operation fails.
pub async fn write(url: &str) {
    let store = postrider::store(url).await.unwrap();
    schedules::write_history(&store).await;
    crash_after(url, schedules::start).await;
    crash_after(url, tasks::start).await;
    // No instance runs any more, so these stay in the store.
    schedules::request_run(&store).await;
    tasks::write_to_outbox(&store).await;
    tenants::write(&store).await;
}

/// Checks everything that [`write()`] has stored, and finishes the waiting work. The leases in the store must have ended.
///
/// # Panics
///
/// If data is missing or has another meaning.
pub async fn resume(store: &Arc<dyn Store>, env: &Env) {
    let transport = with_tenant(broker(env.clone()));
    tenants::check_and_reassign(store, &transport).await;
    tasks::resume(store, &transport).await;
    schedules::resume(store, &transport).await;
    tenants::receive(&transport).await;
}

/// Ends the runtime of `program` when that returns, so that nothing of it can clean up.
async fn crash_after(url: &str, program: impl AsyncFnOnce(Arc<dyn Store>) + Send + 'static) {
    let url = url.to_owned();
    let run = move || {
        let runtime = runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async { program(postrider::store(&url).await.unwrap()).await });
    };
    spawn_blocking(run).await.unwrap();
}

/// Connects to a new broker.
fn broker(env: Env) -> Arc<InMemory> {
    Arc::new(InMemory::connect_with("memory://", env).unwrap())
}

fn with_tenant(transport: Arc<InMemory>) -> Arc<dyn Transport> {
    let transport: Arc<dyn Transport> = transport;
    Defaults::new().tenant(TENANT).on(&transport)
}

fn tenant() -> Tenant {
    Tenant::named(TENANT)
}

async fn count(store: &Arc<dyn Store>, kind: &str) -> usize {
    store.items(&ItemQuery::new(kind, 100)).await.unwrap().len()
}
