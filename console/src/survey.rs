//! Surveys the services in one task while pages are open, so that their number does not matter to the services.

use std::{sync::Arc, time::Duration};

use postrider_core::{Env, Result};
use postrider_patterns::operations::{FleetProblem, Overview};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, timeout},
};

use crate::{format, history::History, page::Failure};

const INTERVAL: Duration = Duration::from_secs(2);

/// How long surveys continue after the last request, so that the charts survive a look at another page.
const LINGER: Duration = Duration::from_secs(60);

const SURVEY_TIMEOUT: Duration = Duration::from_secs(20);

/// What is known of the services. It is empty before the first survey, and after the surveys have stopped.
#[derive(Clone, Default)]
pub(crate) struct Survey {
    /// The last one that succeeded.
    pub(crate) overview: Option<Arc<Overview>>,
    pub(crate) history: Arc<History>,
    /// Why the last one failed.
    pub(crate) error: Option<String>,
    /// What the store has shown since then.
    in_store: Arc<[FleetProblem]>,
    started: Option<Instant>,
}

#[derive(Default)]
pub(crate) struct Surveys {
    latest: watch::Sender<Survey>,
    demand: watch::Sender<()>,
    hurry: Notify,
}

impl Surveys {
    /// Returns the latest survey. If there is none, waits up to `patience` for the first.
    pub(crate) async fn get(&self, patience: Duration) -> Survey {
        self.wait(patience, |survey| survey.started.is_some()).await
    }

    /// Waits for a survey that begins after this call, so that the next page shows the effect of a change.
    pub(crate) async fn renew(&self, env: &Env) {
        let now = env.now();
        self.hurry.notify_one();
        self.wait(2 * INTERVAL, |survey| survey.started >= Some(now)).await;
    }

    async fn wait(&self, patience: Duration, is_good: impl FnMut(&Survey) -> bool) -> Survey {
        self.demand.send_replace(());
        let _ = timeout(patience, self.latest.subscribe().wait_for(is_good)).await;
        self.latest.borrow().clone()
    }

    /// Returns the task, which never ends. `survey_store` follows each survey that fails.
    pub(crate) fn run<F, G>(
        self: Arc<Self>,
        env: Env,
        mut survey: impl FnMut() -> F,
        mut survey_store: impl FnMut() -> G,
    ) -> impl Future<Output = ()>
    where
        F: Future<Output = Result<Overview, String>>,
        G: Future<Output = Vec<FleetProblem>>,
    {
        let mut demand = self.demand.subscribe();
        async move {
            while demand.changed().await.is_ok() {
                let mut end = env.deadline(LINGER);
                while env.now() < end {
                    let started = env.now();
                    let late = |_| Err("The broker did not answer in time.".to_owned());
                    let result = timeout(SURVEY_TIMEOUT, survey()).await.unwrap_or_else(late);
                    let in_store = if result.is_err() { survey_store().await } else { Vec::new() };
                    self.latest.send_modify(|latest| latest.update(started, result, in_store));
                    let _ = timeout(INTERVAL, self.hurry.notified()).await;
                    if demand.borrow_and_update().has_changed() {
                        end = env.deadline(LINGER);
                    }
                }
                // A later visitor must not take an old state for the present one.
                self.latest.send_replace(Survey::default());
            }
        }
    }
}

impl Survey {
    pub(crate) fn require(&self) -> Result<&Overview, Failure> {
        let why = self.error.as_deref().unwrap_or("The services have not answered yet.");
        self.overview.as_deref().ok_or_else(|| Failure::unavailable(why))
    }

    /// Returns a note for a page that shows an earlier survey, because the last one has failed.
    pub(crate) fn outdated(&self) -> Option<String> {
        let (overview, error) = self.overview.as_ref().zip(self.error.as_ref())?;
        Some(format!("This is the state of {}: {error}", format::time(overview.taken_at)))
    }

    /// Returns only present problems. Those of an earlier survey may have ended.
    pub(crate) fn problems(&self) -> &[FleetProblem] {
        match &self.overview {
            Some(overview) if self.error.is_none() => &overview.problems,
            _ => &self.in_store,
        }
    }

    fn update(
        &mut self,
        started: Instant,
        result: Result<Overview, String>,
        in_store: Vec<FleetProblem>,
    ) {
        (self.started, self.in_store) = (Some(started), in_store.into());
        self.error = result.as_ref().err().cloned();
        if let Ok(overview) = result {
            Arc::make_mut(&mut self.history).add(&overview);
            self.overview = Some(Arc::new(overview));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        future::ready,
        sync::atomic::{AtomicU32, Ordering::Relaxed},
    };

    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn surveys_only_while_pages_are_open_however_many() {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let surveys = Arc::new(Surveys::default());
        let survey = || {
            COUNT.fetch_add(1, Relaxed);
            ready(Ok(Overview::default()))
        };
        tokio::spawn(Arc::clone(&surveys).run(Env::system(), survey, || ready(Vec::new())));
        sleep(10 * LINGER).await;
        assert_eq!(COUNT.load(Relaxed), 0);

        for _ in 0..1_990 {
            assert!(surveys.get(INTERVAL).await.overview.is_some());
            sleep(Duration::from_millis(100)).await;
        }
        assert_eq!(COUNT.load(Relaxed), 100);

        sleep(10 * LINGER).await;
        assert!(COUNT.load(Relaxed) <= 131);
        assert!(surveys.latest.borrow().overview.is_none());
        assert!(surveys.get(INTERVAL).await.overview.is_some());
    }
}
