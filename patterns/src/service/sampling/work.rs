//! Reads how far the projections, sagas and schedules of a service are.

use std::{sync::Arc, time::Duration};

use postrider_core::Env;
use tokio::time::{Instant, sleep};

use super::{INTERVAL, Output, Reading, Sample, Sampler, pause, read};
use crate::{
    consumer::{Gauge, PauseSwitch, brief},
    event_sourcing::{Projection, ProjectionFailure, ProjectionStatus},
    saga::{SagaInfo, SagaStatus, SagaTrouble, SagaWatch},
    schedule::{Trouble, Troubles},
    service::{
        problems::counted,
        snapshot::{Problem, ProblemKind, Severity},
    },
    store::Store,
};

/// Fewer failures of one event are usually conflicts, which the next attempt resolves.
const MIN_ATTEMPTS: u64 = 3;

/// A projection whose handler hangs does not fail.
const MAX_STANDSTILL: Duration = Duration::from_secs(60);

/// The number of sagas that are problems of their own.
const MAX_SAGAS: usize = 10;

/// The work of a part that waits in a store.
pub(in crate::service) enum Work {
    Projection(ProjectionWork),
    Sagas(SagaWatch),
    Schedules([Troubles; 2]),
}

pub(in crate::service) struct ProjectionWork {
    pub(in crate::service) name: String,
    pub(in crate::service) store: Arc<dyn Store>,
    pub(in crate::service) pause: PauseSwitch,
}

#[derive(Debug, Clone, Copy)]
pub(in crate::service) enum Progress {
    Projection { lag: u64 },
    Sagas { unfinished: u64, stuck: u64 },
}

impl Sampler {
    pub(in crate::service) fn progress(
        &mut self,
        part: &str,
        work: Work,
        gauge: &Gauge,
    ) -> Sample<Progress> {
        let (env, part, gauge) = (self.transport.env().clone(), part.to_owned(), gauge.clone());
        self.add(|output| async move {
            match work {
                Work::Projection(projection) => {
                    follow_projection(&part, &projection, &gauge, &env, &output).await;
                }
                Work::Sagas(sagas) => follow_sagas(&part, &sagas, &env, &output).await,
                Work::Schedules(troubles) => follow_schedules(&part, troubles, &output).await,
            }
        })
    }
}

fn degraded(kind: ProblemKind, part: &str, message: String) -> Problem {
    Problem::new(Severity::Degraded, kind, message).of_part(part)
}

async fn follow_projection(
    part: &str,
    ProjectionWork { name, store, pause }: &ProjectionWork,
    gauge: &Gauge,
    env: &Env,
    output: &Output<Progress>,
) {
    let problem = |what: String| {
        degraded(ProblemKind::Projection, part, format!("projection '{name}' {what}")).about(name)
    };
    let mut waiting_at: Option<(u64, Instant)> = None;
    loop {
        let unreadable = |error| problem(format!("cannot be read: {error}"));
        match read(Projection::status(store, name), output, unreadable).await {
            // It is about to take its lease.
            Some(None) => {}
            Some(Some(status)) => {
                let missed = status.describe_missed();
                let ProjectionStatus { position, lag, failure, is_rebuilding, .. } = status;
                let now = env.now();
                let earlier = waiting_at.filter(|(earlier, _)| *earlier == position);
                waiting_at = (lag > 0 && !is_rebuilding && pause.is_open())
                    .then(|| earlier.unwrap_or((position, now)));
                let stands_still =
                    waiting_at.is_some_and(|(_, since)| now - since >= MAX_STANDSTILL);
                let names_repair = failure.as_ref().is_some_and(|failure| failure.is_clearing);
                let what = match failure {
                    Some(failure) if failure.attempts >= MIN_ATTEMPTS || stands_still => {
                        let what = describe_failure(&failure);
                        // Another instance may be the active one.
                        gauge.counters.last_failure.set(failure.last_at, &failure.error);
                        Some(what)
                    }
                    _ => stands_still.then(|| {
                        let events = counted(lag, "event waits", "events wait");
                        format!(
                            "has stayed at position {position} for more than a minute; {events}"
                        )
                    }),
                };
                let missed = missed.map(|what| Problem { names_repair: true, ..problem(what) });
                let problems = what
                    .map(|what| Problem { names_repair, ..problem(what) })
                    .into_iter()
                    .chain(missed);
                output.send_replace(Reading::new(Progress::Projection { lag }, problems));
            }
            // An outage of the store is no standstill of the handler.
            None => waiting_at = None,
        }
        sleep(INTERVAL).await;
    }
}

