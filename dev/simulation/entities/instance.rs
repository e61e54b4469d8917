//! An instance with its planned restarts.

use std::{future::pending, ops::Range, time::Duration};

use postrider::RunningService;
use postrider_testkit::simulation::{Process, Site};
use tokio::time::sleep;

use crate::plan::SECOND;

#[derive(Debug)]
pub(super) struct Instance {
    /// Whether it handles commands and queries.
    pub(super) serves: bool,
    pub(super) projects: bool,
    /// In the order of their starts.
    pub(super) restarts: Vec<Restart>,
}

#[derive(Debug, Clone)]
pub(super) struct Restart {
    pub(super) downtime: Range<Duration>,
    /// Whether the service is dropped, and not stopped. Only a kill of the testkit also leaves its leases behind.
    pub(super) is_crash: bool,
    /// `None` keeps the release.
    pub(super) to_new_release: Option<bool>,
}

impl Instance {
    fn is_new_release(&self, now: Duration) -> bool {
        let begun = self.restarts.iter().filter(|restart| restart.downtime.start <= now);
        begun.rev().find_map(|restart| restart.to_new_release).unwrap_or(false)
    }

    /// Runs it except in its downtimes, until the testkit stops its process. `start` receives whether to start the new release. It
    /// returns the service, and a value that is dropped when that has ended.
    pub(super) async fn run<G, F: Future<Output = postrider::Result<(RunningService, G)>>>(
        &self,
        site: &Site,
        process: &Process,
        start: impl Fn(bool) -> F,
    ) {
        let wait_until = |time: Duration| sleep(time.saturating_sub(site.elapsed()));
        loop {
            let now = site.elapsed();
            let next = self
                .restarts
                .iter()
                .find(|restart| restart.downtime.start > now || restart.downtime.contains(&now));
            if let Some(restart) = next.filter(|restart| restart.downtime.start <= now) {
                wait_until(restart.downtime.end).await;
                continue;
            }
            let is_new_release = process.is_new_release() || self.is_new_release(now);
            let Ok((running, _guard)) = start(is_new_release).await else {
                sleep(SECOND).await;
                continue;
            };
            let goes_down = async {
                let Some(restart) = next else { return pending().await };
                wait_until(restart.downtime.start).await;
                restart.is_crash
            };
            tokio::select! {
                biased;
                () = process.stopped() => return drop(running.stop().await),
                is_crash = goes_down => if !is_crash {
                    running.stop().await;
                },
            }
        }
    }
}
