//! What only this transport does, on the server in `POSTRIDER_POSTGRES_URL`. Each test has a database of its own.

mod backlogs;
mod connections;
mod copies;
mod lengths;
mod limits;
mod messages;
mod processes;
mod recovery;
mod sharing;
mod sql;
mod support;
mod tables;
mod tag_pgbouncer;
