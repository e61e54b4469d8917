//! A program that leaves every kind of data in a store, and one that continues from there.
//!
//! This source is compiled with today's Postrider and with the released one, so it uses only the released API. The
//! tests call [`write()`] in one version and [`resume`] in the other. See `docs/store_format.md`.

mod entities;
mod idempotency;
mod outbox;
mod sagas;
mod support;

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

/// Runs the saga functions for a moment, and tries to signal each saga.
///
/// # Panics
///
/// If the store cannot be read.
pub async fn attend(url: &str) {
    sagas::attend(&postrider::store(url).await.unwrap()).await;
}

/// Checks everything that [`write()`] has stored, and finishes the waiting work.
///
/// # Panics
///
/// If data is missing or has another meaning.
pub async fn resume(url: &str) {
    let store = postrider::store(url).await.unwrap();
    entities::resume(&store).await;
    idempotency::resume(&store, url).await;
    outbox::resume(&store).await;
    sagas::resume(&store).await;
}
