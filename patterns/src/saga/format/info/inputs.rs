//! Keeps commands, results and events in the state of a saga until its function has received them.

use std::mem;

use chrono::{DateTime, TimeDelta, Utc};
use postrider_core::{Error, ErrorKind, Result};
use uuid::Uuid;

use super::{MAX_SIGNALS, SagaInfo};
use crate::{
    saga::format::{
        inputs::{End, Input, Seen},
        journal::{Action, Outcome, StepId},
        progress::Progress,
        storage::encode,
    },
    work_queue::step_task,
};

const MAX_SIGNAL_BYTES: usize = 256 * 1024;

/// So many topics stay in the state after their events have expired, to distinguish missed events from received ones.
const MAX_EXPIRED_TOPICS: usize = 64;

/// Allows for different clocks of the instances.
const SEEN_MARGIN: TimeDelta = TimeDelta::minutes(1);

impl SagaInfo {
    /// Adds a command. A new answer replaces an earlier one that the saga could not use.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Rejected`] if too many signals are waiting. Other commands are always accepted, because they may be the
    /// only way to end the saga.
    pub(crate) fn add_input(&mut self, input: Input) -> Result<()> {
        if input.as_signal().is_none() {
            if !self.inputs.contains(&input) {
                if let Input::Answer(step, _) = input {
                    self.remove_results(|of| of == step);
                }
                self.inputs.push(input);
            }
            return Ok(());
        }
        let signals: Vec<_> =
            self.inputs.iter().chain([&input]).filter(|it| it.as_signal().is_some()).collect();
        let (count, bytes) = (signals.len(), encode(&signals).len());
        if count <= MAX_SIGNALS && bytes <= MAX_SIGNAL_BYTES {
            self.inputs.push(input);
            return Ok(());
        }
        let oldest = self.unread_signals().next().map(|(name, _)| {
            format!(". The oldest is '{name}'; a signal stays until the function receives it")
        });
        let reason = format!(
            "{count} signals with {bytes} bytes would be waiting for the saga; the maximum is \
             {MAX_SIGNALS} with {MAX_SIGNAL_BYTES} bytes. Retry when the saga has received some of them{}",
            oldest.unwrap_or_default()
        );
        Err(Error::new(ErrorKind::Rejected, "command", reason).with_context("saga", &self.id))
    }

    /// Adds the end of a step. Returns whether it replaces an earlier one.
    pub(crate) fn add_end(&mut self, step: StepId, end: End) -> bool {
        let earlier =
            self.inputs.iter().position(|it| matches!(it, Input::Ended(of, _) if *of == step));
        let (is_settled, input) = (end.is_settled, Input::Ended(step, Box::new(end)));
        match earlier {
            // A redriven task has failed for another reason, which may be an answer.
            Some(earlier) if fails_otherwise(&self.inputs[earlier], &input) => {
                drop(self.inputs.remove(earlier));
            }
            // The success of a child can arrive after the end of its cancellation.
            Some(earlier) if !is_settled || self.inputs[earlier] == input => return false,
            Some(earlier) => drop(self.inputs.remove(earlier)),
            None => {}
        }
        self.inputs.push(input);
        earlier.is_some()
    }

    pub(crate) fn remove_results(&mut self, of: impl Fn(StepId) -> bool) {
        self.inputs.retain(
            |it| !matches!(it, Input::Answer(step, _) | Input::Ended(step, _) if of(*step)),
        );
    }

    /// Returns the command with the result that a step receives.
    pub(crate) fn result_of(&self, step: StepId) -> Option<&Input> {
        self.inputs
            .iter()
            .find(|it| matches!(it, Input::Answer(of, _) | Input::Ended(of, _) if *of == step))
    }

    pub(crate) fn inputs(&self) -> &[Input] {
        &self.inputs
    }

    /// Returns the events that the function has not received, with their steps and topics.
    pub(crate) fn events(&self) -> impl Iterator<Item = (StepId, Uuid, &End)> {
        self.inputs.iter().filter_map(|it| match it {
            Input::Ended(step, end) => Some((*step, end.seen?.0, &**end)),
            _ => None,
        })
    }

    pub(crate) fn remove_events(&mut self, topic: Uuid) {
        let is_of_topic = |end: &End| end.seen.is_some_and(|it| it.0 == topic);
        self.inputs.retain(|it| !matches!(it, Input::Ended(_, end) if is_of_topic(end)));
    }

    /// Returns the position of the last event of a topic that has reached the saga, or 0.
    pub(crate) fn last_event(&self, topic: Uuid) -> i64 {
        let waiting = self.events().filter(|it| it.1 == topic).filter_map(|it| Some(it.2.seen?.1));
        let all = waiting.chain(self.seen_events.get(&topic).copied());
        all.map(|it| it.position).max().unwrap_or(0)
    }

