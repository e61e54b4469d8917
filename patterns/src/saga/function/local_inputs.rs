//! Keeps a local step from receiving the result of another one with the same name, as after a deploy that reorders a loop.
//!
//! The journal has a fingerprint of the input of each local step without a key. A single step that has ended may have another input
//! in a replay, so that most deploys need no patch.

use std::collections::BTreeMap;

use super::stuck::StuckReason;
use crate::saga::format::{Action, InputFingerprint, NUMBER_MARK, Progress, StepId, StepRequest};

/// The local steps of one run that have no key.
#[derive(Default)]
pub(crate) struct LocalInputs(BTreeMap<String, First>);

/// The first step with a name.
struct First {
    step: StepId,
    /// Steps of 0.1 have no fingerprint. Their loops go on as they have begun.
    has_fingerprint: bool,
    is_changed: bool,
}

impl LocalInputs {
    /// Adds a step that the function has started. In a replay, `recorded` is that of the journal. Returns whether their inputs differ.
    pub(crate) fn add(
        &mut self,
        step: StepId,
        request: &StepRequest,
        recorded: Option<&StepRequest>,
    ) -> Result<bool, StuckReason> {
        let is_unkeyed = request.key.as_ref().is_none_or(|key| key.starts_with(NUMBER_MARK));
        let (Action::Run(name), true) = (&request.action, is_unkeyed) else { return Ok(false) };
        let is_changed = recorded.is_some_and(|it| it.input != request.input);
        let Some(first) = self.0.get(name) else {
            let has_fingerprint = request.input.is_some();
            self.0.insert(name.clone(), First { step, has_fingerprint, is_changed });
            return Ok(is_changed);
        };
        let is_unknown = request.input == Some(InputFingerprint::UNKNOWN);
        if is_changed || first.is_changed {
            Err(StuckReason::ChangedInput { name: name.clone() })
        } else if is_unknown && first.has_fingerprint && recorded.is_none() {
            Err(StuckReason::RepeatedWithoutKey { name: name.clone() })
        } else {
            Ok(false)
        }
    }

    /// Fails if a step would run again under its key, but with another input.
    pub(crate) fn check_running(&self, progress: &Progress) -> Result<(), StuckReason> {
        let found = self.0.iter().find(|(_, it)| it.is_changed && progress.is_running(it.step));
        found.map_or(Ok(()), |(name, _)| Err(StuckReason::ChangedInput { name: name.clone() }))
    }
}
