//! What is particular to NATS. Each test starts a server from `POSTRIDER_NATS_SERVER`.

mod access;
mod bridges;
mod cluster;
mod connections;
mod full_storage;
mod idle;
mod jwt;
mod leaves;
mod limits;
mod operators;
mod plain_clients;
mod planned;
mod prefetch;
mod processes;
mod provisioning;
mod slow_links;
mod support;
