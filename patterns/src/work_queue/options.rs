use std::{borrow::Cow, time::Duration};

use chrono::{DateTime, Utc};
use postrider_core::{
    Capabilities, Delay, Error, ErrorKind, HeaderValue, Headers, MAX_DELAY, Result,
};
use serde::{Deserialize, Serialize};

use tokio::time::Instant;

use super::{
    Task, TaskKey,
    stored::{DEFAULT_RETENTION, Debounce, MAX_RETENTION, MIN_RETENTION},
};
use crate::{
    codec::to_json_value,
    consumer::Context,
    message::{derived_id, headers},
};

/// The highest priority that all brokers with priorities accept.
const MAX_PRIORITY: u8 = 9;

const MAX_KEY_BYTES: usize = 255;

/// Options for submitting a task.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct SubmitOptions {
    /// Priority of the task. Tasks with higher priorities are delivered first. Default: [that of its type](Task::TASK_PRIORITY), or else
    /// [`DEFAULT_PRIORITY`](super::DEFAULT_PRIORITY).
    ///
    /// Brokers with priorities accept 0 to 9, and higher ones below [`Capabilities::priority_levels`]. RabbitMQ
    /// 4.0 to 4.2 has two levels, 0 to 4 and 5 to 9.
    pub priority: Option<u8>,
    /// Time within which each attempt must start, in whole milliseconds. Otherwise it is dead-lettered, wherever it waits. It
    /// begins after a delay, but on RabbitMQ it cannot be combined with one. Default: the time to live of the queue, if any.
    ///
    /// A worker checks a task only when its turn comes, so the dead letter can appear after the time of expiry. A task that expires
    /// before it starts does not count towards a rate [limit](crate::Limit).
    pub ttl: Option<Duration>,
    /// Delay before the task is delivered, in whole milliseconds. Default: none.
    pub delay: Option<Duration>,
    /// Earliest time of delivery, by the clock of the submitter. Cannot be combined with a delay. Default: none.
    pub at: Option<DateTime<Utc>>,
    /// Unique key; see [`unique`](Self::unique()). Default: none.
    pub unique: Option<Cow<'static, str>>,
    /// Context of the handler that submits the task; see [`caused_by`](Self::caused_by). Default: none.
    pub cause: Option<Context>,
    /// Additional headers. Default: none.
    pub headers: Headers,
    /// How long the status and the result are [stored](Self::stored) after the task has ended, in whole seconds from 1 second
    /// to 100 years. Default: a week if the [type is stored](Task::IS_STORED); otherwise they are not stored.
    ///
    /// The retention of a cancelled task begins only when a worker has dropped the task's message. The broker can still dead-letter
    /// the message of a cancelled or completed task, for example when it expires. The record is then kept for a century, so that a
    /// redrive does not run the task.
    ///
    /// If you redrive a task after its retention, you cannot await or cancel it until a worker starts it.
    pub retention: Option<Duration>,
    /// ID of the task; see [`with_id`](Self::with_id). Default: a new UUID.
    pub id: Option<String>,
    /// Whether a kept command may pass the others of its entity; see [`unordered`](Self::unordered). Default: false.
    pub is_unordered: bool,
    /// Tag of the task; see [`with_tag`](Self::with_tag). Default: [that of its type](Task::declared_tag).
    pub tag: Option<String>,
    pub(super) merge: Option<Merge>,
    ignores_declared_key: bool,
    /// The oldest name of the task's type, so that its keys survive a rename.
    pub(super) first_name: Option<&'static str>,
    /// When the submission was requested, if it has waited for the broker since.
    pub(super) since: Option<Instant>,
    /// The ID that each run of the submitting handler gives to this task.
    pub(super) derived_id: Option<uuid::Uuid>,
}

