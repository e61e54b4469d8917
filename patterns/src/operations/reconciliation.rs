//! Finds where the store and the broker disagree about stored tasks, after one of them has gone back to a backup.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use postrider_core::{Error, ErrorKind, Result, Transport};
use serde::Serialize;

use super::{ChangedSubjects, selection::PAGE};
use crate::{
    dead_letters::{DeadLetterFilter, DeadLetters, DeadMessage, RedriveOptions},
    error::codes,
    saga::{SagaClient, SagaFilter, SagaQuery, SagaStatus},
    store::{ItemQuery, Restore, Restored, Store, Tenant, Tenants, kinds::TASK_QUEUE},
    work_queue::{ChangeOutcome, StoredStatus, TaskInfo, TaskQuery, Tasks, step_task},
};

/// How the store and the broker disagree.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum DisagreementKind {
    /// The message of a task is gone.
    LostTask,
    /// A saga waits for a task whose message is gone.
    SagaWithLostTask,
    /// Tasks of a queue have not changed since the restore, so their messages may be gone.
    UnconfirmedTasks,
    /// Messages of a queue have become dead letters, because the store has no records of them.
    UnrecordedTasks,
}

/// One finding of a [`Reconciliation`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Disagreement {
    /// The kind.
    pub kind: DisagreementKind,
    /// The ID of the task or the saga, or the name of the queue.
    pub subject: String,
    /// The number of tasks.
    pub tasks: u64,
    /// Whether [`Reconciliation::repair`] can repair it without repeating an effect.
    pub is_repairable: bool,
    /// What an operator should do otherwise, or what the repair does.
    pub advice: &'static str,
}

/// Compares the stored tasks of one tenant with its broker.
///
/// No broker lists its messages. So this relies on what running workers have found: they end a task whose message is
/// [gone](codes::MESSAGE_LOST), and dead-letter a message [without a record](codes::TASK_NOT_STORED).
///
/// Nothing shows what else a restored store has forgotten, such as the cancellation of a saga or of a delayed task.
#[derive(Debug)]
pub struct Reconciliation {
    transport: Arc<dyn Transport>,
    store: Arc<dyn Store>,
    tasks: Tasks,
    changed: Option<ChangedSubjects>,
}

/// One pass, with what it has found.
struct Pass<'a> {
    of: &'a Reconciliation,
    restore: Option<Restore>,
    repairs: bool,
    found: Vec<Disagreement>,
}

impl Reconciliation {
    /// Creates a client.
    #[must_use]
    pub fn new(transport: &Arc<dyn Transport>, store: &Arc<dyn Store>) -> Self {
        Self {
            transport: Arc::clone(transport),
            store: Arc::clone(store),
            tasks: Tasks::new(store).on(transport),
            changed: None,
        }
    }

    /// Makes a repair add the tasks and sagas that it changes to `changed`.
    #[doc(hidden)]
    #[must_use]
    pub fn with_changed(mut self, changed: &ChangedSubjects) -> Self {
        self.changed = Some(changed.clone());
        self
    }

    /// Returns the disagreements. It reads all failed and unfinished tasks, and the dead letters of their queues.
    ///
    /// Only a [declared](Restore::declare) restore makes any of them repairable. Cancellation safe.
    ///
    /// # Errors
    ///
    /// The errors of the store and of the broker.
    pub async fn check(&self) -> Result<Vec<Disagreement>> {
        Pass { of: self, restore: self.restore().await?, repairs: false, found: Vec::new() }
            .run()
            .await
    }

    /// As [`check`](Self::check), but it has repaired those that are [repairable](Disagreement::is_repairable).
    ///
    /// It also [releases the outbox](Tenants::release_outbox), so start all subscribers first.
    /// The tasks of a queue that does not exist yet are published once a worker or submitter has declared it. Not cancellation
    /// safe, but it can be repeated.
    ///
    /// # Errors
    ///
    /// As [`check`](Self::check), and [`ErrorKind::Invalid`] if no restore was declared in the last six days.
    pub async fn repair(&self) -> Result<Vec<Disagreement>> {
        let why = "a repair depends on which side has gone back; declare the restore first";
        let restore =
            self.restore().await?.ok_or_else(|| Error::new(ErrorKind::Invalid, "repair", why))?;
        Tenants::new(&self.store).release_outbox(&Tenant::of(&self.transport)).await?;
        Pass { of: self, restore: Some(restore), repairs: true, found: Vec::new() }.run().await
    }

    /// Stops listing the [lost tasks](DisagreementKind::LostTask) that have been found so far. They keep their status. Not
    /// cancellation safe, but it can be repeated.
    ///
    /// # Errors
    ///
    /// The errors of the store.
    pub async fn dismiss_lost_tasks(store: &dyn Store) -> Result<()> {
        Restore::dismiss(store).await
    }

    async fn restore(&self) -> Result<Option<Restore>> {
        Ok(Restore::latest(&*self.store)
            .await?
            .filter(|it| it.holds_until() > self.store.timestamp()))
    }

