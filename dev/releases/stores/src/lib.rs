//! A program that leaves every kind of data in a store, and one that continues from there.
//!
//! A release has written each fixture with `write`, and today's code calls `resume` on it. See `dev/releases/README.md`.

mod entities;
mod idempotency;
mod outbox;
mod sagas;
mod support;

use std::sync::Arc;

use postrider::{Store, core::Env};

/// Fills an empty store. Needs a runtime with one thread, and advances its clock.
///
/// # Panics
///
/// If an operation fails.
pub async fn write(url: &str) {
    let store = postrider::store(url).await.unwrap();
    entities::write(&store).await;
    idempotency::write(&store, url).await;
    sagas::write(&store).await;
    // Last, because the relay of the sagas would publish the messages.
    outbox::write(&store).await;
}

/// Checks everything that [`write()`] has stored, and finishes the waiting work. The clock of `env` and of the store must be
/// within a week of that write.
///
/// # Panics
///
/// If data is missing or has another meaning.
pub async fn resume(store: &Arc<dyn Store>, env: &Env) {
    idempotency::resume(store, env).await;
    resume_work(store, env).await;
}

/// As [`resume`], but the retention of the idempotency keys must have ended.
///
/// # Panics
///
/// If data is missing or has another meaning, or if a key still counts.
pub async fn resume_after_retention(store: &Arc<dyn Store>, env: &Env) {
    idempotency::resume_after_retention(store, env).await;
    resume_work(store, env).await;
}

async fn resume_work(store: &Arc<dyn Store>, env: &Env) {
    entities::resume(store).await;
    outbox::resume(store, env).await;
    sagas::resume(store, env).await;
}
