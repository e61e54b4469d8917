//! Format 4 of the stores.

use std::sync::Arc;

use postrider::{
    Changes, Defaults, Postrider, Store, Transport,
    core::Env,
    inmemory::InMemory,
    store::{ItemChange, ItemQuery},
};

use crate::{committed, sagas};

fn connect(store: &Arc<dyn Store>, env: Env) -> Postrider {
    let broker: Arc<dyn Transport> = Arc::new(InMemory::connect_with("memory://", env).unwrap());
    Postrider::new(&Defaults::new().tenant("billing").on(&broker)).with_store(store)
}

/// Fills an empty store.
///
/// # Panics
///
/// If an operation fails.
pub async fn write(url: &str) {
    let post = connect(&postrider::store(url).await.unwrap(), Env::system());
    sagas::write(&post).await;
    // Last, because the relay of the sagas would merge the tasks.
    committed::write(&post).await;
}

/// Checks everything that [`write()`] has stored, and finishes the waiting work. All leases must have ended.
///
/// # Panics
///
/// If data is missing or has another meaning.
pub async fn resume(store: &Arc<dyn Store>, env: &Env) {
    let post = connect(store, env.clone());
    keep_finished_tasks(&post).await;
    committed::create_queue(&post).await;
    sagas::resume(&post).await;
    committed::resume(&post).await;
}

/// Their retention has ended, and a saga has yet to read a result.
async fn keep_finished_tasks(post: &Postrider) {
    const KIND: &str = "postrider.task";
    let store = post.store().unwrap();
    for item in store.items(&ItemQuery::new(KIND, 100)).await.unwrap() {
        if item.due.is_some() {
            let kept = ItemChange::put(KIND, item.key, item.data);
            store.commit(Changes::new().item(kept)).await.unwrap();
        }
    }
}
