//! Compares the clock of the instance with that of its database server.

use std::sync::Arc;

use chrono::TimeDelta;
use tokio::time::sleep;

use super::{INTERVAL, Reading, Sample, Sampler};
use crate::{
    service::snapshot::{Problem, ProblemKind, Severity},
    store::Store,
};

/// Far more than synchronised clocks differ, and than a slow answer of the server adds.
const MAX_DIFFERENCE: TimeDelta = TimeDelta::seconds(10);

impl Sampler {
    pub(in crate::service) fn clock(&mut self, store: &Arc<dyn Store>) -> Sample<()> {
        let (env, store) = (self.transport.env().clone(), Arc::clone(store));
        self.add(|output| async move {
            while let Some(server) = store.clock() {
                let difference = env.timestamp() - server;
                let problem = (difference.abs() > MAX_DIFFERENCE).then(|| {
                    let seconds = (difference.abs().num_milliseconds() + 500) / 1_000;
                    let side = if difference > TimeDelta::zero() { "ahead of" } else { "behind" };
                    let message = format!(
                        "the clock of host '{}' is {seconds} seconds {side} that of the database, so deadlines and times \
                         in messages are wrong; synchronise both",
                        env.host()
                    );
                    Problem::new(Severity::Degraded, ProblemKind::Store, message).about("clock")
                });
                output.send_replace(Reading::new((), problem));
                sleep(INTERVAL).await;
            }
        })
    }
}
