//! Tools to test services and transports built with Postrider.
//!
//! # Test a service
//!
//! `Harness` (feature `patterns`) runs services in memory, and records their messages. `Simulation` (feature
//! `patterns`) runs them under kills, outages and deploys. `saga::explore` (feature
//! `patterns`) runs a saga with every possible failure. `world` (feature `rabbitmq`) runs the same tests in memory and
//! on RabbitMQ. [`wait`] waits for counters and background work. Other modules cause failures:
//!
//! * `mock` (feature `mock`): a transport and a publisher that return any error or publish verdict.
//! * [`proxy`]: a TCP proxy that cuts, stalls or slows connections to a real broker.
//! * `raw` (feature `conformance`): publishers of malformed AMQP messages.
//! * `rabbitmq::Management` (feature `rabbitmq`): creates users and closes connections on RabbitMQ.
//!
//! # Test a transport
//!
//! The suite `behaviour` (feature `conformance`) checks the contract of `postrider-core`, as the chapter "Write a transport" of the
//! manual shows. Implement `harness::BrokerHarness` to connect the suite to a broker, and add a test target with
//! `harness = false`:
//!
//! ```no_run
//! use std::{process::ExitCode, sync::Arc};
//!
//! use postrider_testkit::{behaviour, harness::BrokerHarness};
//!
//! # fn my_harness() -> Arc<dyn BrokerHarness> { unreachable!() }
//! fn main() -> ExitCode {
//!     behaviour::main(&[my_harness()])
//! }
//! ```
//!
//! `cargo test --test behaviour -- priority` runs the tests with `priority` in their name.
//!
//! `store` (features `conformance` and `patterns`) contains the tests for databases.
//!
//! For RabbitMQ, `rabbitmq::main` runs the suite with a ready-made harness, and `differential::run`
//! compares the transport with the in-memory one (feature `rabbitmq`). `postgres::harness` is the harness for
//! PostgreSQL (feature `postgres`), and `nats::harness` for NATS (feature `nats`).
//! `world::Suite` and `differential::run_on` take any harness. `corpus` reads malformed messages
//! for tests of decoders.

#![cfg_attr(docsrs, feature(doc_cfg))]

#[cfg(any(feature = "conformance", feature = "patterns"))]
use postrider_core::sync::lock;

#[cfg(feature = "conformance")]
pub mod behaviour;
#[cfg(feature = "conformance")]
mod context;
#[cfg(feature = "conformance")]
pub mod corpus;
#[cfg(feature = "rabbitmq")]
pub mod differential;
#[cfg(feature = "patterns")]
pub mod durability;
#[cfg(feature = "patterns")]
pub mod event_sourcing;
#[cfg(feature = "conformance")]
pub mod harness;
#[cfg(feature = "patterns")]
#[doc(hidden)]
pub mod hooks;
#[cfg(feature = "mock")]
pub mod mock;
#[cfg(feature = "nats")]
pub mod nats;
#[cfg(feature = "postgres")]
pub mod postgres;
pub mod proxy;
#[cfg(feature = "rabbitmq")]
pub mod rabbitmq;
#[cfg(feature = "conformance")]
pub mod raw;
pub mod restricted;
#[cfg(feature = "conformance")]
mod runner;
#[cfg(feature = "patterns")]
pub mod saga;
#[cfg(feature = "patterns")]
mod samples;
#[cfg(feature = "patterns")]
mod services;
#[cfg(feature = "patterns")]
pub mod simulation;
#[cfg(feature = "sqlx09-sqlite")]
mod sqlite;
#[cfg(all(feature = "conformance", feature = "patterns"))]
pub mod store;
#[cfg(feature = "conformance")]
mod trial;
pub mod wait;
#[cfg(feature = "rabbitmq")]
pub mod world;

#[cfg(feature = "conformance")]
use context::{TestConsumer, TestContext};
#[cfg(feature = "patterns")]
pub use postrider_transport_inmemory::Strictness;
#[cfg(feature = "patterns")]
pub use samples::Samples;
#[cfg(feature = "patterns")]
pub use services::Harness;
#[cfg(feature = "patterns")]
pub use simulation::Simulation;

/// Re-exports of the dependencies that appear in this API, so that your code can use the same versions.
pub mod reexports {
    #[cfg(feature = "mock")]
    pub use mockall;
    #[cfg(feature = "tls")]
    pub use postrider_amqp;
    pub use postrider_core;
    pub use postrider_core::reexports::*;
    #[cfg(feature = "patterns")]
    pub use postrider_patterns;
    #[cfg(feature = "patterns")]
    pub use postrider_transport_inmemory;
    #[cfg(feature = "patterns")]
    pub use serde_json;
    #[cfg(feature = "sqlx09-sqlite")]
    pub use sqlx;
}
