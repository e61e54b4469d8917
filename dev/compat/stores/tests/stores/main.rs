//! Today's code and the released code use each other's databases. See `docs/store_format.md`.

mod database;
mod fields;
mod migrations;
mod postgres;
mod rollback;
mod sqlite;
mod upgrade;
