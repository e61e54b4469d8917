//! What `scripts/check-api` cannot compare, for the additions of 0.1.4: the options of the derives, the types of parameters and
//! results, and the forms of functions. If this module no longer compiles, a change has broken released programs. Only add to it.

#![allow(dead_code, reason = "it is only compiled")]

mod client;
mod derives;
mod sagas;
mod service;
mod steps;
#[cfg(feature = "sqlx09")]
mod transactions;
mod transports;

type Handled<T = ()> = Result<T, postrider::HandlerError>;

/// Users spawn these futures.
fn yields<T>(_: impl Future<Output = T> + Send) {}
