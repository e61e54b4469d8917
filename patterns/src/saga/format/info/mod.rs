//! The stored state of a saga.

mod inputs;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Not,
};

use bytes::Bytes;
use chrono::{
    DateTime, Utc,
    serde::{ts_milliseconds, ts_milliseconds_option},
};
use postrider_core::{Error, Result};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use uuid::Uuid;

use super::{
    condition::StuckBy,
    conversation::Conversation,
    failed_attempts::FailedAttempts,
    holds::Holds,
    inputs::{Input, Seen, StepAddress},
    journal::{Action, Outcome, StepId, is_zero, present},
    payload::Payload,
    progress::{Effect, Progress},
    reply_address::ReplyAddress,
    storage::{decode, encode, journal_name, run_journal_name},
    trace::{self, Trace},
};
use crate::{message::derived_id, rpc::repeated_key, store::Item, work_queue::step_task};

pub(crate) const MAX_SIGNALS: usize = 100;

/// A client that repeats its request after each restart has a new address each time.
const MAX_REPLIES: usize = 10;

/// With a longer ID of its parent, that of a child could become too long.
const MAX_PARENT_ID_BYTES: usize = 900;

/// The part of a run's ID that the IDs of its children contain.
pub(crate) const fn short_run(run_id: Uuid) -> u32 {
    run_id.as_u128() as u32
}

/// Returns the parent and its [`short_run`] from an ID that [`SagaInfo::started_id`] has derived for a child.
pub(crate) fn id_parts(child_id: &str) -> Option<(&str, u32)> {
    let (parent, rest) = child_id.rsplit_once('/')?;
    let (run, step) = rest.split_once('-').filter(|(run, _)| run.len() == 8)?;
    step.parse::<StepId>().ok()?;
    Some((parent, u32::from_str_radix(run, 16).ok()?))
}

/// The state of a saga.
///
/// A stored state with an unknown field is rejected, because writing it back would drop that field.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct SagaInfo {
    /// The ID of the saga.
    #[serde(skip)]
    pub id: String,
    /// The name of its function.
    pub name: String,
    /// The status.
    pub status: SagaStatus,
    /// The time of its start.
    #[serde(with = "ts_milliseconds")]
    pub started_at: DateTime<Utc>,
    /// The time of its end.
    #[serde(default, with = "ts_milliseconds_option", skip_serializing_if = "Option::is_none")]
    pub ended_at: Option<DateTime<Utc>>,
    /// The result of the function, after the end of the saga.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub result: Option<Outcome>,
    /// Why the saga is stuck, and what to do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// Since when the saga is stuck.
    #[serde(default, with = "ts_milliseconds_option", skip_serializing_if = "Option::is_none")]
    pub stuck_since: Option<DateTime<Utc>>,
    /// The step that keeps failing, after the pivot or in its undo, while the saga is not stuck. A step is reported from its
    /// second failure on, or from the first if it has timed out or must wait 5 seconds or more. This also reports a wait that
    /// may not end without help.
    ///
    /// [`SagaClient::status`](crate::saga::SagaClient::status) and [`list`](crate::saga::SagaClient::list) do not read it, but
    /// `details` and `page` do.
    #[serde(skip)]
    pub failing: Option<FailedAttempts>,
    /// The [tag](crate::saga::SagaInput::declared_tag) of its input, or else that of its parent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tag: Option<String>,
    /// Part of all idempotency keys. The ID of the saga is not unique: another program, with another store, may call the
    /// same services.
    run_id: Uuid,
    /// Commands that the saga has not received yet.
    #[serde(rename = "commands", default, skip_serializing_if = "Vec::is_empty")]
    inputs: Vec<Input>,
    /// How often a service has refused a step after the pivot, or an undo, so that the saga was stuck. The rerun of a task counts too.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    refusals: BTreeMap<StepId, u32>,
    /// Clients that receive a report at the end. Only requests change them, not the saga.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    replies: Vec<ReplyAddress>,
    /// What the function has last [set](crate::saga::Saga::set_status) as its status.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub own_status: Option<Value>,
    /// How often the saga has [continued](crate::saga::Saga::continue_as) as a new run.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub earlier_runs: u64,
    /// The input of the run, until its first turn.
    #[serde(rename = "input", default, deserialize_with = "present")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) start_input: Option<Value>,
    /// See [`run_journal_name`].
    #[serde(default, skip_serializing_if = "Not::not")]
    pub(crate) has_run_journal: bool,
    /// The step that has started it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) parent: Option<Box<StepAddress>>,
    /// Whether the parent does not wait for it.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub(crate) is_detached: bool,
    /// The receipts of the signals that the function has received and not answered, by their steps.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) open_receipts: BTreeMap<StepId, Uuid>,
    /// By topic.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) seen_events: BTreeMap<Uuid, Seen>,
    #[serde(default, skip_serializing_if = "Holds::is_empty")]
    pub(crate) holds: Holds,
    /// Runs of 0.1 have none. Their handlers have left no [marks](crate::store::step_saves) either.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) conversation: Option<Conversation>,
    /// The calls and local steps that an instance has journaled, but left to another one.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) unsent: BTreeSet<StepId>,
    /// That of the code that has started it, until it ends.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) trace: Trace,
    /// Set together with `problem`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) stuck_by: Option<StuckBy>,
    #[serde(skip)]
    is_unreadable: bool,
}

