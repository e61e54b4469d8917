//! Programs with the client `Postrider`, the derives, and NATS as the broker.
//!
//! This source is compiled with today's Postrider and with the releases since 0.1.3, so it uses only the API of 0.1.3. The
//! tests call `write` in one version and `resume` in the other. See `docs/store_format.md`.

#![allow(deprecated, reason = "a released program keeps its names")]

mod api;
pub mod nats;
pub mod store;
