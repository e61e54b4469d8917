//! Ends the stored tasks of a queue whose messages are gone, for example after a purge.
//!
//! No broker reports that. A message is gone if it is overdue, and neither in the store, nor in the queue, nor with a worker.
//! If that conclusion is ever wrong, the task still runs when its message arrives.

use std::{convert::Infallible, sync::Arc, time::Duration};

use futures_util::{StreamExt, TryStreamExt, stream};
use postrider_core::{Capability, ErrorKind, QueueInfo, Result, Transport};
use tokio::{sync::Notify, time::sleep};

use super::{
    record::queue_owner,
    records::Records,
    roll_call::{self, Answers},
    suspects::Suspects,
};
use crate::{
    background::Failures,
    consumer::{MAX_PASS_DELAY, Obstacle, Obstacles},
    store::{Changes, ItemQuery, Tenant, kinds::TASK, needs_polling},
};

const INTERVAL: Duration = Duration::from_secs(15);

/// The queue must be empty twice, this far apart. A task without a handler is never longer in a delay queue.
const SECOND_LOOK: Duration = MAX_PASS_DELAY.saturating_add(Duration::from_secs(5));

/// A busy queue is empty only now and then, so the second look is repeated each second.
const LOOKS: u32 = 10;

/// Lets a task that a worker has just taken reach the store.
const RECORDING_TIME: Duration = Duration::from_secs(5);

/// The pause is at least this multiple of the time that reading the store has taken.
const PAUSE_FACTOR: u32 = 20;

const CONCURRENT_COMMITS: usize = 64;

pub(super) struct Search<'a> {
    pub(super) transport: &'a Arc<dyn Transport>,
    pub(super) records: &'a Records,
    pub(super) queue: &'a str,
    pub(super) obstacles: &'a Obstacles,
    /// Notified when a notice has changed a record.
    pub(super) noticed: &'a Notify,
}

enum Round {
    /// The queue has no unfinished tasks.
    Idle,
    /// With the time in which no task can become overdue.
    Waiting(Duration),
    /// It has looked twice, which takes longer than a pause.
    Searched,
    /// As `Searched`. This many tasks are overdue, but not all consumers have answered.
    Undecided(usize),
}

