//! Programs with the client `Postrider`, the derives, and NATS as the broker.
//!
//! A release has written each fixture with `write`, and today's code calls `resume` on it. See `dev/releases/README.md`.

pub mod nats;
pub mod store;
