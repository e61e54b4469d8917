//! Today's code opens the databases that the releases have written. See `docs/store_format.md`.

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
mod sagas;
mod sqlite;
mod upgrade;
