//! Schedules and limited tasks in processes that have a wrong clock, or are rolled back.

mod incidents;
mod processes;
mod service;
mod silence;

use std::time::Duration;

use crate::common::Protocol;

/// The test that child processes run, with any broker.
const TEST: &str = "jobs::tag_campaign::tag_slow::no_job_stops_in_silence";

/// Far longer than the leases of killed processes.
const MAX_WAIT: Duration = Duration::from_secs(180);

mod tag_campaign {
    mod tag_slow {
        use crate::jobs::{Protocol, incidents};

        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn no_job_stops_in_silence() {
            if let Some(deployment) = incidents::of_this_process() {
                return deployment.serve().await;
            }
            let protocols = [Protocol::Amqp091, Protocol::Amqp10, Protocol::Postgres];
            futures_util::future::join_all(protocols.map(incidents::run_all)).await;
        }
    }
}
