//! The item of a schedule. Each change expects its version, so only one instance commits a tick.

use chrono::{DateTime, TimeDelta, Utc};
use postrider_core::{Error, ErrorKind, Result};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{
    info::{Definition, Run, Skip},
    policy::MAX_LATENESS,
    run_time::Stored,
    timing::Timing,
};
use crate::store::{
    Expected, Item, ItemChange, Lane, Tenant,
    kinds::{RUN_TIME_SCHEDULE, SCHEDULE},
};

/// A release raises it if older ones must not change its records.
const FORMAT: u32 = 1;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Record {
    format: u32,
    /// The version of the item, or 0 if there is none.
    #[serde(skip)]
    pub(super) version: u64,
    /// The definition in force. `None` after an operator has removed the schedule.
    pub(super) definition: Option<Definition>,
    /// The latest tick that was run or skipped. Under any definition, only later ones run.
    pub(super) handled: Option<DateTime<Utc>>,
    /// `None` until an instance has computed it, because operators know no cron expressions.
    pub(super) next: Option<DateTime<Utc>>,
    /// While there is no `next`, the time after which ticks count. Default: when an instance reads it.
    pub(super) since: Option<DateTime<Utc>>,
    pub(super) is_paused: bool,
    pub(super) requested: Option<Request>,
    pub(super) last_run: Option<Run>,
    /// The runs before `last_run` that were unfinished when that was committed as a manual one.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) overtaken_runs: Vec<Uuid>,
    pub(super) last_skip: Option<Skip>,
    pub(super) failure: Option<String>,
    /// The name by which it is listed, if that is not the one in its key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) label: Option<String>,
    /// The latest tick that was handled before the clock was set back, until the ticks have reached it again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) ahead: Option<DateTime<Utc>>,
    /// Only a schedule that was set at run time has it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) stored: Option<Stored>,
}

/// A manual run that is not committed yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Request {
    pub(super) id: Uuid,
    pub(super) time: DateTime<Utc>,
}

/// Returns the name of a schedule, if an instance has a tick to commit or to plan.
pub(crate) fn due_schedule(item: &Item, now: DateTime<Utc>) -> Option<String> {
    let record = Record::decode(Some(item)).ok().filter(|it| it.definition.is_some())?;
    // Without `since`, no further tick comes.
    let has_tick = record.next.map_or(record.since.is_some(), |next| next <= now);
    let name = || Tenant::split_item_key(&item.key).1.to_owned();
    (record.requested.is_some() || (has_tick && !record.is_paused))
        .then(|| record.label.unwrap_or_else(name))
}

impl Record {
    /// # Errors
    ///
    /// [`ErrorKind::Unsupported`]
    pub(super) fn decode(item: Option<&Item>) -> Result<Self> {
        let Some(item) = item else { return Ok(Self::default()) };
        match serde_json::from_slice::<Self>(&item.data) {
            Ok(record) if record.format == FORMAT => Ok(Self { version: item.version, ..record }),
            _ => Err(Error::new(
                ErrorKind::Unsupported,
                "read",
                "cannot decode the schedule. Was it stored by a newer release?",
            )),
        }
    }

    /// Returns the change that stores the record, unless another process has changed the item.
    pub(super) fn put(&self, key: &str) -> ItemChange {
        let json = serde_json::to_vec(&Self { format: FORMAT, ..self.clone() });
        let expected = match self.version {
            0 => Expected::Absent,
            version => Expected::Version(version),
        };
        let put = ItemChange::put(self.kind(), key, json.expect("JSON can represent a record"));
        if self.stored.is_none() {
            return put.expect(expected);
        }
        let due = match self.next {
            _ if self.requested.is_some() => Some(DateTime::UNIX_EPOCH),
            _ if self.is_paused => None,
            next => Some(next.unwrap_or(DateTime::UNIX_EPOCH)),
        };
        let lane = Lane::new(Tenant::split_item_key(key).0, "");
        ItemChange { due, ..put.expect(expected).in_lane(lane) }
    }

    pub(super) const fn kind(&self) -> &'static str {
        if self.stored.is_some() { RUN_TIME_SCHEDULE } else { SCHEDULE }
    }

    /// Returns the first state of a schedule that has shared this record so far.
    pub(super) fn split_off(&self) -> Self {
        let Self { handled, next, since, is_paused, .. } = *self;
        Self { handled, next, since, is_paused, ..Self::default() }
    }

    /// Puts another definition in force.
    ///
    /// Its ticks count from the first one that the old definition has left undone, or from now. Otherwise moving a daily
    /// job from 02:00 to 03:00 at noon would make up for 03:00.
    pub(super) fn redefine(&mut self, definition: &Definition) {
        if let Some(next) = self.next.take() {
            self.since = Some(next - TimeDelta::milliseconds(1));
        }
        (self.definition, self.failure) = (Some(definition.clone()), None);
    }

    /// Whether a clock that was ahead has handled or planned a tick.
    pub(super) fn is_ahead(&self, timing: &Timing, now: DateTime<Utc>) -> bool {
        let horizon = now + MAX_LATENESS;
        let is_too_far = |next| timing.next_after(horizon).is_some_and(|first| next > first);
        self.handled > Some(horizon)
            || self.next.filter(|next| *next > horizon).is_some_and(is_too_far)
    }

    /// Lets the ticks go on from now, although the record [is ahead](Self::is_ahead).
    pub(super) fn rewind(&mut self, now: DateTime<Utc>) {
        self.ahead = self.ahead.max(self.handled.take_if(|handled| *handled > now + MAX_LATENESS));
        (self.next, self.since) = (None, None);
    }

    /// Computes the next tick if it is unknown.
    pub(super) fn plan(&mut self, timing: &Timing, now: DateTime<Utc>) {
        // If the clock has jumped forward again, the wrong one was that which went back. The ticks in between have run.
        if let Some(ahead) = self.ahead.filter(|ahead| *ahead <= now + MAX_LATENESS)
            && self.next.is_some_and(|next| next <= ahead && now - next > MAX_LATENESS)
        {
            self.pass(ahead, timing);
        }
        if self.next.is_none() {
            let since = self.since.take().map_or(now, |since| since.min(now));
            self.next = timing.next_after(self.handled.map_or(since, |handled| handled.max(since)));
        }
    }

    /// Moves on after a tick that is run or skipped.
    pub(super) fn pass(&mut self, tick: DateTime<Utc>, timing: &Timing) {
        (self.handled, self.next) = (Some(tick), timing.next_after(tick));
        self.ahead.take_if(|ahead| *ahead <= tick);
    }
}
