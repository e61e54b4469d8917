//! Names, messages and queues of 0.1.0. `docs/upgrading.md` lists the replacements.

#![allow(deprecated, reason = "old names refer to each other")]

#[cfg(feature = "admin")]
pub(crate) mod admin;
pub(crate) mod dead_letters;
pub(crate) mod key_stores;
#[cfg(feature = "metrics")]
mod measure;
mod methods;
mod observed_publisher;
pub(crate) mod paths;
mod setters;
mod trace;
mod trace_context;

pub(crate) use self::{setters::Overrides, trace_context::TraceSlot};
