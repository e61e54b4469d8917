//! Shows the failures of the background work on a store.

use std::sync::Arc;

use tokio::time::sleep;

use super::{INTERVAL, Reading, Sample, Sampler};
use crate::{
    service::snapshot::{Problem, ProblemKind, Severity},
    store::{Board, Store, Trouble},
};

impl Sampler {
    /// Nothing works during an outage of the whole store, and the `probe` reports that once.
    pub(in crate::service) fn duties(
        &mut self,
        store: &Arc<dyn Store>,
        probe: Sample<bool>,
    ) -> Sample<()> {
        let (env, board) = (self.transport.env().clone(), Board::of(store));
        self.add(|output| async move {
            let mut available_since = env.now();
            loop {
                if probe.problems().iter().any(|it| it.severity == Severity::Down) {
                    available_since = env.now() + INTERVAL;
                }
                let problem = |Trouble { subject, message }| {
                    Problem::new(Severity::Degraded, ProblemKind::Store, message).about(&subject)
                };
                let problems = board.troubles(available_since).into_iter().map(problem);
                output.send_replace(Reading::new((), problems));
                sleep(INTERVAL).await;
            }
        })
    }
}