impl Search<'_> {
    pub(super) async fn run(&self) -> Infallible {
        let (store, env) = (&self.records.store, self.transport.env());
        let (mut changes, failures) = (store.subscribe(), Failures::default());
        let (mut cursor, mut undecided, mut quiet_since) = (String::new(), None, env.now());
        sleep(INTERVAL).await;
        loop {
            changes.mark_unchanged();
            let round = failures.check("lost tasks not searched", self.round(&mut cursor).await);
            if !matches!(round, Some(Round::Undecided(_))) {
                undecided = None;
            }
            let rest = match round {
                Some(Round::Undecided(tasks)) => {
                    undecided = Some(self.report(tasks, undecided.is_none()));
                    continue;
                }
                Some(Round::Searched) => continue,
                Some(Round::Idle) if !needs_polling(&**store) => Duration::MAX,
                // A test on virtual time can leave a task in its queue for years.
                Some(Round::Waiting(time)) if !needs_polling(&**store) => {
                    time.max((env.now() - quiet_since) / 10)
                }
                _ => Duration::ZERO,
            };
            tokio::select! {
                biased;
                Ok(()) = changes.changed() => quiet_since = env.now(),
                () = self.noticed.notified() => quiet_since = env.now(),
                () = sleep(rest.saturating_sub(INTERVAL)) => {}
            }
            sleep(INTERVAL).await;
        }
    }

    fn report(&self, tasks: usize, is_new: bool) -> impl Drop + Send + use<> {
        let queue = self.queue;
        let reason = format!(
            "the messages of {tasks} stored tasks may be lost, but a consumer of the queue does not say whether it has \
             them; give all workers the store and this release, or cancel the tasks"
        );
        if is_new {
            tracing::warn!(queue, tasks, "stored tasks may be lost; a consumer does not answer");
        }
        self.obstacles.add(Obstacle { queue: queue.to_owned(), reason })
    }

    async fn round(&self, cursor: &mut String) -> Result<Round> {
        let Self { transport, records, queue, .. } = *self;
        let (tenant, env) = (Tenant::of(transport), transport.env());
        let owner = queue_owner(&tenant, queue);
        if !transport.capabilities().has(Capability::QueueCounts)
            || records.store.items(&ItemQuery::new(TASK, 1).owned_by(owner)).await?.is_empty()
        {
            return Ok(Round::Idle);
        }
        if self.empty_queue().await?.is_none() {
            return Ok(Round::Waiting(Duration::ZERO));
        }
        let start = env.now();
        let mut suspects = Suspects::find(records, owner, cursor).await?;
        let next = suspects.next.filter(|_| suspects.is_empty());
        suspects.clear_stored(records, &tenant).await?;
        // Many delayed or parked tasks make the search slow. It then runs less often.
        let rest = (env.now() - start) * PAUSE_FACTOR;
        if suspects.is_empty() {
            sleep(rest.saturating_sub(INTERVAL)).await;
            let time = next.and_then(|next| (next - records.now()).to_std().ok());
            return Ok(Round::Waiting(time.unwrap_or_default()));
        }
        sleep(SECOND_LOOK).await;
        self.decide(suspects, &tenant).await
    }

    async fn decide(&self, mut suspects: Suspects, tenant: &Tenant) -> Result<Round> {
        let Self { transport, records, queue, .. } = *self;
        let again = Ok(Round::Searched);
        suspects.clear_stored(records, tenant).await?;
        let mut empty = None;
        for _ in 0..LOOKS {
            empty = self.empty_queue().await?;
            if empty.is_some() {
                break;
            }
            sleep(Duration::from_secs(1)).await;
        }
        let Some(QueueInfo { unsettled, consumers, .. }) = empty else { return again };
        let is_idle = unsettled.unwrap_or(consumers.into()) == 0;
        // A worker that holds nothing may have passed a task on through a delay.
        let answers = match consumers {
            0 if is_idle => Answers::Free,
            _ => match roll_call::ask(transport, records, queue, consumers).await? {
                Answers::Missing if is_idle => Answers::Free,
                answers => answers,
            },
        };
        sleep(RECORDING_TIME).await;
        suspects.clear_stored(records, tenant).await?;
        // A worker that has ended meanwhile has returned its prefetch.
        if answers == Answers::Busy || self.has_lost_consumers(consumers).await? {
            return again;
        }
        let checked = stream::iter(suspects.versions)
            .map(|(id, version)| self.end(id, version, answers == Answers::Free))
            .buffer_unordered(CONCURRENT_COMMITS);
        let tasks =
            checked.try_fold(0, async |sum, is_lost| Ok(sum + usize::from(is_lost))).await?;
        match (tasks, answers) {
            (0, _) => {}
            (_, Answers::Missing) => return Ok(Round::Undecided(tasks)),
            _ => {
                tracing::error!(
                    queue,
                    tasks,
                    "stored tasks ended, because their messages are gone"
                );
            }
        }
        again
    }

    /// Returns the counts of the queue if no message is ready. A deleted queue has none.
    async fn empty_queue(&self) -> Result<Option<QueueInfo>> {
        match self.transport.queue_info(self.queue).await {
            // A submitter needs no permission to read the queue. Its workers search instead.
            Err(error) if error.kind() == ErrorKind::Unauthorized => Ok(None),
            info => Ok(Some(info?.unwrap_or(QueueInfo::new(0, 0))).filter(|it| it.ready == 0)),
        }
    }

    async fn has_lost_consumers(&self, before: u32) -> Result<bool> {
        Ok(self.transport.queue_info(self.queue).await?.map_or(0, |it| it.consumers) < before)
    }

    /// Returns whether the record is unchanged, and ends the task then if its loss `is_certain`.
    async fn end(&self, id: String, version: u64, is_certain: bool) -> Result<bool> {
        let unchanged = self.records.read(&id).await?.filter(|it| it.version == version);
        let Some(ended) = unchanged.and_then(|it| it.record.lose(self.records.now())) else {
            return Ok(false);
        };
        if !is_certain {
            return Ok(true);
        }
        match self.records.store.commit(Changes::new().item(ended.put(&id, Some(version))?)).await {
            Err(error) if error.kind() == ErrorKind::Conflict => Ok(false),
            committed => committed.map(|()| true),
        }
    }
}
