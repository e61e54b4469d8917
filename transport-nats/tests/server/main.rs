//! What is particular to NATS. Each test starts a server from `POSTRIDER_NATS_SERVER`.

mod access;
mod cluster;
mod connections;
mod limits;
mod operators;
mod plain_clients;
mod prefetch;
mod processes;
mod support;
