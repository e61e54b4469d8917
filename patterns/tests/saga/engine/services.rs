use std::collections::BTreeMap;

use crate::{
    HandlerError,
    saga::{Outcome, StepId},
};
use serde_json::json;

/// Services that handle each idempotency key once, and reject a step that arrives after its undo.
#[derive(Default)]
pub(crate) struct Services {
    pub steps: BTreeMap<StepId, StepRecord>,
    /// All effects in order.
    pub effects: Vec<ServiceEffect>,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum StepRecord {
    Done(Outcome),
    Rejected(HandlerError),
    Undone,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ServiceEffect {
    pub step: StepId,
    pub is_undo: bool,
    pub action: String,
}

impl Services {
    pub(crate) fn execute(&mut self, step: StepId, action: String, is_rejected: bool) -> Outcome {
        let record = self.steps.entry(step).or_insert_with(|| {
            if is_rejected {
                return StepRecord::Rejected(HandlerError::rejected("SOLD_OUT", "none are left"));
            }
            let sum = action.bytes().fold(7, |sum, byte| (sum * 31 + u64::from(byte)) % 1_000);
            self.effects.push(ServiceEffect { step, is_undo: false, action });
            StepRecord::Done(Ok(json!(sum)))
        });
        match record {
            StepRecord::Done(outcome) => outcome.clone(),
            StepRecord::Rejected(error) => Err(error.clone()),
            StepRecord::Undone => Err(HandlerError::rejected("UNDONE", "the step was undone")),
        }
    }

    pub(crate) fn undo(&mut self, step: StepId, action: String) {
        if let Some(StepRecord::Done(_)) = self.steps.insert(step, StepRecord::Undone) {
            self.effects.push(ServiceEffect { step, is_undo: true, action });
        }
    }

    pub(crate) fn has_effect(&self, step: StepId) -> bool {
        matches!(self.steps.get(&step), Some(StepRecord::Done(_)))
    }
}
