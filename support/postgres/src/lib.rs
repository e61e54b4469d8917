//! The common layer of Postrider's PostgreSQL store and transport: URLs, TLS, the choice of a host, and migrations.
//!
//! Applications use `postrider-store-postgres` or `postrider-transport-postgres`. This crate follows their needs, so its
//! API can change with any release.

#![cfg_attr(docsrs, feature(doc_cfg))]

mod completeness;
mod connection;
mod error;
mod hosts;
mod migrations;
mod parameters;
mod pooler;
mod schema;
#[cfg_attr(not(feature = "tls"), path = "no_tls.rs")]
mod tls;
mod transactions;
mod url;
mod value;

pub use self::{
    connection::{Connection, PING_INTERVAL, STORE_FORMAT, ServerId},
    error::Failure,
    hosts::Hosts,
    migrations::Migrations,
    schema::Schema,
    transactions::{VacuumWatch, lockers},
    url::Url,
    value::Value,
};
