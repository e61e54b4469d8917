//! The SQLite transport, the imports and exports of NATS, and the new options of connections.

use std::time::Duration;

use postrider::{
    Error, Transport,
    core::{Env, Topology},
    nats::{self, Export, Import},
    transport_postgres,
    transport_sqlite::{self, Sqlite},
};

use super::yields;

fn sqlite(url: &str, env: Env) {
    let options = transport_sqlite::Options::default()
        .with_env(env)
        .with_operation_timeout(Duration::ZERO)
        .with_frozen_timeout(Duration::ZERO);
    let _: (&Env, Duration, Duration) =
        (&options.env, options.operation_timeout, options.frozen_timeout);
    let _: &[&str] = transport_sqlite::MIGRATIONS;
    yields::<Result<Sqlite, Error>>(Sqlite::connect(url));
    yields::<Result<Sqlite, Error>>(Sqlite::connect_with(url, options));
    yields::<Result<usize, Error>>(Sqlite::missing_migrations(url));
}

fn subjects(url: &str, name: String) -> Result<String, Error> {
    let _: [&str; 2] = [nats::SUBJECT, nats::DEDUPLICATION_ID];
    let topology: Topology = Import::events("orders.>")
        .with_history()
        .topology()
        .and(Import::tasks(&name, "resize").with_target("work").topology())
        .and(Export::events(name).with_prefix("shop").with_exchange("events").topology());
    nats::definitions(&topology, url)
}

fn waiting(time: Duration) -> (nats::Options, transport_postgres::Options) {
    let nats = nats::Options::default();
    let postgres = transport_postgres::Options::default();
    (
        nats.with_wait_for_broker(time).with_refusal_timeout(time),
        postgres.with_wait_for_broker(time).with_refusal_timeout(time),
    )
}

fn flush(transport: &dyn Transport) {
    transport.flush_pending(Duration::ZERO).into_iter().for_each(yields::<Result<(), Error>>);
}
