//! Keeps a saga from going on: the holds of its failures, and the pause of an operator.
//!
//! The stored state has this field only while it is not empty.

use std::{collections::BTreeMap, ops::Not, time::Duration};

use chrono::{DateTime, TimeDelta, Utc};
use serde::{Deserialize, Serialize};

use super::journal::{StepId, whole_millis};
use crate::error::{HandlerError, codes, shorten};

/// The delay until a stuck saga is tried again, perhaps by a new release. It grows with the time since when it is stuck.
const MIN_DELAY: TimeDelta = TimeDelta::seconds(5);
pub(crate) const MAX_DELAY: TimeDelta = TimeDelta::minutes(10);

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Holds {
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) steps: BTreeMap<StepId, Hold>,
    /// After a panic of the function itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) function: Option<Box<Hold>>,
    /// How often a service has recorded a refusal of a held call. It outlives the hold, because the undo needs the last key.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) refusals: BTreeMap<StepId, u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) paused_at: Option<DateTime<Utc>>,
}

/// A failure that the function has not received.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Hold {
    pub(crate) since: DateTime<Utc>,
    pub(crate) until: DateTime<Utc>,
    /// The time of the next attempt. `None` during one.
    pub(crate) next: Option<DateTime<Utc>>,
    pub(crate) error: HandlerError,
    /// Whether the state has a result that the function could not decode. An attempt then only offers that again.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub(crate) has_result: bool,
    /// Whether no attempt has reached a service, so that nothing has to be undone.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub(crate) is_unsent: bool,
    /// Whether an operator has acted since the last failure. The saga stays stuck until the attempt begins, because after a
    /// rollback no instance would begin it.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub(crate) is_retried: bool,
}

/// Returns the time of the next attempt of a saga that is stuck `since`.
pub(crate) fn next_attempt(since: DateTime<Utc>, now: DateTime<Utc>) -> DateTime<Utc> {
    now + (now - since).clamp(MIN_DELAY, MAX_DELAY)
}

/// Whether a service would repeat this error for each request with the same key.
///
/// A server returns the excepted codes before it looks at the key. It may then have the reply of an attempt that has succeeded.
pub(crate) fn is_recorded(error: &HandlerError) -> bool {
    let before_key =
        [codes::UNKNOWN_METHOD, codes::UNKNOWN_VERSION, codes::UNDECODABLE, codes::MALFORMED];
    !error.class().is_retryable() && !before_key.contains(&error.code())
}

impl Hold {
    /// Returns the end of a hold, unless that has passed. One that has begun keeps its end.
    pub(crate) fn end(
        earlier: Option<&Self>,
        time: Duration,
        now: DateTime<Utc>,
    ) -> Option<DateTime<Utc>> {
        Some(earlier.map_or_else(|| whole_millis(now + time), |it| it.until)).filter(|it| *it > now)
    }

    /// The last attempt is at the end, so that a repair during a downtime still counts.
    pub(crate) fn after(
        earlier: Option<&Self>,
        error: &HandlerError,
        until: DateTime<Utc>,
        now: DateTime<Utc>,
    ) -> Self {
        let since = earlier.map_or_else(|| whole_millis(now), |it| it.since);
        let asked = TimeDelta::from_std(error.retry_after().unwrap_or_default()).ok();
        let asked = asked.and_then(|it| now.checked_add_signed(it)).unwrap_or(until);
        Self {
            since,
            until,
            next: Some(next_attempt(since, now).max(asked).min(until)),
            error: error.abridged(|text| shorten(text).to_owned()),
            has_result: false,
            is_unsent: false,
            is_retried: false,
        }
    }

    fn retry(&mut self) {
        self.next = self.next.map(|_| DateTime::UNIX_EPOCH);
        self.is_retried = true;
    }
}

impl Holds {
    pub(crate) fn is_empty(&self) -> bool {
        !self.is_holding() && self.refusals.is_empty() && self.paused_at.is_none()
    }

    pub(crate) fn is_holding(&self) -> bool {
        !self.steps.is_empty() || self.function.is_some()
    }

    /// Returns each hold with its step.
    pub(crate) fn all(&self) -> impl Iterator<Item = (Option<StepId>, &Hold)> {
        let steps = self.steps.iter().map(|(step, hold)| (Some(*step), hold));
        self.function.iter().map(|hold| (None, &**hold)).chain(steps)
    }

    /// Makes the next attempt of each hold due.
    pub(crate) fn retry(&mut self) {
        self.steps.values_mut().chain(self.function.as_deref_mut()).for_each(Hold::retry);
    }

    /// Takes over what an operator has changed between two stored states. Returns whether there was anything.
    pub(crate) fn follow(&mut self, before: &Self, after: &Self) -> bool {
        let retried = |holds: &Self| holds.all().filter(|(_, it)| it.is_retried).count();
        let is_retried = retried(after) > retried(before);
        if is_retried {
            self.retry();
        }
        self.paused_at = after.paused_at;
        is_retried || before.paused_at != after.paused_at
    }
}