/// The status of a saga.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum SagaStatus {
    /// The function is running or waiting.
    Running,
    /// The saga has failed or was cancelled, and its steps are being undone.
    Compensating,
    /// The function has succeeded.
    Completed,
    /// The saga has failed or was cancelled, and its steps were undone.
    Compensated,
    /// The saga cannot continue without an operator or a new release. See [`SagaInfo::problem`].
    Stuck,
}

impl SagaStatus {
    /// Whether the saga has ended.
    #[must_use]
    pub const fn is_final(self) -> bool {
        matches!(self, Self::Completed | Self::Compensated)
    }

    pub(crate) fn of(progress: &Progress) -> Self {
        match &progress.end {
            Some(Ok(_)) if progress.is_finished() && progress.continues_with.is_none() => {
                Self::Completed
            }
            Some(Err(_)) if progress.is_finished() => Self::Compensated,
            Some(Err(_)) => Self::Compensating,
            _ => Self::Running,
        }
    }
}

impl SagaInfo {
    /// Describes why the saga needs attention: its [`problem`](Self::problem), or its [`failing`](Self::failing) step.
    #[must_use]
    pub fn trouble(&self) -> Option<String> {
        self.problem.clone().or_else(|| self.failing.as_ref().map(ToString::to_string))
    }

    /// Whether an operator has [paused](crate::saga::SagaClient::pause) the saga. Its status is then `Stuck`.
    #[must_use]
    pub const fn is_paused(&self) -> bool {
        self.holds.paused_at.is_some()
    }

    /// Returns when the function will receive a failure that is [held](crate::saga::Sagas::hold_failures), if there is one.
    #[must_use]
    pub fn held_until(&self) -> Option<DateTime<Utc>> {
        self.holds.all().map(|(_, hold)| hold.until).min()
    }

    /// Describes the signals and other commands that the saga has not received yet, the oldest first.
    #[must_use]
    pub fn waiting_commands(&self) -> Vec<String> {
        self.split_inputs().0.iter().map(Input::describe).collect()
    }

    /// Returns the name and the value of each signal that the saga has not read, the oldest first. They remain after its end.
    pub fn unread_signals(&self) -> impl Iterator<Item = (&str, &Value)> {
        self.split_inputs().0.iter().filter_map(Input::as_signal)
    }

    /// Splits the commands into those that stay, and those that a finished saga passes on to the next saga with its ID.
    /// The second part begins with the first signal of `or_start_again`.
    pub(super) fn split_inputs(&self) -> (&[Input], &[Input]) {
        let first =
            self.inputs.iter().position(|it| self.status.is_final() && it.next_input().is_some());
        self.inputs.split_at(first.unwrap_or(self.inputs.len()))
    }

    /// Keeps each undo from being passed on, unless the signal that it undoes is passed on too.
    fn hold_back_undos(&mut self) {
        let passed = self.inputs.split_off(self.split_inputs().0.len());
        let receipts: Vec<_> = passed.iter().filter_map(Input::receipt).collect();
        let stays = |input: &Input| matches!(input, Input::Request { undoes: Some(signal), .. } if !receipts.contains(signal));
        let (staying, passed): (Vec<_>, Vec<_>) = passed.into_iter().partition(stays);
        self.inputs.extend(staying.into_iter().chain(passed));
    }

    /// Adds a signal that has arrived after the end.
    pub(crate) fn keep_unread(&mut self, signal: Input) {
        self.inputs.insert(self.split_inputs().0.len(), signal);
    }

