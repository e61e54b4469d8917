//! Tests with brokers, besides the behaviour suite.

mod abandoned_calls;
mod capabilities;
mod credentials;
mod differential;
mod dispositions;
mod hostile;
mod hostile_traffic;
mod hosts;
#[path = "../login/mod.rs"]
mod login;
mod policies;
mod protocols;
mod replies;
mod strict_memory;
mod tag_foreign;
#[cfg(feature = "tls")]
mod tls;
mod tokens;
mod unavailable_queues;
