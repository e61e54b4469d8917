use chrono::{DateTime, Utc};
use serde_json::Value;
use thiserror::Error;

use super::comparison::Shapes;
use crate::{
    error::HandlerError,
    saga::format::{Cause, JournalEntry, Shape, StepId, StepRequest},
};

/// The reason why a saga cannot continue without an operator or new code.
///
/// The turn in which the problem appeared was not stored, and none of its steps were sent. A saga before its pivot can
/// always be cancelled, which undoes its steps. The texts name steps and fields, but quote no values.
#[derive(Debug, Clone, PartialEq, Error)]
#[non_exhaustive]
pub enum StuckReason {
    /// The function decided differently than its journal.
    #[error(
        "the saga function does not repeat its journal. After {after}, the journal has: {recorded}. The function now \
         has: {now}. If its code was changed, put the new part behind `saga.patched(..)`. Otherwise its order is \
         random: remove iterations over a HashMap, clocks and random numbers. Then retry the saga, or cancel it"
    )]
    ChangedCode {
        /// The event before the difference.
        after: String,
        /// The decisions in the journal.
        recorded: String,
        /// The decisions of the function.
        now: String,
    },
    /// Not returned: equal steps of a turn are matched by the order of their creation.
    #[error(
        "two equal steps start at the same time: {step}. After a restart, their results could be swapped. Give each \
         step its own `.key(..)`"
    )]
    EqualSteps {
        /// The step.
        step: String,
    },
    /// A local step has another input than in the journal, and is running or repeated.
    #[error(
        "the local step '{name}' has another input than in the journal, so it could receive the result of other work. If the \
         code was changed, put the new input or order behind `saga.patched(..)`. If the input varies between replays, read it in a \
         step. Then retry the saga, or cancel it"
    )]
    #[non_exhaustive]
    ChangedInput {
        /// The name of the step.
        name: String,
    },

    /// A local step is repeated, and a replay could not tell the repeats apart.
    #[error(
        "the local step '{name}' is repeated, and its input cannot be compared. After a change of the order, these steps would \
         receive the results of each other. Add `.key(..)` with the ID of the input, behind `saga.patched(..)` if sagas are running"
    )]
    #[non_exhaustive]
    RepeatedWithoutKey {
        /// The name of the step.
        name: String,
    },

    /// The function waits for something other than its steps.
    #[error(
        "the saga function waits for something other than its steps, such as a socket, a timer of tokio, a channel or \
         another task. After a restart, it would wait forever or decide differently. Use `saga.sleep` or \
         `saga.receive`, race them with `select!`, or do the work in `saga.run`. For concurrent steps, use `tokio::join!` instead of \
         `tokio::spawn`"
    )]
    ForeignWait,
    /// The function wakes itself without end.
    #[error("the saga function wakes itself without waiting for a step. Remove the busy loop")]
    NeverWaits,
    /// The function or a step failed after the pivot.
    #[error(
        "the saga failed after its pivot, so it cannot be undone: {error}. Correct the cause and retry the saga, or \
         supply the result of the failed step"
    )]
    FailedAfterPivot {
        /// The step, unless the function returned the error.
        step: Option<StepId>,
        /// The error.
        error: HandlerError,
    },
    /// A failure is [held](crate::saga::Sagas::hold_failures).
    #[error("the saga is held until {until}: {error}")]
    #[non_exhaustive]
    Held {
        /// The step, unless the function has panicked.
        step: Option<StepId>,
        /// When the function receives the failure.
        until: DateTime<Utc>,
        /// The error.
        error: HandlerError,
    },
    /// The undo of a step failed repeatedly.
    #[error(
        "step {step} cannot be undone: {undo} failed: {error}. Correct the cause and retry the saga, or undo the step \
         by hand and skip it"
    )]
    UndoFailed {
        /// The step.
        step: StepId,
        /// The call that undoes it.
        undo: String,
        /// The last error.
        error: HandlerError,
    },
    /// The journal does not start with the input of the saga.
    #[error("the journal of the saga does not start with its input. Restore the journal")]
    InvalidJournal,
    /// A call, an undo or the result of the function contains infinity or NaN.
    #[error(
        "{value} has infinity or NaN, which the JSON of the journal would store as null. Replace the number in the \
         saga function, for example by `None` or text, or cancel the saga"
    )]
    #[non_exhaustive]
    NotFinite {
        /// Names the call or result.
        value: String,
    },
    /// The journal has a patch for which the function does not ask.
    #[error(
        "the saga uses the patch '{name}', which its function does not know. Start a release that has the patch, or \
         cancel the saga. If the function has only the new code, call `saga.retire_patch(\"{name}\")` where it called \
         `saga.patched`"
    )]
    #[non_exhaustive]
    UnknownPatch {
        /// The name of the patch.
        name: String,
    },
    /// A call or an undo is too large, or has an invalid name.
    #[error("{call} cannot be sent: {reason}. Correct it in the saga function, or cancel the saga")]
    #[non_exhaustive]
    Unsendable {
        /// The call or undo.
        call: String,
        /// Why no broker or service would accept it.
        reason: String,
    },
    /// The transport lacks a capability that a step or its undo needs.
    #[error("{step} is not sent: {reason}. Or change the saga function, or cancel the saga")]
    #[non_exhaustive]
    MissingCapability {
        /// The step.
        step: String,
        /// The error that names the capability.
        reason: String,
    },
    /// The function has committed, published or called outside of a step. That had no effect.
    #[error(
        "the saga function tries to {operation} outside of its steps, which each restart would repeat. It was refused. \
         Do this in `saga.run`, or use a step such as `saga.task` or `saga.publish`"
    )]
    #[non_exhaustive]
    EffectOutsideStep {
        /// The attempted operation.
        operation: &'static str,
    },
    /// The function cannot decode an input that was stored without it.
    #[error("{error}. Deploy a function that accepts it, or cancel the saga")]
    #[non_exhaustive]
    InvalidInput {
        /// The error of the decoder.
        error: String,
    },
    /// The function waits for a type of event that its service does not receive.
    #[error(
        "the saga would wait for ever for the event '{name}'. Add `.saga_event::<Type>(..)` to its service, or cancel \
         the saga"
    )]
    #[non_exhaustive]
    UnexpectedEvent {
        /// The type of the event.
        name: String,
    },
}

