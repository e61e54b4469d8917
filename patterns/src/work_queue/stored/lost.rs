//! Ends the stored tasks of a queue if their messages are gone, for example after a purge.
//!
//! No broker reports that. A message is gone if it is overdue, and neither in the store, nor in the queue, nor with a worker.
//! If that conclusion is ever wrong, the task still runs when its message arrives.

use std::{convert::Infallible, sync::Arc, time::Duration};

use futures_util::{StreamExt, TryStreamExt, stream};
use postrider_core::{Capability, ErrorKind, Escaped, QueueInfo, Result, Transport};
use tokio::{sync::Notify, time::sleep};

use super::{
    dispatch::Messages,
    indexes::{queue_key, watched},
    line, marks,
    records::{Records, Versioned},
    roll_call::{self, Answers},
    spare,
    suspects::Suspects,
};
use crate::{
    consumer::{MAX_PASS_DELAY, Obstacle, Obstacles, Unhandled},
    store::{
        Alarms, Changes, Expected, ItemChange, ItemQuery, Lane, MANY, Position, Reporter, Tenant,
        Topics, decode_envelope, encode, encode_envelope, is_ahead,
        kinds::{PARKED_TASK, TASK, TASK_DISPATCH, TASK_SEARCH},
        needs_polling,
    },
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

/// After this time, another process may join the search among the parked tasks.
const TURN: Duration = Duration::from_secs(30);

const CONCURRENT_COMMITS: usize = 64;

pub(super) struct Search<'a> {
    pub(super) transport: &'a Arc<dyn Transport>,
    pub(super) records: &'a Records,
    pub(super) queue: &'a str,
    pub(super) obstacles: &'a Obstacles,
    /// Notified when a notice has changed a record.
    pub(super) noticed: &'a Notify,
    /// Those of the duty that publishes tasks from the store.
    pub(super) alarms: &'a Alarms,
}

