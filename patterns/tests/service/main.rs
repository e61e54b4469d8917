//! Services, with their discovery and configuration.

#[path = "../support/mod.rs"]
mod support;

#[cfg(feature = "admin")]
mod admin;
mod announcement;
mod clean_stops;
mod config;
mod confirmed_stops;
mod deploys;
mod discovery;
mod draining;
mod durable;
mod faults;
#[cfg(feature = "admin")]
mod metrics;
mod operations;
mod outage;
mod plan;
#[cfg(unix)]
mod signals;
mod snapshot;
mod stalls;
mod start;
mod start_order;
mod stop;
mod stored_work;
mod stores;

use std::{process::ExitCode, sync::Arc, time::Duration};

use postrider_core::Transport;
use postrider_patterns::{
    RpcServer, Service, Subscription, Worker,
    discovery::{Announcement, Version},
    routing::{InputQueues, Route},
};
use support::{Created, World, eventually_async};

/// The time within which health and snapshots show a problem.
const VISIBLE: Duration = Duration::from_secs(15);

fn service(transport: &Arc<dyn Transport>) -> Service {
    Service::new("mail", transport)
}

fn worker() -> Worker {
    Worker::new("job")
}

fn server() -> RpcServer {
    let server = RpcServer::new("mail");
    server.method_named("ping", |(): (), _| async { Ok("pong") })
}

fn welcome() -> Subscription {
    Subscription::durable("mail", "welcome").unordered().on(|_: Created, _| async { Ok(()) })
}

fn announcement() -> Announcement {
    Announcement::new("mail", Version::new(1, 2, 0))
}

fn input(world: &World, queue: &str) -> InputQueues {
    InputQueues::queue(world.name(queue))
}

fn elsewhere(world: &World) -> Route {
    Route::queue(world.name("elsewhere"))
}

/// Waits until the ready messages and consumers of a queue are as expected.
async fn wait_for_queue(
    transport: &Arc<dyn Transport>,
    queue: &str,
    is_expected: impl Fn(u64, u32) -> bool,
) {
    let counts = async || {
        let info = transport.queue_info(queue).await.unwrap();
        info.map_or((0, 0), |info| (info.ready, info.consumers))
    };
    eventually_async(counts, |(ready, consumers)| is_expected(*ready, *consumers)).await;
}

fn main() -> ExitCode {
    support::run(&[
        plan::TESTS,
        start::TESTS,
        start_order::TESTS,
        stop::TESTS,
        clean_stops::TESTS,
        confirmed_stops::TESTS,
        draining::TESTS,
        stalls::TESTS,
        durable::TESTS,
        snapshot::TESTS,
        stores::TESTS,
        faults::TESTS,
        stored_work::TESTS,
        announcement::TESTS,
        deploys::TESTS,
        outage::TESTS,
        operations::surveys::TESTS,
        operations::pauses::TESTS,
        operations::stores::TESTS,
        operations::entities::TESTS,
        #[cfg(feature = "admin")]
        admin::TESTS,
        #[cfg(feature = "admin")]
        metrics::TESTS,
        #[cfg(unix)]
        signals::TESTS,
        discovery::instances::TESTS,
        discovery::picks::TESTS,
        discovery::protocol::TESTS,
        discovery::connection_loss::TESTS,
        config::values::TESTS,
        config::publishers::TESTS,
        config::reports::TESTS,
        config::protocol::TESTS,
        config::connection_loss::TESTS,
        config::dead_node::TESTS,
    ])
}
