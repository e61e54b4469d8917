//! What only this store does, on the server in `POSTRIDER_POSTGRES_URL` or on one that the test starts.

mod connections;
mod crash;
mod failover;
mod locks;
mod logs;
mod own_pooler;
mod own_server;
mod positions;
mod recipes;
#[cfg(feature = "tls")]
mod rotation;
#[path = "../support/mod.rs"]
mod support;
mod tasks;
mod unwanted_events;
mod wake_ups;