    /// Returns whether it has had this unread signal.
    pub(crate) fn remove_unread(&mut self, receipt: Uuid) -> bool {
        let is_it = |input: &mut Input| matches!(input, Input::Request { receipt: own, .. } if *own == receipt);
        self.inputs.extract_if(.., is_it).count() > 0
    }

    /// Describes the signals that the saga has not read, if it has ended with any.
    #[must_use]
    pub fn missed_signals(&self) -> Option<String> {
        let (name, _) = self.unread_signals().next().filter(|_| self.status.is_final())?;
        Some(match self.unread_signals().count() {
            1 => format!("it has ended without reading the signal '{name}'"),
            count => {
                format!("it has ended without reading {count} signals, the first of them '{name}'")
            }
        })
    }

    /// Returns the ID of the saga that has started this one as a [child](crate::saga::Saga::child).
    #[must_use]
    pub fn parent_id(&self) -> Option<&str> {
        Some(&self.parent.as_ref()?.saga)
    }

    /// Returns the ID of the child or the task of a step of this run. `None` for other kinds of step.
    #[must_use]
    pub fn started_id(&self, step: StepId, action: &Action) -> Option<String> {
        match action {
            Action::Child(Payload { id: Some(id), .. }) => Some(id.clone()),
            Action::Child(_) if self.id.len() > MAX_PARENT_ID_BYTES => {
                Some(format!("{}-{step}", self.run_id))
            }
            // The ID of the parent can be used again, also by its next run.
            Action::Child(_) => Some(format!("{}/{:08x}-{step}", self.id, short_run(self.run_id))),
            Action::Task(_) => Some(step_task::id(self.run_id, step)),
            _ => None,
        }
    }

    /// Whether this step has started the saga. Another one may have the ID that was chosen for a child.
    pub(crate) fn is_child_of(&self, step: &StepAddress) -> bool {
        self.parent.as_deref() == Some(step)
    }

    pub(crate) fn address(&self, step: StepId) -> StepAddress {
        StepAddress { saga: self.id.clone(), run_id: self.run_id, step }
    }

    /// Returns the name of the journal of this run.
    pub(crate) fn journal(&self) -> String {
        if self.has_run_journal { run_journal_name(self.run_id) } else { journal_name(&self.id) }
    }

    /// Keeps the commands, the status of the function, and the events that it has seen.
    pub(crate) fn begin_next_run(&mut self, input: Value) {
        self.unsent.clear();
        // Otherwise the trace of an endless saga would never end.
        self.trace.clear();
        self.conversation = Some(self.continued_conversation());
        self.run_id = next_run_id(self.run_id);
        (self.start_input, self.has_run_journal) = (Some(input), true);
        self.earlier_runs += 1;
        self.refusals.clear();
        self.holds.refusals.clear();
        self.inputs.retain(|it| {
            !matches!(it, Input::Skip(_) | Input::Answer(..) | Input::Ended(..) | Input::Rerun(_))
        });
    }

    /// Lets a saga that has succeeded run again, to undo its steps.
    pub(crate) fn reopen(&mut self) {
        (self.status, self.ended_at, self.result) = (SagaStatus::Running, None, None);
        self.inputs.push(Input::CancelByParent);
    }

    /// Whether a skip of this step waits for the saga.
    pub(crate) fn will_skip(&self, step: StepId) -> bool {
        self.inputs.contains(&Input::Skip(step))
    }

    pub(crate) fn new(id: &str, name: &str, run_id: Uuid, now: DateTime<Utc>) -> Self {
        Self {
            id: id.to_owned(),
            name: name.to_owned(),
            status: SagaStatus::Running,
            started_at: now,
            ended_at: None,
            result: None,
            problem: None,
            stuck_since: None,
            failing: None,
            run_id,
            inputs: Vec::new(),
            refusals: BTreeMap::new(),
            replies: Vec::new(),
            own_status: None,
            earlier_runs: 0,
            start_input: None,
            has_run_journal: false,
            parent: None,
            is_detached: false,
            open_receipts: BTreeMap::new(),
            seen_events: BTreeMap::new(),
            holds: Holds::default(),
            conversation: Some(Conversation::default()),
            unsent: BTreeSet::new(),
            tag: None,
            trace: trace::current(),
            stuck_by: None,
            is_unreadable: false,
        }
    }

