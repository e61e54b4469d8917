//! The patterns on each broker.
//!
//! `service` and `telemetry` are separate executables, because they install global recorders.

mod consumer;
mod cqrs;
mod decoders;
mod events;
mod outbox;
mod routing;
mod rpc;
mod streams;
mod support;
mod tasks;
mod versions;

use std::process::ExitCode;

fn main() -> ExitCode {
    let patterns = [
        consumer::MODULES,
        cqrs::MODULES,
        decoders::MODULES,
        events::MODULES,
        outbox::MODULES,
        routing::MODULES,
        rpc::MODULES,
        streams::MODULES,
        tasks::MODULES,
        versions::MODULES,
    ];
    support::run(&patterns.concat())
}
