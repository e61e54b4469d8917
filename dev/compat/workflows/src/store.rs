//! Format 4 of the stores.

use postrider::{
    Changes, Defaults, Postrider,
    store::{ItemChange, ItemQuery},
};

use crate::{committed, sagas};

async fn connect(url: &str) -> Postrider {
    let broker = postrider::connect("memory://").await.unwrap();
    let store = postrider::store(url).await.unwrap();
    Postrider::new(&Defaults::new().tenant("billing").on(&broker)).with_store(&store)
}

/// Fills an empty store.
///
/// # Panics
///
/// If an operation fails.
pub async fn write(url: &str) {
    let post = connect(url).await;
    sagas::write(&post).await;
    // Last, because the relay of the sagas would merge the tasks.
    committed::write(&post).await;
}

/// Checks everything that [`write()`] has stored, and finishes the waiting work. All leases must have ended.
///
/// # Panics
///
/// If data is missing or has another meaning.
pub async fn resume(url: &str) {
    let post = connect(url).await;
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
