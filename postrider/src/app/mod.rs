//! One client for all patterns, and services with plain functions as handlers.
//!
//! This module only connects the clients and builders of the patterns. They do the work, and have the options.

mod arguments;
#[cfg(feature = "axum08")]
mod axum08;
mod client;
mod effects;
mod entities;
mod handler;
mod local_steps;
mod messages;
mod returns;
mod schedules;
#[cfg(feature = "sealed")]
mod sealed;
mod service;
mod task_id;
mod tasks;
#[cfg(any(
    feature = "sqlx09-postgres",
    feature = "sqlx09-sqlite",
    feature = "diesel-async010-postgres"
))]
mod transaction;

#[cfg(any(feature = "sqlx09-postgres", feature = "sqlx09-sqlite"))]
pub use self::service::{SqlDatabase, SqlProjection};
#[cfg(all(
    feature = "sealed",
    any(
        feature = "sqlx09-postgres",
        feature = "sqlx09-sqlite",
        feature = "diesel-async010-postgres"
    )
))]
pub use self::transaction::SubjectInTransaction;
#[cfg(any(
    feature = "sqlx09-postgres",
    feature = "sqlx09-sqlite",
    feature = "diesel-async010-postgres"
))]
pub use self::transaction::{InTransaction, OpenTransaction};

#[doc(hidden)]
pub use self::service::EntityHandler;

pub use self::{
    arguments::State,
    client::Postrider,
    effects::{Effects, OnCommit},
    handler::Handler,
    local_steps::{LocalStep, LocalUndo, StepKey},
    service::{EntityCommand, ServiceBuilder},
    task_id::TaskId,
    tasks::HasResult,
};
