//! What waits in the state of a saga until that receives it.

use chrono::{
    DateTime, Utc,
    serde::{ts_milliseconds, ts_milliseconds_option},
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use uuid::Uuid;

use super::{
    display::short,
    journal::{Outcome, StepId, whole_millis},
};
use crate::error::{HandlerError, codes};

/// A signal, a result or the command of an operator. Any process can store it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Input {
    Signal {
        name: String,
        value: Value,
        /// Stored signals can lack it.
        #[serde(default, with = "ts_milliseconds_option", skip_serializing_if = "Option::is_none")]
        sent_at: Option<DateTime<Utc>>,
        /// The input of the saga that gets the signal if this one ends without reading it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        next_input: Option<Box<(Value,)>>,
    },
    Cancel(HandlerError),
    /// A step was undone by hand.
    Skip(StepId),
    /// The result of a step was found out by hand.
    Answer(StepId, Value),
    /// A signal with a key or a reply.
    Request {
        name: String,
        value: Value,
        #[serde(with = "ts_milliseconds")]
        sent_at: DateTime<Utc>,
        receipt: Uuid,
        /// The receipt of the signal that this one undoes.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        undoes: Option<Uuid>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        next_input: Option<Box<(Value,)>>,
    },
    Ended(StepId, Box<End>),
    /// The parent has cancelled or undone its step.
    #[serde(rename = "recall")]
    CancelByParent,
    /// The task of a step has failed, and must be submitted again.
    Rerun(StepId),
}

/// The end of a child or a task, or the arrival of an event.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct End {
    pub(crate) outcome: Outcome,
    #[serde(with = "ts_milliseconds")]
    pub(crate) at: DateTime<Utc>,
    /// Whether a cancellation would change nothing, so that this also answers one.
    pub(crate) is_settled: bool,
    /// For an event, its topic and its place there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) seen: Option<(Uuid, Seen)>,
    /// Set if a declared restore may have caused the failure. The saga holds it until then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) held_until: Option<DateTime<Utc>>,
}

/// The last event of a topic that a saga has received.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Seen {
    pub(crate) position: i64,
    /// Until when the event is kept.
    #[serde(with = "ts_milliseconds")]
    pub(crate) until: DateTime<Utc>,
}

/// A step of one run of a saga.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct StepAddress {
    pub(crate) saga: String,
    pub(crate) run_id: Uuid,
    pub(crate) step: StepId,
}

impl End {
    pub(crate) fn settled(outcome: Outcome, at: DateTime<Utc>) -> Self {
        Self { outcome, at: whole_millis(at), is_settled: true, seen: None, held_until: None }
    }
}

impl Input {
    /// Returns the name and the value of a signal.
    pub(crate) fn as_signal(&self) -> Option<(&str, &Value)> {
        match self {
            Self::Signal { name, value, .. } | Self::Request { name, value, .. } => {
                Some((name, value))
            }
            _ => None,
        }
    }

    /// The tuple distinguishes the input null from none.
    pub(crate) fn next_input(&self) -> Option<&Value> {
        match self {
            Self::Signal { next_input, .. } | Self::Request { next_input, .. } => {
                Some(&next_input.as_ref()?.0)
            }
            _ => None,
        }
    }

    pub(crate) const fn receipt(&self) -> Option<Uuid> {
        match self {
            Self::Request { receipt, .. } => Some(*receipt),
            _ => None,
        }
    }

    /// Returns the time that decides its race with a sleep.
    pub(crate) fn time(&self) -> Option<DateTime<Utc>> {
        match self {
            Self::Signal { sent_at, .. } => *sent_at,
            Self::Request { sent_at, .. } => Some(*sent_at),
            Self::Ended(_, end) => Some(end.at),
            _ => None,
        }
    }

    pub(crate) fn describe(&self) -> String {
        match self {
            Self::Signal { name, value, .. } | Self::Request { name, value, .. } => {
                format!("signal '{name}' {}", short(value))
            }
            Self::Cancel(reason) => format!("cancel: {}", reason.message()),
            Self::Skip(step) => format!("skip the undo of step {step}"),
            Self::Answer(step, value) => format!("answer step {step} with {}", short(value)),
            Self::Ended(step, _) => format!("the end of step {step}"),
            Self::Rerun(step) => format!("rerun the task of step {step}"),
            Self::CancelByParent => "cancellation by its parent".to_owned(),
        }
    }
}

/// The result of a step that has not created its child.
pub(crate) fn id_taken() -> HandlerError {
    HandlerError::rejected(codes::SAGA_EXISTS, "another saga has the ID of the child")
}
