//! Today's code and the released code use each other's databases. See `docs/store_format.md`.

mod database;
mod fields;
mod migrations;
#[cfg(feature = "live-broker")]
mod postgres;
#[cfg(feature = "live-broker")]
mod rollback;
mod sqlite;
mod upgrade;