impl StuckReason {
    /// Describes the difference between a recorded turn and the same turn now. `None`: the function ignored the event.
    pub(crate) fn changed(recorded: &JournalEntry, now: Option<(&JournalEntry, &Shapes)>) -> Self {
        let after = match &recorded.cause {
            Cause::Replied(step, Ok(_)) => format!("step {step} returned"),
            Cause::Replied(step, Err(error)) => format!("step {step} failed with {error}"),
            _ => "the start".to_owned(),
        };
        let ignored = || "the result is ignored".to_owned();
        Self::ChangedCode {
            after,
            recorded: decisions(recorded, None),
            now: now.map_or_else(ignored, |(now, shapes)| decisions(now, Some((shapes, recorded)))),
        }
    }
}

/// Given the shapes of `turn` and the recorded turn, it names the fields whose values differ.
fn decisions(turn: &JournalEntry, compared: Option<(&Shapes, &JournalEntry)>) -> String {
    let describe = |(position, step): (usize, &StepRequest)| {
        let name = step.action.name();
        let changed = compared.and_then(|(shapes, recorded)| {
            let earlier =
                Some(&recorded.steps.get(position)?.action).filter(|it| it.name() == name)?;
            Some(difference(shapes.steps.get(position)?, step.action.value()?, earlier.value()?))
        });
        let key = step.key.as_ref().map(|key| format!(" with the key '{key}'"));
        format!("{name}{}{}", key.unwrap_or_default(), changed.unwrap_or_default())
    };
    let mut parts: Vec<_> = turn.steps.iter().enumerate().map(describe).collect();
    parts.extend(turn.dropped.iter().map(|step| format!("drop step {step}")));
    parts.extend(turn.pivot.then(|| "pivot".to_owned()));
    parts.extend(turn.end.iter().map(|end| match end {
        Ok(_) if turn.continues_with.is_some() => "continue as a new run".to_owned(),
        Ok(value) => match compared.map(|(shapes, recorded)| (shapes, &recorded.end)) {
            Some((shapes, Some(Ok(earlier)))) => {
                format!("return{}", difference(&shapes.result, value, earlier))
            }
            _ => "return".to_owned(),
        },
        Err(error) => format!("fail with {error}"),
    }));
    if parts.is_empty() { "wait".to_owned() } else { parts.join(", ") }
}

fn difference(shape: &Shape, value: &Value, earlier: &Value) -> String {
    match shape.first_difference(value, earlier).as_deref().map(|it| it.trim_start_matches('.')) {
        None => String::new(),
        Some("") => " with another value".to_owned(),
        Some(path) => format!(" with another value in `{path:.256}`"),
    }
}