    async fn list(&self, query: TaskQuery) -> Result<Vec<TaskInfo>> {
        let (mut query, mut tasks) = (query.with_max(PAGE), Vec::new());
        loop {
            let page = self.tasks.list(&query).await?;
            tasks.extend(page.tasks.into_iter().map(TaskInfo::without_payload));
            let Some(next) = page.next else { return Ok(tasks) };
            query.after = Some(next);
        }
    }

    fn note(&self, subject: &str, outcome: &'static str) {
        if let Some(changed) = &self.changed {
            changed.add(subject, outcome);
        }
    }

    /// Returns false if the task no longer waits.
    async fn republish(&self, task: &TaskInfo) -> Result<bool> {
        let is_changed = self.tasks.republish(&task.id).await? == ChangeOutcome::Changed;
        if is_changed {
            self.note(task.id.as_str(), "published again");
        }
        Ok(is_changed)
    }
}

impl Pass<'_> {
    async fn run(mut self) -> Result<Vec<Disagreement>> {
        let query = TaskQuery::default().with_status(StoredStatus::Failed);
        let lost = self.of.list(query.with_error_code(codes::MESSAGE_LOST)).await?;
        let mut lost = lost.into_iter().map(|it| (it.id.to_string(), it)).collect();
        self.sagas(&mut lost).await?;
        self.unconfirmed_tasks().await?;
        let dismissed_at = Restore::dismissed_at(&*self.of.store).await?;
        for task in lost.values().filter(|it| Some(it.updated_at) > dismissed_at) {
            self.lost_task(task).await?;
        }
        self.unrecorded_tasks().await?;
        Ok(self.found)
    }

    fn add(
        &mut self,
        kind: DisagreementKind,
        subject: &str,
        tasks: u64,
        advice: Result<&'static str, &'static str>,
    ) {
        let is_repairable = advice.is_ok();
        let (Ok(advice) | Err(advice)) = advice;
        self.found.push(Disagreement {
            kind,
            subject: subject.to_owned(),
            tasks,
            is_repairable,
            advice,
        });
    }

    fn new_broker(&self) -> Option<Restore> {
        self.restore.filter(|it| it.restored == Restored::Broker)
    }

    /// Whether the restore of the broker has lost the message. One that was gone before, or was submitted afterwards, may have
    /// been purged on purpose.
    fn is_lost_by_broker(&self, task: &TaskInfo) -> bool {
        self.new_broker()
            .is_some_and(|it| (task.submitted_at..=task.updated_at).contains(&it.lost_at()))
    }

    /// Returns the advice for a lost task that a wrong time of the broker's loss may keep from being repaired.
    fn about_time(&self, task: &TaskInfo) -> Option<&'static str> {
        let lost_at = self.new_broker().filter(|it| task.submitted_at <= it.declared_at)?.lost_at();
        if task.updated_at < lost_at {
            return Some(
                "it was gone before the declared loss, and may have run or been purged; if the broker was lost earlier, declare that time",
            );
        }
        (lost_at < task.submitted_at).then_some(
            "it was submitted after the declared loss, and may have run or been purged; if the broker was lost later, declare that time",
        )
    }

    /// Takes the tasks of sagas out of `lost`.
    async fn sagas(&mut self, lost: &mut BTreeMap<String, TaskInfo>) -> Result<()> {
        let client = SagaClient::new(&self.of.store);
        let mut query = SagaQuery::new(SagaFilter::Status(SagaStatus::Stuck), PAGE);
        let new_broker = self.new_broker();
        while new_broker.is_some() || lost.keys().any(|id| step_task::is_step(id)) {
            let page = client.page(&query).await?;
            for saga in page.sagas {
                let tasks: Vec<_> =
                    saga.failed_tasks().filter_map(|(_, id, _)| lost.remove(&id)).collect();
                if tasks.is_empty() {
                    let is_earlier = |at| new_broker.is_some_and(|it| at <= it.lost_at());
                    let failed =
                        saga.failed_tasks().filter(|(.., at)| is_earlier(*at)).count() as u64;
                    let advice = "the dead letter of its failed task may be gone; correct the cause, and rerun the saga's task";
                    if failed > 0 {
                        self.add(DisagreementKind::SagaWithLostTask, &saga.id, failed, Err(advice));
                    }
                    continue;
                }
                let advice = match tasks.iter().all(|it| self.is_lost_by_broker(it)) {
                    true => Ok("the saga submits the task again"),
                    false => Err(tasks.iter().find_map(|it| self.about_time(it)).unwrap_or(
                        "the task may have run; if so, answer its step, and otherwise rerun the saga's task",
                    )),
                };
                if self.repairs && advice.is_ok() {
                    client.rerun(&saga.id).await?;
                    self.of.note(&saga.id, "its task is submitted again");
                }
                self.add(DisagreementKind::SagaWithLostTask, &saga.id, tasks.len() as u64, advice);
            }
            let Some(next) = page.next else { break };
            query.after = next;
        }
        Ok(())
    }

    async fn lost_task(&mut self, task: &TaskInfo) -> Result<()> {
        // Only a declaration holds a saga in any case. Before it, the saga may have gone on without the task, or been undone.
        let is_abandoned = step_task::is_step(task.id.as_str())
            && self.restore.is_some_and(|it| task.updated_at < it.declared_at);
        let advice = match (self.is_lost_by_broker(task), task.has_copy) {
            (true, _) if is_abandoned => Err(
                "it has not been completed, and no held saga waits for it; if its saga was undone, restart that",
            ),
            (true, true) => Ok("it is published again"),
            (true, false) => Err(
                "it has not been completed, and the store lacks its payload; submit it again, under a new ID",
            ),
            (false, true) => Err("it may have run; if not, run it now"),
            (false, false) => Err("it may have run; if not, submit it again, under a new ID"),
        };
        let advice = self.about_time(task).map_or(advice, Err);
        if self.repairs && advice.is_ok() {
            let _perhaps_running = self.of.republish(task).await?;
        }
        self.add(DisagreementKind::LostTask, task.id.as_str(), 1, advice);
        Ok(())
    }

    async fn unconfirmed_tasks(&mut self) -> Result<()> {
        let Some(restore) = self.restore else { return Ok(()) };
        let (is_broker, now) = (restore.restored == Restored::Broker, self.of.store.timestamp());
        let mut counts = BTreeMap::<(String, bool), u64>::new();
        for status in [StoredStatus::Queued, StoredStatus::Retrying, StoredStatus::Running] {
            // Not the time of the loss, which may be too early. A task that is published again needlessly still runs once.
            let query = TaskQuery::default().with_status(status).with_before(restore.declared_at);
            for task in self.of.list(query).await? {
                // A broker that has not gone back still has the messages that are not due.
                if !is_broker && task.next_run_at.is_some_and(|it| it > now) {
                    continue;
                }
                let is_repairable = is_broker && task.has_copy;
                if self.repairs && is_repairable && !self.of.republish(&task).await? {
                    continue;
                }
                *counts.entry((task.queue, is_repairable)).or_default() += 1;
            }
        }
        for ((queue, is_repairable), tasks) in counts {
            let advice = match is_repairable {
                true => Ok("they are published again, for the same times"),
                false => Err(
                    "let the workers run until two minutes after the tasks are due and the queue is empty; then check again",
                ),
            };
            self.add(DisagreementKind::UnconfirmedTasks, &queue, tasks, advice);
        }
        Ok(())
    }

    async fn unrecorded_tasks(&mut self) -> Result<()> {
        let (transport, tenant) = (&self.of.transport, Tenant::of(&self.of.transport));
        let query = ItemQuery::new(TASK_QUEUE, usize::MAX).with_prefix(tenant.item_key(""));
        let marks = self.of.store.items(&query).await?;
        let queues: BTreeSet<_> =
            marks.iter().map(|it| Tenant::split_item_key(&it.key).1).collect();
        let since = self.restore.filter(|it| it.restored == Restored::Store).map(|it| it.lost_at());
        // The saga of a step may be missing too, and could then never undo it.
        let is_new = move |dead: &DeadMessage| {
            !step_task::is_step(dead.message().message_id.as_deref().unwrap_or_default())
                && since
                    .zip(dead.dead_lettered_at())
                    .is_some_and(|(since, at)| at.timestamp() >= since.timestamp())
        };
        for queue in queues {
            let mut letters = DeadLetters::of(transport, queue);
            if let Some(changed) = &self.of.changed {
                letters = changed.watch(letters);
            }
            let filter = |wanted| {
                DeadLetterFilter::all()
                    .code(codes::TASK_NOT_STORED)
                    .matching(move |it| is_new(it) == wanted)
            };
            let others = count(&letters, &filter(false)).await?;
            let new = match self.repairs {
                true => redrive(&letters, &filter(true)).await?,
                false => count(&letters, &filter(true)).await?,
            };
            let advice = "they may have run, or belong to sagas that the store lacks; redrive or discard them";
            for (tasks, advice) in [
                (new, Ok("they were submitted after the backup, and are redriven")),
                (others, Err(advice)),
            ] {
                if tasks > 0 {
                    self.add(DisagreementKind::UnrecordedTasks, queue, tasks, advice);
                }
            }
        }
        Ok(())
    }
}

async fn redrive(letters: &DeadLetters, filter: &DeadLetterFilter) -> Result<u64> {
    match letters.redrive(filter, RedriveOptions::default()).await {
        // An empty broker has no dead-letter queue until an instance declares it.
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(0),
        Err(error) => Err(error),
        Ok(report) => report.failure.map_or(Ok(report.done), Err),
    }
}

async fn count(letters: &DeadLetters, filter: &DeadLetterFilter) -> Result<u64> {
    let mut matches = 0;
    let coverage = match letters.search(|it| matches += u64::from(filter.matches(it))).await {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(0),
        coverage => coverage?,
    };
    if !coverage.is_complete() {
        return Err(Error::new(ErrorKind::Unavailable, "check", coverage.to_string()));
    }
    Ok(matches)
}
