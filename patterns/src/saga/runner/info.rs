use std::{collections::BTreeMap, mem};

use bytes::Bytes;
use chrono::{
    DateTime, Utc,
    serde::{ts_milliseconds, ts_milliseconds_option},
};
use postrider_core::{Error, ErrorKind, Result};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use uuid::Uuid;

use super::{
    failed_attempts::FailedAttempts,
    reply_address::ReplyAddress,
    storage::{decode, encode},
};
use crate::{
    error::HandlerError,
    saga::{Action, Effect, Outcome, Progress, StepId, journal::short},
    store::{Item, SagaGroup},
};

const MAX_COMMANDS: usize = 100;
const MAX_COMMAND_BYTES: usize = 256 * 1024;

/// A client that repeats its request after each restart has a new address each time.
const MAX_REPLIES: usize = 10;

/// The state of a saga.
///
/// It outlives releases. An older release rejects a state with a field that it does not know.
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
    /// second failure on, or from the first if it has timed out or must wait 5 seconds or more.
    ///
    /// [`SagaClient::status`](super::SagaClient::status) and [`list`](super::SagaClient::list) do not read it.
    #[serde(skip)]
    pub failing: Option<FailedAttempts>,
    /// Part of all idempotency keys. The ID of the saga is not unique: another program, with another store, may call the
    /// same services.
    run_id: Uuid,
    /// Commands that the saga has not received yet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    commands: Vec<Command>,
    /// How often a service has refused a step after the pivot, or an undo, so that the saga was stuck.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    refusals: BTreeMap<StepId, u32>,
    /// Clients that receive a report at the end. Only requests change them, not the saga.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    replies: Vec<ReplyAddress>,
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

    pub(super) const fn group(self) -> SagaGroup {
        match self {
            Self::Running | Self::Completed => SagaGroup::Forward,
            Self::Compensating | Self::Compensated => SagaGroup::Undone,
            Self::Stuck => SagaGroup::Stuck,
        }
    }

    fn of(progress: &Progress) -> Self {
        match &progress.end {
            Some(Ok(_)) if progress.is_finished() => Self::Completed,
            Some(Err(_)) if progress.is_finished() => Self::Compensated,
            Some(Err(_)) => Self::Compensating,
            _ => Self::Running,
        }
    }
}

/// A request to a running saga, which any process can store.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Command {
    Signal {
        name: String,
        value: Value,
        /// Earlier releases ignore this field, and drop it when they write the state.
        #[serde(default, with = "ts_milliseconds_option", skip_serializing_if = "Option::is_none")]
        sent_at: Option<DateTime<Utc>>,
    },
    Cancel(HandlerError),
    /// A step was undone by hand.
    Skip(StepId),
    /// The result of a step was found out by hand.
    Answer(StepId, Value),
}

impl SagaInfo {
    /// Describes why the saga needs attention: its [`problem`](Self::problem), or its [`failing`](Self::failing) step.
    #[must_use]
    pub fn trouble(&self) -> Option<String> {
        self.problem.clone().or_else(|| self.failing.as_ref().map(ToString::to_string))
    }

    /// Describes the signals and other commands that the saga has not received yet, the oldest first.
    #[must_use]
    pub fn waiting_commands(&self) -> Vec<String> {
        let describe = |command: &Command| match command {
            Command::Signal { name, value, .. } => format!("signal '{name}' {}", short(value)),
            Command::Cancel(reason) => format!("cancel: {}", reason.message()),
            Command::Skip(step) => format!("skip the undo of step {step}"),
            Command::Answer(step, value) => format!("answer step {step} with {}", short(value)),
        };
        self.commands.iter().map(describe).collect()
    }

    /// Whether a skip of this step waits for the saga.
    pub(super) fn will_skip(&self, step: StepId) -> bool {
        self.commands.contains(&Command::Skip(step))
    }

