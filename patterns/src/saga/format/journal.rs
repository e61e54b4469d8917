//! The stored form of a saga.

use std::{collections::BTreeSet, ops::Not, time::Duration};

use chrono::{DateTime, Utc, serde::ts_milliseconds};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use super::{
    encoded::Encoded, input_fingerprint::InputFingerprint, patches::SKIPPED, payload::Payload,
};
use crate::{error::HandlerError, rpc::Request};

/// The service of a call that is a command.
const COMMANDS: &str = "postrider.commands";

/// The service of a call that is a signal.
const SAGAS: &str = "postrider.sagas";

/// Precedes the number in the key of an equal step.
pub(crate) const NUMBER_MARK: &str = "#postrider-number=";

/// The saga to which a step sends a signal.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Addressee {
    pub(crate) id: String,
    pub(crate) function: String,
    /// The input with which the signal starts an absent saga.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub(crate) start: Option<Value>,
    /// Whether it also replaces a saga that has ended.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub(crate) starts_again: bool,
}

/// The parameters of a call that is a command.
#[derive(Serialize)]
pub(crate) struct CommandParams<'a, C> {
    pub(crate) aggregate_id: &'a str,
    pub(crate) data: &'a C,
}

/// The number of a step in its saga, from 0.
pub type StepId = usize;

/// The result of a step or of a saga.
///
/// The class [`Rejected`](crate::ErrorClass::Rejected) states that nothing was done. After any other error, such as a
/// timeout, a panic or an undecodable reply, the step may have been done, so the saga undoes it.
pub type Outcome = Result<Value, HandlerError>;

/// One turn of a saga function: the result that it received, and everything that it decided until it waited again.
///
/// Entries are stored as JSON, and are never rewritten. An entry with an unknown field is rejected.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct JournalEntry {
    /// The time in whole milliseconds. [`Saga::now`](crate::saga::Saga::now) returns it.
    #[serde(with = "ts_milliseconds")]
    pub at: DateTime<Utc>,
    /// What started the turn.
    pub cause: Cause,
    /// The steps that started. Their numbers follow those of earlier entries.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub steps: Vec<StepRequest>,
    /// Steps that the function dropped, for example the losers of a race.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub dropped: BTreeSet<StepId>,
    /// Names for which [`Saga::patched`](crate::saga::Saga::patched) returned true for the first time. Those that begin with
    /// `postrider.` are Postrider's own marks.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub patches: BTreeSet<String>,
    /// Whether the saga passed its pivot. Steps from this entry on cannot be undone.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub pivot: bool,
    /// The result of the function, if it returned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub end: Option<Outcome>,
    /// The input of the next run, if the saga [continues as one](crate::saga::Saga::continue_as). The result is then null.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub continues_with: Option<Value>,
    /// In the first entry, the number of earlier runs.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub earlier_runs: u64,
}

/// Keeps null apart from a missing field.
pub(super) fn present<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Value>, D::Error> {
    Value::deserialize(from).map(Some)
}

pub(crate) const fn is_zero(number: &u64) -> bool {
    *number == 0
}

impl JournalEntry {
    /// Whether the entry records an undo that has not run, because an operator has [skipped](crate::saga::SagaClient::skip) it.
    #[must_use]
    pub fn is_skipped_undo(&self) -> bool {
        self.patches.contains(SKIPPED)
    }

    pub(crate) fn skipped(mut self) -> Self {
        self.patches.insert(SKIPPED.to_owned());
        self
    }

    pub(crate) fn new(at: DateTime<Utc>, cause: Cause) -> Self {
        let (steps, dropped, patches) = (Vec::new(), BTreeSet::new(), BTreeSet::new());
        Self {
            at: whole_millis(at),
            cause,
            steps,
            dropped,
            patches,
            pivot: false,
            end: None,
            continues_with: None,
            earlier_runs: 0,
        }
    }
}

/// Removes the part that the journal cannot store. A replayed function must see the same time.
pub(crate) fn whole_millis(time: DateTime<Utc>) -> DateTime<Utc> {
    DateTime::from_timestamp_millis(time.timestamp_millis()).unwrap_or(time)
}