    pub(crate) fn from_item(item: &Item) -> Result<Self> {
        let info: Self = decode(&item.key, &item.data)?;
        Ok(Self { id: item.key.clone(), ..info })
    }

    /// As [`from_item`](Self::from_item), but a state that cannot be decoded becomes the problem of the saga.
    pub(crate) fn describe(item: &Item, is_finished: bool) -> Self {
        Self::from_item(item).unwrap_or_else(|error| Self::unreadable(item, &error, is_finished))
    }

    fn unreadable(item: &Item, error: &Error, is_finished: bool) -> Self {
        let state: Value = serde_json::from_slice(&item.data).unwrap_or_default();
        let started_at = state["started_at"].as_i64().and_then(DateTime::from_timestamp_millis);
        let name = state["name"].as_str().unwrap_or_default();
        let status = match state["status"].as_str() {
            _ if !is_finished => SagaStatus::Stuck,
            Some("compensated") => SagaStatus::Compensated,
            _ => SagaStatus::Completed,
        };
        let info = Self::new(&item.key, name, Uuid::nil(), started_at.unwrap_or_default());
        let mut info = Self { status, is_unreadable: true, ..info };
        info.show_breakage(Some(format!("{error:?}")));
        info
    }

    pub(crate) const fn run_id(&self) -> Uuid {
        self.run_id
    }

    pub(crate) const fn is_unreadable(&self) -> bool {
        self.is_unreadable
    }

    pub(crate) fn encode(&self) -> Bytes {
        encode(self)
    }

    pub(crate) fn replies(&self) -> &[ReplyAddress] {
        &self.replies
    }

    /// Adds an address, unless it is known. If there are too many, the oldest is removed.
    pub(crate) fn add_reply(&mut self, reply: ReplyAddress) {
        if !self.replies.contains(&reply) {
            let excess = (self.replies.len() + 1).saturating_sub(MAX_REPLIES);
            self.replies.drain(..excess);
            self.replies.push(reply);
        }
    }

    pub(crate) fn update_replies(&mut self, stored: &Self) {
        self.replies.clone_from(&stored.replies);
    }

    pub(crate) fn update(&mut self, progress: &Progress, now: DateTime<Utc>) {
        self.reassess(progress);
        if self.status.is_final() {
            self.ended_at = Some(now);
            self.result.clone_from(&progress.end);
            self.inputs.retain(|input| input.as_signal().is_some());
            self.hold_back_undos();
            self.seen_events.clear();
            self.trace.clear();
            self.holds = Holds::default();
        } else {
            (self.ended_at, self.result) = (None, None);
        }
    }

    /// Gives the next request of an effect a new idempotency key, because the service would repeat its refusal.
    pub(crate) fn add_refusal(&mut self, step: StepId) {
        *self.refusals.entry(step).or_default() += 1;
    }

    pub(crate) fn has_refusal(&self, step: StepId) -> bool {
        self.refusals.contains_key(&step)
    }

    /// Returns the idempotency key of an effect. It is short enough for external systems.
    pub(crate) fn idempotency_key(&self, effect: Effect) -> String {
        let (step, undo) = match effect {
            Effect::Execute(step) if self.holds.refusals.contains_key(&step) => {
                return self.last_call_key(step);
            }
            Effect::Execute(step) => (step, ""),
            Effect::Undo(step) => (step, "/undo"),
        };
        let refusals = self.refusals.get(&step).map_or(String::new(), |count| format!("/{count}"));
        format!("{}/{step}{undo}{refusals}", self.run_id)
    }

    /// Returns the key with which a call before the pivot was last sent.
    pub(crate) fn last_call_key(&self, step: StepId) -> String {
        repeated_key(self.call_key(step), self.holds.refusals.get(&step).copied().unwrap_or(0))
    }

    /// Returns the keys before the [last one](Self::last_call_key).
    pub(crate) fn earlier_call_keys(&self, step: StepId) -> Vec<String> {
        let refusals = self.holds.refusals.get(&step).copied().unwrap_or(0);
        (0..refusals).map(|earlier| repeated_key(self.call_key(step), earlier)).collect()
    }

    /// Returns the first idempotency key of a step that may have to be undone.
    pub(crate) fn call_key(&self, step: StepId) -> String {
        format!("{}/{step}", self.run_id)
    }
}

pub(super) fn next_run_id(run: Uuid) -> Uuid {
    derived_id([run.as_bytes().as_slice()])
}
