//! Tests with brokers, besides the behaviour suite.

mod capabilities;
mod differential;
mod hostile_traffic;
#[path = "../login/mod.rs"]
mod login;
mod rabbitmq;
mod streams;
mod tag_foreign;
#[cfg(feature = "tls")]
mod tls;