/// The event that a [`JournalEntry`] records.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Cause {
    /// The saga started with this input.
    Started(Value),
    /// The function received the result of a step. For a signal step, this consumes the oldest signal of its name.
    Replied(StepId, Outcome),
    /// A step was undone.
    Undone(StepId),
    /// The saga was cancelled.
    Cancelled,
    /// A child or task that the saga has [recalled](crate::saga::Progress::recalls) has ended. False if it has succeeded for good.
    Stopped(StepId, bool),
}

/// A step as the function requested it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct StepRequest {
    /// The work of the step.
    pub action: Action,
    /// Distinguishes equal steps that start in the same turn.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The call that undoes the step.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub undo: Option<Call>,
    /// The maximum number of retries. `None`: the default of the runner.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retries: Option<u32>,
    /// The timeout of each attempt. `None`: the default of the runner.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout: Option<Duration>,
    /// Whether a [closure](crate::saga::Step::undo_run) of the function undoes the step.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub has_local_undo: bool,
    /// Whether the saga only [starts](crate::saga::Step::detached) the child or task.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub is_detached: bool,
    /// Set for a local step without a key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) input: Option<InputFingerprint>,
}

impl StepRequest {
    pub(crate) const fn new(action: Action) -> Self {
        Self {
            action,
            key: None,
            undo: None,
            retries: None,
            timeout: None,
            has_local_undo: false,
            is_detached: false,
            input: None,
        }
    }

    /// Whether a call or a closure undoes the step.
    #[must_use]
    pub const fn has_undo(&self) -> bool {
        self.undo.is_some() || self.has_local_undo
    }

    /// Whether the step waits for a child, a task or an event. It is then no [effect](crate::saga::Progress::effects).
    #[must_use]
    pub const fn is_awaited(&self) -> bool {
        !self.is_detached
            && matches!(self.action, Action::Child(_) | Action::Task(_) | Action::Event { .. })
    }
}

/// The work of a step.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Action {
    /// Calls a service, or sends a [command](Call::as_command) or a [signal](Call::signalled_saga).
    Call(Call),
    /// Runs a closure of the function. The text is its name.
    Run(String),
    /// Waits until a time.
    Sleep(#[serde(with = "ts_milliseconds")] DateTime<Utc>),
    /// Waits for a signal with this name.
    Signal(String),
    /// Runs another saga.
    Child(Payload),
    /// Submits a stored task.
    Task(Payload),
    /// Publishes an event.
    Publish(Payload),
    /// Waits for an event.
    #[non_exhaustive]
    Event {
        /// The first name that its type has had.
        name: String,
        /// Its key.
        key: String,
    },
}

impl Action {
    /// Returns what a step sends that is no call.
    #[must_use]
    pub const fn payload(&self) -> Option<&Payload> {
        match self {
            Self::Child(payload) | Self::Task(payload) | Self::Publish(payload) => Some(payload),
            _ => None,
        }
    }
}

/// A call to a method of a service.
#[derive(Debug, Clone, Deserialize)]
#[serde(from = "StoredCall<String, Value>")]
#[non_exhaustive]
pub struct Call {
    /// The service.
    pub service: String,
    /// The method.
    pub method: String,
    /// The parameters.
    pub params: Value,
    /// The [version](crate::version) of the parameters, unless it is 1.
    pub version: Option<u32>,
    /// A replay also accepts these in the journal.
    pub(crate) former_names: &'static [&'static str],
    /// Set for a signal.
    pub(crate) addressee: Option<Box<Addressee>>,
    /// Set for a command to an entity. A replay does not compare it, because a release may add it.
    pub(crate) entity_type: Option<Box<str>>,
    /// While an undo is sent to the same ID as its step: the entity type of that step.
    pub(crate) undone_entity: Option<Box<str>>,
}

/// Precedes the version in a stored method.
const VERSION_MARK: &str = "#postrider-version=";

#[derive(Serialize, Deserialize)]
#[serde(rename = "Call", deny_unknown_fields)]
struct StoredCall<T, P> {
    service: T,
    method: T,
    params: P,
    /// Set if the call stands for a signal to this saga.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    saga: Option<Box<Addressee>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    entity_type: Option<Box<str>>,
}

