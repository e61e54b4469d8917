//! The releases that have the fixtures of each program, oldest first.

pub(crate) const WITH_STORES: &[&str] = &["0.1.1", "0.1.2", "0.1.3", "0.1.4", "0.1.5", "0.1.6"];

pub(crate) const WITH_JOBS: &[&str] = &["0.1.2", "0.1.3", "0.1.4", "0.1.5", "0.1.6"];

pub(crate) const WITH_CLIENT: &[&str] = &["0.1.3", "0.1.4", "0.1.5", "0.1.6"];

/// They also have the second format of NATS.
pub(crate) const WITH_WORKFLOWS: &[&str] = &["0.1.4", "0.1.5", "0.1.6"];

pub(crate) const WITH_REPAIRS: &[&str] = &["0.1.5", "0.1.6"];

pub(crate) const WITH_ENTITIES: &[&str] = &["0.1.6"];

pub(crate) const LAST: &str = WITH_STORES[WITH_STORES.len() - 1];
