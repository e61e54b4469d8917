//! The rule that each accepted task and each due tick runs, ends with a status, or is named as a problem within two minutes.

use std::{sync::Arc, time::Duration};

use postrider::{
    Schedules, Store, Tasks, Transport,
    operations::Fleet,
    reexports::chrono::{DateTime, Utc},
    store::Tenant,
    work_queue::TaskQuery,
};
use tokio::time::sleep;

use crate::jobs::service::BEAT;

const MAX_SILENCE: Duration = Duration::from_secs(120);

/// What must have become of the work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Expected {
    Ended,
    EndedOrNamed,
}

/// Looks at the work as an operator does.
pub(crate) struct Observer {
    transport: Arc<dyn Transport>,
    fleet: Fleet,
    tasks: Tasks,
    schedules: Schedules,
}

impl Observer {
    pub(crate) fn new(transport: &Arc<dyn Transport>, store: &Arc<dyn Store>) -> Self {
        Self {
            transport: Arc::clone(transport),
            fleet: Fleet::new(transport).store(Arc::clone(store)),
            tasks: Tasks::new(store),
            schedules: Schedules::new(store, Tenant::of(transport)),
        }
    }

    /// Checks the rule for all work that exists now.
    pub(crate) async fn check(&self, incident: &str, expected: Expected) {
        let (env, broker) = (self.transport.env(), self.transport.url());
        let (began, time) = (env.now(), env.timestamp());
        loop {
            let mut open = self.open_work(time).await;
            let problems = self.fleet.survey().await.expect("a survey").problems;
            if expected == Expected::EndedOrNamed {
                open.retain(|(subject, _)| {
                    problems.iter().all(|it| it.subject.as_ref() != Some(subject))
                });
            }
            let Some((_, example)) = open.first() else {
                return println!(
                    "{incident}: {expected:?} after {:.0?} on {broker}",
                    began.elapsed()
                );
            };
            assert!(
                began.elapsed() < MAX_SILENCE,
                "{incident} on {broker}: {} open, such as {example}; {problems:#?}",
                open.len()
            );
            sleep(Duration::from_secs(2)).await;
        }
    }

    /// Returns the unfinished work from before `time`, each with the subject that a problem about it has.
    async fn open_work(&self, time: DateTime<Utc>) -> Vec<(String, String)> {
        let tasks = self.tasks.list(&TaskQuery::default().with_max(1_000)).await.expect("tasks");
        assert_eq!(tasks.next, None, "one page has all tasks");
        let schedule = self.schedules.get(BEAT).await.expect("a store").expect("the schedule");
        // A wrong clock has written all later times.
        let since = time..self.transport.env().timestamp();
        let open = tasks
            .tasks
            .iter()
            .filter(|it| !it.status.is_finished() && !since.contains(&it.submitted_at));
        let mut open: Vec<_> = open.map(|task| (task.queue.clone(), format!("{task:?}"))).collect();
        if !schedule.last_run.as_ref().is_some_and(|run| since.contains(&run.time)) {
            open.push((BEAT.to_owned(), format!("{schedule:?}")));
        }
        open
    }
}
