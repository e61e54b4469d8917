use std::collections::BTreeMap;

use postrider_patterns::{
    HandlerError,
    saga::{Outcome, StepId},
};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;

type Call<S> = dyn Fn(&mut S, Value, &str) -> Outcome;

/// A handler of the test, and whether its service recognises repeated calls.
pub(super) struct Handler<S> {
    call: Box<Call<S>>,
    pub(super) is_idempotent: bool,
}

impl<S> Handler<S> {
    pub(super) fn once<P: DeserializeOwned, R: Serialize>(
        handler: impl Fn(&mut S, P, &str) -> Result<R, HandlerError> + 'static,
    ) -> Self {
        Self { is_idempotent: true, ..Self::repeated(handler) }
    }

    pub(super) fn repeated<P: DeserializeOwned, R: Serialize>(
        handler: impl Fn(&mut S, P, &str) -> Result<R, HandlerError> + 'static,
    ) -> Self {
        let call = move |state: &mut S, params, key: &str| {
            let reply = handler(state, serde_json::from_value(params)?, key)?;
            Ok(serde_json::to_value(reply)?)
        };
        Self { call: Box::new(call), is_idempotent: false }
    }

    fn apply(&self, state: &mut S, params: Value, key: &str) -> Outcome {
        (self.call)(state, params, key)
    }
}

/// The services that a saga calls.
pub(super) struct Services<S> {
    pub(super) state: S,
    /// The last result of each step at idempotent services.
    records: BTreeMap<StepId, Record>,
    /// Steps whose handler has run, in this order.
    pub(super) handled: Vec<StepId>,
    /// Whether a handler has returned an error.
    pub(super) has_failed: bool,
}

enum Record {
    Handled(Outcome),
    Undone,
}

impl<S> Services<S> {
    pub(super) const fn new(state: S) -> Self {
        Self { state, records: BTreeMap::new(), handled: Vec::new(), has_failed: false }
    }

    /// Rejects a call, unless it was handled before.
    pub(super) fn reject(&mut self, step: StepId) -> Option<Outcome> {
        if self.handled.contains(&step) {
            return None;
        }
        let rejection = Err(HandlerError::rejected("REJECTED", "the call is rejected"));
        self.records.insert(step, Record::Handled(rejection.clone()));
        Some(rejection)
    }

    pub(super) fn execute(
        &mut self,
        step: StepId,
        handler: &Handler<S>,
        params: Value,
        key: &str,
    ) -> Outcome {
        match self.records.get(&step) {
            Some(Record::Handled(outcome)) if !is_retryable(outcome) => return outcome.clone(),
            Some(Record::Undone) => {
                return Err(HandlerError::rejected("UNDONE", "the step was undone"));
            }
            _ => {}
        }
        let mut outcome = handler.apply(&mut self.state, params, key);
        self.has_failed |= outcome.is_err();
        if self.handled.contains(&step) {
            outcome = outcome.map_err(HandlerError::after_failed_run);
        } else {
            self.handled.push(step);
        }
        if handler.is_idempotent {
            self.records.insert(step, Record::Handled(outcome.clone()));
        }
        outcome
    }

    pub(super) fn has_succeeded(&self, step: StepId) -> bool {
        matches!(self.records.get(&step), Some(Record::Handled(Ok(_))))
    }

    /// `is_recorded` is whether the service of the step is idempotent.
    pub(super) fn undo(
        &mut self,
        step: StepId,
        is_recorded: bool,
        handler: &Handler<S>,
        params: Value,
        key: &str,
    ) -> Outcome {
        let is_needed = match self.records.insert(step, Record::Undone) {
            Some(Record::Handled(Err(error))) => !error.rules_out_effects(),
            Some(Record::Handled(Ok(_))) => true,
            Some(Record::Undone) => !handler.is_idempotent,
            None => !is_recorded,
        };
        if is_needed { handler.apply(&mut self.state, params, key) } else { Ok(Value::Null) }
    }
}

/// Whether a service handles the call again after this result.
pub(super) fn is_retryable(outcome: &Outcome) -> bool {
    outcome.as_ref().is_err_and(|error| error.class().is_retryable())
}
