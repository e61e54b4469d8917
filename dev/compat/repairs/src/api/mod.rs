//! What `scripts/check-api` cannot compare, for the additions of 0.1.5 and for entities: the options of the derives, the types of
//! parameters and results, and the forms of functions. If this module no longer compiles, a change has broken released programs.
//! Only add to it.

#![allow(dead_code, reason = "it is only compiled")]

mod client;
mod cqrs;
mod entities;
mod operations;
mod sagas;
mod sealed;

type Time = chrono::DateTime<chrono::Utc>;

/// Users spawn these futures.
fn yields<T>(_: impl Future<Output = T> + Send) {}
