//! Tests of the console, through HTTP.

mod access;
mod confirmations;
mod dead_letters;
mod entities;
mod forms;
mod jobs;
#[cfg(feature = "axum08")]
mod mounted;
mod overview;
mod proxies;
mod released_routes;
mod repairs;
mod stored;
mod support;
mod tenants;
