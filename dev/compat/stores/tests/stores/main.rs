//! Today's code and the released code use each other's databases. See `docs/store_format.md`.

mod broker;
mod clock;
mod database;
mod fields;
mod file;
mod forgotten;
mod migrations;
mod nats;
mod postgres;
mod releases;
mod rollback;
mod sagas;
mod sqlite;
mod upgrade;
