use std::{borrow::Cow, time::Duration};

use chrono::{DateTime, Utc};
use postrider_core::{Capabilities, Delay, Error, ErrorKind, HeaderValue, Headers, Result};

use super::{
    Task,
    stored::{DEFAULT_RETENTION, MAX_RETENTION, MIN_RETENTION},
};
use crate::consumer::Context;

/// The highest priority that all brokers with priorities accept.
const MAX_PRIORITY: u8 = 9;

const MAX_KEY_BYTES: usize = 255;

/// Options for submitting a task.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct SubmitOptions {
    /// Priority of the task. Tasks with higher priorities are delivered first. Default:
    /// [`DEFAULT_PRIORITY`](super::DEFAULT_PRIORITY).
    ///
    /// Brokers with priorities accept 0 to 9, and higher ones below [`Capabilities::priority_levels`]. RabbitMQ
    /// 4.0 to 4.2 has two levels, 0 to 4 and 5 to 9.
    pub priority: Option<u8>,
    /// Time within which the task must start, in whole milliseconds. Otherwise it is dead-lettered, wherever it waits. It
    /// begins after a delay, but on RabbitMQ it cannot be combined with one. Default: the time to live of the queue, if any.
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
    pub retention: Option<Duration>,
    /// ID of the task; see [`with_id`](Self::with_id). Default: a new UUID.
    pub id: Option<String>,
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

    /// Sets [`unique`](Self::unique). While a task with this key is queued or running, others in the same queue are
    /// skipped as duplicates.
    ///
    /// - [`WorkQueue::submit_tracked`](super::WorkQueue::submit_tracked) does not submit a task while it tracks an
    ///   unfinished one with the key.
    /// - A [`Worker`](super::Worker) skips a task while it handles another one with the key, and a task that was
    ///   submitted before another one was completed. Failed tasks do not count.
    ///
    /// Workers share their keys only through a common [store](super::Worker::idempotency_store). Times are compared by
    /// the clocks of both processes. [Stored](Self::stored) tasks have keys of their own, which all workers share.
    #[must_use]
    pub fn unique(mut self, key: impl Into<Cow<'static, str>>) -> Self {
        self.unique = Some(key.into());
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
    pub(crate) fn of<T: Task>(self) -> Self {
        if T::IS_STORED && self.retention.is_none() { self.stored() } else { self }
    }

    pub(crate) fn refuse_id(&self) -> Result<()> {
        let why = "`SubmitOptions::with_id` is only for a single task without a handle";
        self.id.as_ref().map_or(Ok(()), |_| Err(Error::new(ErrorKind::Invalid, "submit", why)))
    }

    /// Sets [`cause`](Self::cause) for the causation ID and correlation ID.
    #[must_use]
    pub fn caused_by(mut self, context: &Context) -> Self {
        self.cause = Some(context.clone());
        self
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

    /// Rounds up to whole milliseconds.
    pub(super) fn delay_from(&self, now: DateTime<Utc>) -> Duration {
        let Some(at) = self.at else { return self.delay.unwrap_or_default() };
        let left = (at - now).to_std().unwrap_or_default();
        let millis = left.as_nanos().div_ceil(1_000_000);
        Duration::from_millis(u64::try_from(millis).unwrap_or(u64::MAX))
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
            SubmitOptions::default().at(at).delay_from(now).as_millis()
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
