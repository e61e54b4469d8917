//! Format 5 of the stores: held sagas, changed tasks, sealed values, and projections that need a repair.
//!
//! A release has written each fixture with `write`, and today's code calls `resume` on it. See `dev/releases/README.md`.

mod entities;
mod records;
mod sagas;
mod sealed;
mod stalled;
pub mod support;
mod tasks;

use std::sync::Arc;

use postrider::{Store, core::Env};

use self::support::{connect, crash_after};

/// Fills an empty store.
///
/// # Panics
///
/// If an operation fails.
pub async fn write(url: &str) {
    crash_after(url, sagas::hold).await;
    crash_after(url, sagas::interrupt).await;
    crash_after(url, tasks::start).await;
    crash_after(url, entities::write).await;
    // No instance runs any more, so these stay in the store.
    let store = postrider::store(url).await.unwrap();
    let post = connect(&store, Env::system());
    sagas::command(&post).await;
    tasks::change(&store).await;
    sealed::write(&post).await;
    records::write(&store).await;
}

/// Checks everything that [`write()`] has stored, and finishes the waiting work. All leases must have ended.
///
/// # Panics
///
/// If data is missing or has another meaning.
pub async fn resume(store: &Arc<dyn Store>, env: &Env) {
    let post = connect(store, env.clone());
    records::resume(store).await;
    sealed::resume(&post).await;
    entities::resume(store).await;
    sagas::resume(&post).await;
    tasks::resume(&post).await;
}