impl Serialize for Call {
    fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let Self { service, method, params, .. } = self;
        let marked = self.version.map(|version| format!("{method}{VERSION_MARK}{version}"));
        let (method, saga) = (marked.as_ref().unwrap_or(method), self.addressee.clone());
        StoredCall { service, method, params, saga, entity_type: self.entity_type.clone() }
            .serialize(to)
    }
}

impl From<StoredCall<String, Value>> for Call {
    fn from(stored: StoredCall<String, Value>) -> Self {
        let StoredCall { service, method, params, saga, entity_type } = stored;
        let marked = method.rsplit_once(VERSION_MARK);
        let marked =
            marked.and_then(|(name, version)| Some((name.to_owned(), Some(version.parse().ok()?))));
        let (method, version) = marked.unwrap_or((method, None));
        Self {
            service,
            method,
            params,
            version,
            former_names: &[],
            addressee: saga,
            entity_type,
            undone_entity: None,
        }
    }
}

impl PartialEq for Call {
    fn eq(&self, other: &Self) -> bool {
        (&self.service, &self.method, &self.params, self.version)
            == (&other.service, &other.method, &other.params, other.version)
            && self.addressee == other.addressee
    }
}

/// What a request states about its method.
#[derive(Clone, Copy)]
pub(crate) struct Method<'a> {
    name: &'a str,
    version: Option<u32>,
    former_names: &'static [&'static str],
    entity_type: Option<&'static str>,
}

impl<'a> Method<'a> {
    pub(crate) fn of<R: Request>() -> Self {
        let version = Some(R::PARAMS_VERSION).filter(|version| *version != 1);
        Self {
            name: R::METHOD,
            version,
            former_names: R::FORMER_NAMES,
            entity_type: R::ENTITY_TYPE,
        }
    }

    pub(crate) const fn named(name: &'a str) -> Self {
        Self { name, version: None, former_names: &[], entity_type: None }
    }
}

impl Call {
    pub(crate) fn new(
        service: &str,
        Method { name: method, version, former_names, entity_type }: Method<'_>,
        params: &impl Serialize,
    ) -> Result<Encoded<Self>, HandlerError> {
        let Encoded { value: params, is_lossy } = Encoded::new(params).map_err(|error| {
            HandlerError::invalid(format!("cannot encode the call {service}.{method}: {error}"))
        })?;
        let value = Self {
            service: service.to_owned(),
            method: method.to_owned(),
            params,
            version,
            former_names,
            addressee: None,
            entity_type: entity_type.filter(|_| service == COMMANDS).map(Box::from),
            undone_entity: None,
        };
        Ok(Encoded { value, is_lossy })
    }

    pub(crate) fn command(
        command_type: Method<'_>,
        params: &CommandParams<'_, impl Serialize>,
    ) -> Result<Encoded<Self>, HandlerError> {
        Self::new(COMMANDS, command_type, params)
    }

    pub(crate) fn signal(
        to: Addressee,
        name: &str,
        signal: &impl Serialize,
    ) -> Result<Encoded<Self>, HandlerError> {
        let mut call = Self::new(SAGAS, Method::named(name), signal)?;
        call.value.addressee = Some(Box::new(to));
        Ok(call)
    }

    pub(crate) fn undoing(mut self, step: &Action) -> Self {
        let id = |call: &'_ Self| call.as_command().map(|(id, _)| id.to_owned());
        if let Action::Call(step) = step
            && id(step) == id(&self)
        {
            self.undone_entity.clone_from(&step.entity_type);
        }
        self
    }

    /// Returns the ID of the saga, if the call is a [signal](crate::saga::Saga::signal_saga). Its name is the method, and its
    /// service is `postrider.sagas`.
    #[must_use]
    pub fn signalled_saga(&self) -> Option<&str> {
        Some(&self.addressee.as_ref()?.id)
    }

    /// Returns the ID of the aggregate and the data, if the call is a [command](crate::saga::Saga::command). Its type is the
    /// method, and its service is `postrider.commands`.
    #[must_use]
    pub fn as_command(&self) -> Option<(&str, &Value)> {
        let params = Some(&self.params).filter(|_| self.service == COMMANDS)?;
        Some((params.get("aggregate_id")?.as_str()?, params.get("data")?))
    }
}