    /// Whether the state shows which events of a topic the saga has received.
    pub(crate) fn remembers(&self, topic: Uuid) -> bool {
        self.seen_events.len() < MAX_EXPIRED_TOPICS || self.seen_events.contains_key(&topic)
    }

    /// Removes the oldest topics without kept events, if there are too many.
    pub(crate) fn forget_old_topics(&mut self, now: DateTime<Utc>) {
        let excess = self.seen_events.len().saturating_sub(MAX_EXPIRED_TOPICS);
        if excess > 0 {
            let expired = self.seen_events.iter().filter(|(_, it)| it.until + SEEN_MARGIN <= now);
            let mut expired: Vec<_> = expired.map(|(topic, it)| (it.until, *topic)).collect();
            expired.sort_unstable();
            for (_, topic) in expired.iter().take(excess) {
                self.seen_events.remove(topic);
            }
        }
    }

    /// Removes the results that no step waits for any more.
    pub(crate) fn remove_unwanted(&mut self, progress: &Progress) {
        self.remove_results(|step| !progress.is_running(step));
    }

    /// Returns the receipts of the signals that the saga has not read.
    pub(crate) fn unread_receipts(&self) -> impl Iterator<Item = Uuid> {
        self.split_inputs().0.iter().filter_map(Input::receipt)
    }

    pub(crate) const fn has_inputs(&self) -> bool {
        !self.inputs.is_empty()
    }

    pub(crate) fn take_inputs(&mut self) -> Vec<Input> {
        mem::take(&mut self.inputs)
    }

    /// Returns the commands that were added after those of `earlier`. `None` if others were removed.
    pub(crate) fn inputs_since(&self, earlier: &Self) -> Option<&[Input]> {
        self.inputs.strip_prefix(earlier.inputs.as_slice())
    }

    /// Keeps a command until the function has received its value.
    pub(crate) fn keep_input(&mut self, input: Input) {
        self.inputs.push(input);
    }

    /// Removes a command after the function has received its value as the result of a step.
    pub(crate) fn remove_received(&mut self, step: StepId, action: &Action, outcome: &Outcome) {
        let is_received = |input: &Input| match (input, input.as_signal()) {
            // A typed step passes over the signals that it cannot decode.
            (_, Some((name, value))) => {
                matches!(action, Action::Signal(it) if it == name)
                    && outcome.iter().all(|it| it == value)
            }
            (Input::Answer(of, _) | Input::Ended(of, _), _) => *of == step,
            _ => false,
        };
        match self.inputs.iter().position(is_received).map(|oldest| self.inputs.remove(oldest)) {
            Some(Input::Request { receipt, .. }) => {
                self.open_receipts.insert(step, receipt);
            }
            Some(Input::Ended(_, end)) => {
                if let Some((topic, seen)) = end.seen {
                    // An earlier event may be kept longer.
                    let last = self.seen_events.entry(topic).or_insert(seen);
                    *last = Seen {
                        position: last.position.max(seen.position),
                        until: last.until.max(seen.until),
                    };
                }
            }
            _ => {}
        }
    }

    /// Whether the saga waits for a task that has failed or is lost, and so can be [rerun](crate::saga::SagaClient::rerun).
    #[must_use]
    pub fn has_failed_task(&self) -> bool {
        self.failed_tasks().next().is_some()
    }

    /// Returns the steps that wait for a failed task, with the ID of that and the time of its failure.
    pub(crate) fn failed_tasks(&self) -> impl Iterator<Item = (StepId, String, DateTime<Utc>)> {
        self.inputs().iter().filter_map(|input| match input {
            Input::Ended(step, end) if !end.is_settled && end.outcome.is_err() => {
                Some((*step, step_task::id(self.run_id(), *step), end.at))
            }
            _ => None,
        })
    }

    /// Whether each hold waits for a failed task, which no retry repeats.
    pub(crate) fn holds_only_tasks(&self) -> bool {
        let is_task = |step| self.failed_tasks().any(|(of, ..)| Some(of) == step);
        self.holds.is_holding() && self.holds.all().all(|(step, _)| is_task(step))
    }
}

fn fails_otherwise(earlier: &Input, later: &Input) -> bool {
    let (Input::Ended(_, earlier), Input::Ended(_, later)) = (earlier, later) else {
        return false;
    };
    let (Err(first), Err(second)) = (&earlier.outcome, &later.outcome) else { return false };
    !earlier.is_settled && (first.code(), earlier.held_until) != (second.code(), later.held_until)
}