/// How a submission is merged with an earlier task that has its key.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Merge {
    UntilEnded(Cow<'static, str>),
    UntilStarted(Cow<'static, str>),
    Debounce { key: Cow<'static, str>, times: Debounce },
}

/// For the crate `postrider`: encodes the metadata of a command.
///
/// # Errors
///
/// [`ErrorKind::Invalid`] if JSON cannot represent it in 64 KiB.
pub fn to_metadata(metadata: &impl Serialize) -> Result<serde_json::Value> {
    /// Each event of the command stores it.
    const MAX_BYTES: usize = 64 * 1024;
    let invalid = |why: String| {
        Error::new(ErrorKind::Invalid, "submit", format!("cannot encode the metadata: {why}"))
    };
    let value = to_json_value(metadata).map_err(|error| invalid(error.to_string()))?;
    match value.to_string().len() {
        ..=MAX_BYTES => Ok(value),
        bytes => Err(invalid(format!("it has {bytes} bytes, and the maximum is {MAX_BYTES}"))),
    }
}

impl SubmitOptions {
    /// Sets [`priority`](Self::priority).
    #[must_use]
    pub const fn with_priority(mut self, priority: u8) -> Self {
        self.priority = Some(priority);
        self
    }

    /// Sets [`ttl`](Self::ttl).
    #[must_use]
    pub const fn with_ttl(mut self, ttl: Duration) -> Self {
        self.ttl = Some(ttl);
        self
    }

    /// Sets [`delay`](Self::delay).
    #[must_use]
    pub const fn with_delay(mut self, delay: Duration) -> Self {
        self.delay = Some(delay);
        self
    }

    /// Sets [`at`](Self::at).
    #[must_use]
    pub const fn at(mut self, moment: DateTime<Utc>) -> Self {
        self.at = Some(moment);
        self
    }

    /// Sets [`unique`](Self::unique). While a task with this key is queued or running, others of its type are
    /// skipped as duplicates.
    ///
    /// - [`WorkQueue::submit_tracked`](super::WorkQueue::submit_tracked) does not submit a task while it tracks an
    ///   unfinished one with the key, unless the new one has a higher priority or an earlier time.
    /// - A [`Worker`](super::Worker) skips a task while it handles another one with the key, and a task that was
    ///   submitted before another one was completed. Failed tasks do not count. A task waits while it is unknown whether the
    ///   worker of the other one is alive, and runs if it is not.
    ///
    /// So a change that is submitted while the task runs is not handled. If it must be, use
    /// [`unique_until_started`](Self::unique_until_started).
    ///
    /// A task that a handler submits with the key of its own task is no duplicate of that one, and runs after it. In a batch or
    /// a spawned future, that needs [`caused_by`](Self::caused_by), which the client of a handler sets.
    ///
    /// Workers share their keys if they have a [store](super::Worker::store). Times are compared by its clock, or else by
    /// those of both processes. [Stored](Self::stored) tasks have keys of their own.
    ///
    /// A duplicate of a task that runs in another worker can wait for about 15 seconds before it is skipped. It occupies no
    /// handler, and runs if the first task fails in that time. If the worker of the first task has died, the duplicate runs within
    /// 40 seconds. A stored first task then ends as a duplicate. A duplicate of a running task that is being cancelled waits, and
    /// runs unless that task succeeds.
    #[must_use]
    pub fn unique(mut self, key: impl Into<Cow<'static, str>>) -> Self {
        self.unique = Some(key.into());
        self
    }

    /// Does not submit the task while another one of its type with this key waits for its first start. The submission then
    /// returns the ID of that one. So each submission is followed by a start, and a handler that reads its data sees the change.
    ///
    /// A duplicate with a higher priority or an earlier time gives that to the waiting task, which is published again with the
    /// headers of the duplicate. It also gets the payload, if its own exceeds 1 KiB or the duplicate is part of a commit.
    ///
    /// The task is [stored](Self::stored). It can run beside the one before it, unless a [`Limit`](crate::Limit) prevents that.
    /// If the broker refuses it, the submission fails with [`ErrorKind::Unknown`], and the task is published later.
    ///
    /// Only a single task without a handle can have this option, and not a schedule. In a commit, the key is checked afterwards.
    /// The task then keeps its own ID, which ends as a [duplicate](super::StoredStatus::Duplicate) if another one stands for it.
    #[must_use]
    pub fn unique_until_started(self, key: impl Into<Cow<'static, str>>) -> Self {
        self.merged(Merge::UntilStarted(key.into()))
    }

    /// Keeps the task in the store until none of its type with this key was submitted for the time `quiet`, but at most for
    /// `max_wait`, up to 366 days. Each submission in that time replaces the payload and the headers, and returns the same ID.
    /// The highest priority applies.
    ///
    /// The task is [stored](Self::stored). If its submitter has ended, it is published up to 15 seconds late. It
    /// cannot have a delay, a time to live or a chosen ID, and has the other restrictions of
    /// [`unique_until_started`](Self::unique_until_started).
    ///
    /// After a crash of its submitter, the task can be another 30 seconds late.
    #[must_use]
    pub fn debounce(
        self,
        key: impl Into<Cow<'static, str>>,
        quiet: Duration,
        max_wait: Duration,
    ) -> Self {
        self.merged(Merge::Debounce { key: key.into(), times: Debounce { quiet, max_wait } })
    }

    /// Submits the task without the [key that its type declares](Task::declared_key).
    #[must_use]
    pub const fn not_unique(mut self) -> Self {
        self.ignores_declared_key = true;
        self
    }

    /// Returns the key of the task's type, unless these options take its place.
    ///
    /// With that key, a task could lose its chosen ID.
    pub(super) fn declared_key<T: Task>(&self, task: &T) -> Option<TaskKey> {
        let has_key = self.unique.is_some() || self.merge.is_some() || self.id.is_some();
        (!has_key && !self.ignores_declared_key).then(|| task.declared_key())?
    }

    /// As [`of`](Self::of), and adds the key of the task.
    pub(super) fn of_task<T: Task>(self, task: &T) -> Self {
        let options = self.of::<T>();
        match options.declared_key(task) {
            None => options,
            Some(TaskKey::UntilStarted(key)) => options.unique_until_started(key),
            // A hash, because the key can have any length.
            Some(TaskKey::Unique(key)) => {
                let parts = [options.first_name.unwrap_or(T::TYPE), &key];
                options.unique(derived_id(parts.map(str::as_bytes)).simple().to_string())
            }
        }
    }

    /// Turns a [`unique`](Self::unique()) key into one that is also checked at the submission.
    pub(super) fn checked_at_submission(self) -> Result<Self> {
        match (&self.merge, self.unique.clone()) {
            (Some(_), _) => Ok(self),
            (None, Some(key)) => Ok(self.merged(Merge::UntilEnded(key))),
            (None, None) => {
                let why = "the task has no key; set `unique`, `unique_until_started` or `debounce` in its options. The \
                           key of its type does not apply with a chosen ID";
                Err(Error::new(ErrorKind::Invalid, "submit", why))
            }
        }
    }

    fn merged(mut self, merge: Merge) -> Self {
        self.retention.get_or_insert(DEFAULT_RETENTION);
        self.merge = Some(merge);
        self
    }

    /// Keeps the status and the result of the task in the store, until a week after its end. Any process can then read,
    /// await and cancel it with [`Tasks`](super::Tasks).
    ///
    /// The [work queue](super::WorkQueueBuilder::store) and the [workers](super::Worker::store) need the same store.
    #[must_use]
    pub const fn stored(self) -> Self {
        self.stored_for(DEFAULT_RETENTION)
    }

    /// As [`stored`](Self::stored), with another [`retention`](Self::retention).
    #[must_use]
    pub const fn stored_for(mut self, retention: Duration) -> Self {
        self.retention = Some(retention);
        self
    }

    /// Sets [`id`](Self::id), with 1 to 255 bytes and no control characters. Never give it to another task, of any type or
    /// tenant. While a [stored](Self::stored) task has the ID, another submission fails with [`ErrorKind::Conflict`].
    ///
    /// Schedules, tracked tasks and the submission of several tasks refuse this option.
    #[must_use]
    pub fn with_id(mut self, id: impl Into<String>) -> Self {
        self.id = Some(id.into());
        self
    }

    /// Adds what the type of the task states.
    pub(crate) fn of<T: Task>(mut self) -> Self {
        self.first_name = T::FORMER_NAMES.first().copied();
        self.priority = self.priority.or(T::TASK_PRIORITY);
        if (T::IS_STORED || self.tag.is_some()) && self.retention.is_none() {
            self.stored()
        } else {
            self
        }
    }

    /// The keys that are checked at a submission need to read the store.
    pub(super) fn refuse_merge(&self) -> Result<()> {
        let why = "`unique_until_started` and `debounce` are only for a single task without a handle, and not for a schedule";
        self.merge.as_ref().map_or(Ok(()), |_| Err(Error::new(ErrorKind::Invalid, "submit", why)))
    }

    /// Refuses the options that are only for a single task without a handle.
    pub(crate) fn refuse_single(&self) -> Result<()> {
        self.refuse_merge()?;
        let why = "`SubmitOptions::with_id` is only for a single task without a handle";
        self.id.as_ref().map_or(Ok(()), |_| Err(Error::new(ErrorKind::Invalid, "submit", why)))
    }

    /// Sets [`cause`](Self::cause) for the causation ID and correlation ID. A retry of that handler does not submit the task again,
    /// unless it submits it for a [handle](super::TaskHandle).
    #[must_use]
    pub fn caused_by(mut self, context: &Context) -> Self {
        self.cause = Some(context.clone());
        self
    }

    /// Sets a tag, such as a customer or an order number, by which [`TaskQuery::with_tag`](super::TaskQuery::with_tag), the command
    /// line and the console find the task. The task is then [stored](Self::stored).
    ///
    /// A task has one tag. Spaces around it do not count. It is readable in the store and in the message, so it should not be personal data.
    #[must_use]
    pub fn with_tag(mut self, tag: impl std::fmt::Display) -> Self {
        self.tag = Some(tag.to_string());
        if self.retention.is_none() { self.stored() } else { self }
    }

    /// Adds a [header](Self::headers).
    #[must_use]
    pub fn with_header(
        mut self,
        name: impl Into<Cow<'static, str>>,
        value: impl Into<HeaderValue>,
    ) -> Self {
        self.headers.set(name, value);
        self
    }

    /// Sets the metadata of a kept command, which its handler reads from [`Context::command`]. It travels in a header, and
    /// counts towards their limit.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if JSON cannot represent it.
    pub fn with_metadata(self, metadata: &impl Serialize) -> Result<Self> {
        Ok(self.with_header(headers::METADATA, to_metadata(metadata)?.to_string()))
    }

    /// Lets a kept command with an [entity](crate::Request::ENTITY_TYPE) run without waiting for the earlier ones of that entity, and
    /// without holding up later ones. It can then have a delay.
    #[must_use]
    pub const fn unordered(mut self) -> Self {
        self.is_unordered = true;
        self
    }

    /// Rounds up to whole milliseconds.
    pub(super) fn delay_from(&self, now: impl FnOnce() -> DateTime<Utc>) -> Duration {
        let Some(at) = self.at else { return self.delay.unwrap_or_default() };
        let left = (at - now()).to_std().unwrap_or_default();
        let millis = left.as_nanos().div_ceil(1_000_000);
        Duration::from_millis(u64::try_from(millis).unwrap_or(u64::MAX))
    }

    /// Counts the time to live from `time`. For a client that connects at its first submission.
    #[doc(hidden)]
    #[must_use]
    pub fn requested_at(mut self, time: Instant) -> Self {
        self.since.get_or_insert(time);
        self
    }

    fn merge_problem(&self) -> Option<&'static str> {
        let is_timed = self.delay.is_some() || self.at.is_some() || self.ttl.is_some();
        match self.merge.as_ref()? {
            _ if self.retention.is_none() => Some("a task with this kind of key must be stored"),
            Merge::UntilEnded(_) => None,
            _ if self.unique.is_some() => Some(
                "`unique` would skip the task that `unique_until_started` or `debounce` submits; set only one",
            ),
            Merge::UntilStarted(_) => None,
            Merge::Debounce { .. } if is_timed || self.id.is_some() => {
                Some("a debounced task cannot have a delay, a time, a time to live or a chosen ID")
            }
            Merge::Debounce { times: Debounce { quiet, max_wait }, .. } => {
                (quiet > max_wait || *max_wait > MAX_DELAY).then_some(
                    "the maximum wait of a debounced task must be from its quiet time to 366 days",
                )
            }
        }
    }

    pub(crate) fn check(&self, capabilities: &Capabilities) -> Result<()> {
        let refuse = |kind, message| Err(Error::new(kind, "submit", message));
        if self.delay.is_some() && self.at.is_some() {
            return refuse(ErrorKind::Invalid, "set either a delay or a time, not both");
        }
        if (self.delay.is_some() || self.at.is_some())
            && capabilities.delayed_publish == Delay::None
        {
            return refuse(
                ErrorKind::Unsupported,
                "this broker cannot delay messages (capability `delayed_publish`); submit the task later",
            );
        }
        if let Some(problem) = self.merge_problem() {
            return refuse(ErrorKind::Invalid, problem);
        }
        if self.unique.as_ref().is_some_and(|key| key.len() > MAX_KEY_BYTES) {
            return refuse(ErrorKind::Invalid, "the unique key is longer than 255 bytes");
        }
        if let Some(id) = &self.id
            && (!(1..=MAX_KEY_BYTES).contains(&id.len()) || id.contains(char::is_control))
        {
            return refuse(
                ErrorKind::Invalid,
                "the ID of a task must have 1 to 255 bytes, and no control characters",
            );
        }
        if self.retention.is_some_and(|time| !(MIN_RETENTION..=MAX_RETENTION).contains(&time)) {
            return refuse(ErrorKind::Invalid, "the retention must be from 1 second to 100 years");
        }
        match (self.priority, capabilities.priority_levels) {
            (None, _) => Ok(()),
            (Some(_), 0) => refuse(
                ErrorKind::Unsupported,
                "this broker has no priorities (capability `priority_levels`); submit the task without a priority",
            ),
            (Some(priority), levels) if priority > MAX_PRIORITY.max(levels - 1) => {
                let highest = MAX_PRIORITY.max(levels - 1);
                let message = format!("priority {priority} exceeds the maximum of {highest}");
                Err(Error::new(ErrorKind::Unsupported, "submit", message))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn broker(levels: u8) -> Capabilities {
        let mut broker = Capabilities::minimal();
        broker.priority_levels = levels;
        broker
    }

    #[test]
    fn rejects_unsupported_priorities() {
        for (levels, priority, is_accepted) in [
            (0, 4, false),
            (2, 9, true),
            (2, 10, false),
            (10, 10, false),
            (32, 31, true),
            (32, 32, false),
            (255, 254, true),
        ] {
            let options = SubmitOptions::default().with_priority(priority);
            let checked = options.check(&broker(levels)).map_err(|error| error.kind());
            let expected = if is_accepted { Ok(()) } else { Err(ErrorKind::Unsupported) };
            assert_eq!(checked, expected, "{priority} of {levels}");
        }
        assert!(SubmitOptions::default().check(&broker(0)).is_ok());
    }

    #[test]
    fn rounds_the_delay_until_a_time_up() {
        let now = DateTime::UNIX_EPOCH;
        let until = |nanos| {
            let at = now + chrono::TimeDelta::nanoseconds(nanos);
            SubmitOptions::default().at(at).delay_from(|| now).as_millis()
        };
        assert_eq!(until(1_000_000), 1);
        assert_eq!(until(1_000_001), 2);
        assert_eq!(until(-5_000_000_000), 0);
    }

    #[test]
    fn rejects_contradicting_options_and_long_keys() {
        let mut broker = broker(32);
        let kind = |options: SubmitOptions, broker: &Capabilities| {
            options.check(broker).map_err(|error| error.kind())
        };
        let at = SubmitOptions::default().at(DateTime::UNIX_EPOCH);
        assert_eq!(kind(at.clone(), &broker), Err(ErrorKind::Unsupported));
        broker.delayed_publish = Delay::Native;
        assert_eq!(kind(at.clone(), &broker), Ok(()));
        assert_eq!(kind(at.with_delay(Duration::ZERO), &broker), Err(ErrorKind::Invalid));
        let long = SubmitOptions::default().unique("k".repeat(256));
        assert_eq!(kind(long, &broker), Err(ErrorKind::Invalid));
    }
}