    pub(super) fn new(id: &str, name: &str, run_id: Uuid, now: DateTime<Utc>) -> Self {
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
            commands: Vec::new(),
            refusals: BTreeMap::new(),
            replies: Vec::new(),
            is_unreadable: false,
        }
    }

    pub(super) fn from_item(item: &Item) -> Result<Self> {
        let info: Self = decode(&item.key, &item.data)?;
        Ok(Self { id: item.key.clone(), ..info })
    }

    /// As [`from_item`](Self::from_item), but a state that cannot be decoded becomes the problem of the saga.
    pub(super) fn describe(item: &Item, is_finished: bool) -> Self {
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
        Self { status, problem: Some(format!("{error:?}")), is_unreadable: true, ..info }
    }

    pub(super) const fn run_id(&self) -> Uuid {
        self.run_id
    }

    pub(super) const fn is_unreadable(&self) -> bool {
        self.is_unreadable
    }

    pub(super) fn encode(&self) -> Bytes {
        encode(self)
    }

    /// Adds a command. A new answer replaces an earlier one that the saga could not use.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Rejected`] if too many signals are waiting. Other commands are always accepted, because they may be the
    /// only way to end the saga.
    pub(super) fn add_command(&mut self, command: Command) -> Result<()> {
        let is_signal = matches!(command, Command::Signal { .. });
        if !is_signal && self.commands.contains(&command) {
            return Ok(());
        }
        if let Command::Answer(step, _) = command {
            self.commands.retain(|other| !matches!(other, Command::Answer(of, _) if *of == step));
        }
        self.commands.push(command);
        let (count, bytes) = (self.commands.len(), encode(&self.commands).len());
        if !is_signal || (count <= MAX_COMMANDS && bytes <= MAX_COMMAND_BYTES) {
            return Ok(());
        }
        let reason = format!(
            "{count} signals with {bytes} bytes would be waiting for the saga; the maximum is \
             {MAX_COMMANDS} with {MAX_COMMAND_BYTES} bytes. Retry when the saga has received some of them"
        );
        Err(Error::new(ErrorKind::Rejected, "command", reason).with_context("saga", &self.id))
    }

    pub(super) fn replies(&self) -> &[ReplyAddress] {
        &self.replies
    }

    /// Adds an address, unless it is known. If there are too many, the oldest is removed.
    pub(super) fn add_reply(&mut self, reply: ReplyAddress) {
        if !self.replies.contains(&reply) {
            let excess = (self.replies.len() + 1).saturating_sub(MAX_REPLIES);
            self.replies.drain(..excess);
            self.replies.push(reply);
        }
    }

    pub(super) fn update_replies(&mut self, stored: &Self) {
        self.replies.clone_from(&stored.replies);
    }

    pub(super) const fn has_commands(&self) -> bool {
        !self.commands.is_empty()
    }

    pub(super) fn take_commands(&mut self) -> Vec<Command> {
        mem::take(&mut self.commands)
    }

    /// Returns the commands that were added after those of `earlier`. `None` if others were removed.
    pub(super) fn commands_since(&self, earlier: &Self) -> Option<&[Command]> {
        self.commands.strip_prefix(earlier.commands.as_slice())
    }

    /// Keeps a command until the function has received its value.
    pub(super) fn keep_command(&mut self, command: Command) {
        self.commands.push(command);
    }

    /// Removes a command after the function has received its value as the result of a step.
    pub(super) fn remove_received(&mut self, step: StepId, action: &Action) {
        let is_received = |command: &Command| match command {
            Command::Signal { name, .. } => matches!(action, Action::Signal(it) if it == name),
            Command::Answer(answered, _) => *answered == step,
            _ => false,
        };
        if let Some(oldest) = self.commands.iter().position(is_received) {
            self.commands.remove(oldest);
        }
    }

    pub(super) fn update(&mut self, progress: &Progress, now: DateTime<Utc>) {
        self.set_progressing(progress);
        if self.status.is_final() {
            self.ended_at = Some(now);
            self.result.clone_from(&progress.end);
            self.commands.clear();
        }
    }

    /// Ends the state of a stuck saga that continues.
    pub(super) fn set_progressing(&mut self, progress: &Progress) {
        self.status = SagaStatus::of(progress);
        (self.problem, self.stuck_since) = (None, None);
    }

    /// Returns since when the saga is stuck.
    pub(super) fn set_stuck(&mut self, problem: String, now: DateTime<Utc>) -> DateTime<Utc> {
        self.status = SagaStatus::Stuck;
        self.problem = Some(problem);
        *self.stuck_since.get_or_insert(now)
    }

    /// Whether callers do not have to wait for the saga any longer.
    pub(super) const fn has_outcome(&self) -> bool {
        self.status.is_final() || matches!(self.status, SagaStatus::Stuck)
    }

    /// Gives the next request of an effect a new idempotency key, because the service would repeat its refusal.
    pub(super) fn add_refusal(&mut self, step: StepId) {
        *self.refusals.entry(step).or_default() += 1;
    }

    /// Returns the idempotency key of an effect. It is short enough for external systems.
    pub(super) fn idempotency_key(&self, effect: Effect) -> String {
        let (step, undo) = match effect {
            Effect::Execute(step) => (step, ""),
            Effect::Undo(step) => (step, "/undo"),
        };
        let refusals = self.refusals.get(&step).map_or(String::new(), |count| format!("/{count}"));
        format!("{}/{step}{undo}{refusals}", self.run_id)
    }

    /// Returns the idempotency key of a call that may have to be undone. Only its undo can have been refused.
    pub(super) fn call_key(&self, step: StepId) -> String {
        format!("{}/{step}", self.run_id)
    }
}