fn describe_failure(failure: &ProjectionFailure) -> String {
    let ProjectionFailure { position, stream, version, error, .. } = failure;
    if failure.is_clearing {
        return format!("fails in its function `clear`: {}", brief(error));
    }
    format!("fails at position {position} (stream '{stream}', version {version}): {}", brief(error))
}

async fn follow_sagas(part: &str, sagas: &SagaWatch, env: &Env, output: &Output<Progress>) {
    let problem = |message| degraded(ProblemKind::Saga, part, message);
    loop {
        let (start, mut next) = (env.now(), INTERVAL);
        let unreadable = |error| problem(format!("the sagas cannot be read: {error}"));
        let both = async { tokio::try_join!(sagas.read(MAX_SAGAS), sagas.full_inboxes()) };
        if let Some(((unfinished, trouble), full)) = read(both, output, unreadable).await {
            let full = full.into_iter().map(|(id, message)| problem(message).about(&id));
            let SagaTrouble { stuck, failing, sagas } = trouble;
            let listed = sagas.iter().map(|saga| Problem {
                names_repair: saga.ignores_retry(),
                ..problem(describe_saga(saga)).about(&saga.id)
            });
            let others = (stuck + failing).saturating_sub(sagas.len() as u64);
            let others = (others > 0).then(|| {
                problem(counted(
                    others,
                    "more saga is stuck or keeps failing",
                    "more sagas are stuck or keep failing",
                ))
            });
            let progress = Progress::Sagas { unfinished, stuck };
            output.send_replace(Reading::new(progress, listed.chain(others).chain(full)));
            next = pause(INTERVAL, unfinished, env.now() - start);
        }
        sleep(next).await;
    }
}

fn describe_saga(saga: &SagaInfo) -> String {
    let state = match &saga.failing {
        _ if saga.status == SagaStatus::Stuck => "is stuck",
        Some(step) if step.is_wait => "needs help",
        _ => "keeps failing",
    };
    let cause = brief(saga.trouble().unwrap_or_default());
    format!("saga '{}' ({}) {state}: {cause}", saga.id, saga.name)
}

async fn follow_schedules(
    part: &str,
    [mut own, mut run_time]: [Troubles; 2],
    output: &Output<Progress>,
) {
    let problem = |(name, trouble): &(String, Trouble)| {
        let (severity, what) = match trouble {
            Trouble::Failing(error) => (Severity::Degraded, format!("fails: {error}")),
            Trouble::Waiting(other) => (
                Severity::Notice,
                format!("runs as '{other}' until the instances with that definition stop"),
            ),
            Trouble::Overlapping(run) => (
                Severity::Notice,
                format!("is held up by its unfinished run {run}; cancel that if it will not end"),
            ),
        };
        let message = format!("schedule '{name}' {what}");
        Problem::new(severity, ProblemKind::Schedule, message).of_part(part).about(name)
    };
    loop {
        let mut problems: Vec<_> = own.borrow_and_update().iter().map(problem).collect();
        problems.extend(run_time.borrow_and_update().iter().map(problem));
        output.send_replace(Reading { value: None, problems });
        let changed = tokio::select! {
            biased;
            changed = own.changed() => changed,
            changed = run_time.changed() => changed,
        };
        if changed.is_err() {
            return;
        }
    }
}
