//! What only this transport does, on the server in `POSTRIDER_POSTGRES_URL`. Each test has a database of its own.

mod backlogs;
mod connections;
mod copies;
mod differential;
mod dumps;
mod idle;
mod lengths;
mod limits;
mod locks;
mod messages;
#[path = "../../../store-postgres/tests/server/own_server.rs"]
mod own_server;
mod processes;
mod recovery;
mod sharing;
mod sql;
mod support;
mod tables;
mod tag_pgbouncer;
mod urls;
mod vacuum;