enum Round {
    /// The queue has no unfinished tasks.
    Idle,
    /// With the time in which no task can become overdue.
    Waiting(Duration),
    /// It has looked twice, which takes longer than a pause.
    Searched,
    /// As `Searched`. This many tasks are overdue, but may be with a consumer or in a delay. With the ID of one.
    Undecided(usize, String),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Fate {
    Alive,
    Unknown,
    Ended,
    Renewed,
}

impl Search<'_> {
    pub(super) async fn run(&self) -> Infallible {
        let (store, env) = (&self.records.store, self.transport.env());
        let mut changes = store.subscribe(Topics::WORK | Topics::items(TASK));
        let reporter = Reporter::new(store, "lost tasks not searched").about(self.queue);
        let (mut cursor, mut undecided, mut quiet_since) = (None, None, env.now());
        sleep(INTERVAL).await;
        loop {
            changes.take();
            let round = reporter.check(self.round(&mut cursor).await);
            if !matches!(round, Some(Round::Undecided(..))) {
                undecided = None;
            }
            let rest = match round {
                Some(Round::Undecided(tasks, example)) => {
                    undecided = Some(self.report(tasks, &example, undecided.is_none()));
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
                _woken = changes.next() => quiet_since = env.now(),
                () = self.noticed.notified() => quiet_since = env.now(),
                () = sleep(rest.saturating_sub(INTERVAL)) => {}
            }
            sleep(INTERVAL).await;
        }
    }

    fn report(&self, tasks: usize, example: &str, is_new: bool) -> impl Drop + Send + use<> {
        let queue = self.queue;
        let reason = format!(
            "the messages of {tasks} stored tasks may be lost, such as that of '{}', but a process has not said whether it \
             holds or delays them; give all workers the store, or cancel the tasks",
            Escaped(example)
        );
        if is_new {
            tracing::warn!(queue, tasks, example = %Escaped(example), "stored tasks may be lost");
        }
        self.obstacles.add(Obstacle { queue: queue.to_owned(), reason })
    }

    async fn round(&self, cursor: &mut Option<Position>) -> Result<Round> {
        let Self { transport, records, queue, .. } = *self;
        let (tenant, env) = (Tenant::of(transport), transport.env());
        let watched = watched(&queue_key(&tenant, queue));
        if !transport.capabilities().has(Capability::QueueCounts)
            || watched.count(&*records.store, 1).await? == 0
        {
            return Ok(Round::Idle);
        }
        if self.empty_queue().await?.is_none() {
            return Ok(Round::Waiting(Duration::ZERO));
        }
        let start = env.now();
        let mut suspects = Suspects::find(records, &watched, cursor).await?;
        let next = suspects.next.filter(|_| suspects.is_empty());
        if !suspects.is_empty() && !self.clear_in_turn(&mut suspects, &tenant).await? {
            return Ok(Round::Waiting(Duration::ZERO));
        }
        // Many tasks can make the search slow. It then runs less often.
        let rest = (env.now() - start) * PAUSE_FACTOR;
        if suspects.is_empty() {
            sleep(rest.saturating_sub(INTERVAL)).await;
            let time = next.and_then(|next| (next - records.now()).to_std().ok());
            return Ok(Round::Waiting(time.unwrap_or_default()));
        }
        sleep(SECOND_LOOK).await;
        self.decide(suspects, &tenant).await
    }

    /// Removes the suspects whose messages are in the store. This can read all parked tasks. If they are many, only one
    /// process does it at a time, and marks the parked ones for all. Returns false if another process has the turn.
    async fn clear_in_turn(&self, suspects: &mut Suspects, tenant: &Tenant) -> Result<bool> {
        let Self { records, .. } = *self;
        let store = &*records.store;
        if store.items(&ItemQuery::new(PARKED_TASK, 1).with_skip(MANY as usize)).await?.is_empty() {
            return suspects.clear_stored(records, tenant, false).await.map(|()| true);
        }
        let (key, now) = (tenant.item_key(self.queue), records.now());
        let expected = match store.item(TASK_SEARCH, &key).await? {
            None => Expected::Absent,
            Some(turn) if turn.due.is_some_and(|end| end > now && !is_ahead(end - TURN, now)) => {
                return Ok(false);
            }
            Some(ended) => Expected::Version(ended.version),
        };
        let turn = ItemChange::put(TASK_SEARCH, &*key, "").due_at(now + TURN);
        // With an owner it is a lease, which is not due work and does not outlive a clock that was set back.
        let turn = turn.owned_by(self.transport.env().new_id());
        match store.commit(Changes::new().item(turn.expect(expected))).await {
            Err(error) if error.kind() == ErrorKind::Conflict => return Ok(false),
            taken => taken?,
        }
        let cleared = suspects.clear_stored(records, tenant, true).await;
        store.commit(Changes::new().item(ItemChange::delete(TASK_SEARCH, key))).await?;
        cleared.map(|()| true)
    }

    async fn decide(&self, mut suspects: Suspects, tenant: &Tenant) -> Result<Round> {
        let Self { transport, records, queue, .. } = *self;
        let again = Ok(Round::Searched);
        suspects.clear_stored(records, tenant, false).await?;
        let mut empty = None;
        for _ in 0..LOOKS {
            empty = self.empty_queue().await?;
            if empty.is_some() {
                break;
            }
            sleep(Duration::from_secs(1)).await;
        }
        let Some(QueueInfo { unsettled, consumers, delayed, .. }) = empty else { return again };
        if self.has_unhandled().await? {
            return again;
        }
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
        suspects.clear_stored(records, tenant, false).await?;
        // A worker that has ended meanwhile has returned its prefetch.
        if answers == Answers::Busy
            || self.has_lost_consumers(consumers).await?
            || self.has_unhandled().await?
        {
            return again;
        }
        let (is_free, has_delays) = (answers == Answers::Free, delayed != Some(0));
        let conclude = |(id, version): (String, u64)| async move {
            Result::Ok((self.conclude(&id, version, is_free, has_delays).await?, id))
        };
        let fates =
            stream::iter(suspects.versions).map(conclude).buffer_unordered(CONCURRENT_COMMITS);
        let fates: Vec<_> = fates.try_collect().await?;
        let with = |fate| fates.iter().filter(move |it| it.0 == fate).map(|it| &it.1);
        if let tasks @ 1.. = with(Fate::Ended).count() {
            tracing::error!(queue, tasks, "stored tasks ended, because their messages are gone");
        }
        if let tasks @ 1.. = with(Fate::Renewed).count() {
            tracing::warn!(
                queue,
                tasks,
                "lost tasks are published again for their duplicates or lines"
            );
            self.alarms.ring();
        }
        match with(Fate::Unknown).min() {
            Some(example) => Ok(Round::Undecided(with(Fate::Unknown).count(), example.clone())),
            None => again,
        }
    }

    /// Returns the counts of the queue if no message is ready. A deleted queue has none.
    async fn empty_queue(&self) -> Result<Option<QueueInfo>> {
        match self.transport.queue_info(self.queue).await {
            // A submitter needs no permission to read the queue. Its workers search instead.
            Err(error) if error.kind() == ErrorKind::Unauthorized => Ok(None),
            info => Ok(Some(info?.unwrap_or(QueueInfo::new(0, 0))).filter(|it| it.ready == 0)),
        }
    }

    /// Whether any suspect may wait for a handler.
    async fn has_unhandled(&self) -> Result<bool> {
        match Unhandled::of(self.transport, self.queue).count().await {
            Err(error) if !error.is_retryable() => Ok(false),
            count => Ok(count? > 0),
        }
    }

    async fn has_lost_consumers(&self, before: u32) -> Result<bool> {
        Ok(self.transport.queue_info(self.queue).await?.map_or(0, |it| it.consumers) < before)
    }

    /// Acts on a suspect. `is_free`: no consumer holds its message. `has_delays`: the queue may have delayed messages.
    async fn conclude(
        &self,
        id: &str,
        version: u64,
        is_free: bool,
        has_delays: bool,
    ) -> Result<Fate> {
        let unchanged = self.records.read(id).await?.filter(|it| it.version == version);
        let Some(Versioned { record, .. }) = unchanged else { return Ok(Fate::Alive) };
        let now = self.records.now();
        let Some(ended) = record.lose(now) else { return Ok(Fate::Alive) };

        if !is_free || (has_delays && record.expected_at.is_none()) {
            return Ok(Fate::Unknown);
        }
        let (mut spare, used) = spare::take(self.records, id, &record).await?;
        if spare.is_none() && ended.is_lost() {
            spare = line::copy_of_head(&*self.records.store, id, &record).await?;
        }
        let (fate, next, changes) = match spare {
            Some(spare) => {
                let mut task = decode_envelope(&spare)?;
                if record.generation > 0 {
                    marks::set_generation(&mut task.message, record.generation);
                }
                let spare = encode_envelope(&task)?.into();
                let copy = encode(&Messages { time: now, envelopes: vec![spare], latest: None })?;
                let lane = Lane::new(record.tenant.clone(), self.queue);
                let copy = ItemChange::put(TASK_DISPATCH, id, copy).due_at(now).in_lane(lane);
                (Fate::Renewed, record.renewed(now), Changes::new().item(copy))
            }
            None => (Fate::Ended, ended, Changes::new()),
        };
        let changes = changes.item(used).and(next.changes(id, Some(version))?);
        match self.records.store.commit(changes).await {
            Err(error) if error.kind() == ErrorKind::Conflict => Ok(Fate::Alive),
            committed => committed.map(|()| fate),
        }
    }
}
