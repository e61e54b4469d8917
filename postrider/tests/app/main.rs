//! The client, its handlers and the derives.

#![cfg(feature = "inmemory")]

mod client;
mod commits;
mod declared;
mod derives;
mod entities;
mod hooks;
#[cfg(feature = "axum08")]
mod http;
mod mistakes;
mod prefetch;
mod repeats;
mod sagas;
#[cfg(feature = "sqlite")]
mod tenants;

async fn connect() -> postrider::Postrider {
    postrider::Postrider::connect_with_store("memory://", "memory:").await.unwrap()
}
