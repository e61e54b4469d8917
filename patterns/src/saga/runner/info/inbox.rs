//! Keeps commands, results and events in the state of a saga until its function has received them.

use std::mem;

use chrono::{DateTime, TimeDelta, Utc};
use postrider_core::{Error, ErrorKind, Result};
use uuid::Uuid;

use super::{MAX_COMMANDS, SagaInfo};
use crate::saga::{
    Action, Outcome, Progress, StepId,
    runner::{
        commands::{Command, End, Seen},
        storage::encode,
    },
};

const MAX_COMMAND_BYTES: usize = 256 * 1024;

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
    pub(in crate::saga::runner) fn add_command(&mut self, command: Command) -> Result<()> {
        if command.as_signal().is_none() {
            if !self.commands.contains(&command) {
                if let Command::Answer(step, _) = command {
                    self.remove_results(|of| of == step);
                }
                self.commands.push(command);
            }
            return Ok(());
        }
        let signals: Vec<_> =
            self.commands.iter().chain([&command]).filter(|it| it.as_signal().is_some()).collect();
        let (count, bytes) = (signals.len(), encode(&signals).len());
        if count <= MAX_COMMANDS && bytes <= MAX_COMMAND_BYTES {
            self.commands.push(command);
            return Ok(());
        }
        let oldest = self.unread_signals().next().map(|(name, _)| {
            format!(". The oldest is '{name}'; a signal stays until the function receives it")
        });
        let reason = format!(
            "{count} signals with {bytes} bytes would be waiting for the saga; the maximum is \
             {MAX_COMMANDS} with {MAX_COMMAND_BYTES} bytes. Retry when the saga has received some of them{}",
            oldest.unwrap_or_default()
        );
        Err(Error::new(ErrorKind::Rejected, "command", reason).with_context("saga", &self.id))
    }

    /// Adds the end of a step. Returns whether it replaces an earlier one.
    pub(in crate::saga::runner) fn add_end(&mut self, step: StepId, end: End) -> bool {
        let earlier =
            self.commands.iter().position(|it| matches!(it, Command::Ended(of, _) if *of == step));
        let (is_settled, command) = (end.is_settled, Command::Ended(step, Box::new(end)));
        match earlier {
            // A redriven task has failed for another reason, which may be an answer.
            Some(earlier) if fails_otherwise(&self.commands[earlier], &command) => {
                drop(self.commands.remove(earlier));
            }
            // The success of a child can arrive after the end of its recall.
            Some(earlier) if !is_settled || self.commands[earlier] == command => return false,
            Some(earlier) => drop(self.commands.remove(earlier)),
            None => {}
        }
        self.commands.push(command);
        earlier.is_some()
    }

    pub(in crate::saga::runner) fn remove_results(&mut self, of: impl Fn(StepId) -> bool) {
        self.commands.retain(
            |it| !matches!(it, Command::Answer(step, _) | Command::Ended(step, _) if of(*step)),
        );
    }

    /// Returns the command with the result that a step receives.
    pub(in crate::saga::runner) fn result_of(&self, step: StepId) -> Option<&Command> {
        self.commands
            .iter()
            .find(|it| matches!(it, Command::Answer(of, _) | Command::Ended(of, _) if *of == step))
    }

    pub(in crate::saga::runner) fn commands(&self) -> &[Command] {
        &self.commands
    }

    /// Returns the events that the function has not received, with their steps and topics.
    pub(in crate::saga::runner) fn events(&self) -> impl Iterator<Item = (StepId, Uuid, &End)> {
        self.commands.iter().filter_map(|it| match it {
            Command::Ended(step, end) => Some((*step, end.seen?.0, &**end)),
            _ => None,
        })
    }

    pub(in crate::saga::runner) fn remove_events(&mut self, topic: Uuid) {
        let is_of_topic = |end: &End| end.seen.is_some_and(|it| it.0 == topic);
        self.commands.retain(|it| !matches!(it, Command::Ended(_, end) if is_of_topic(end)));
    }

    /// Returns the position of the last event of a topic that has reached the saga, or 0.
    pub(in crate::saga::runner) fn last_event(&self, topic: Uuid) -> i64 {
        let waiting = self.events().filter(|it| it.1 == topic).filter_map(|it| Some(it.2.seen?.1));
        let all = waiting.chain(self.seen_events.get(&topic).copied());
        all.map(|it| it.position).max().unwrap_or(0)
    }

    /// Whether the state shows which events of a topic the saga has received.
    pub(in crate::saga::runner) fn remembers(&self, topic: Uuid) -> bool {
        self.seen_events.len() < MAX_EXPIRED_TOPICS || self.seen_events.contains_key(&topic)
    }

    /// Removes the oldest topics without kept events, if there are too many.
    pub(in crate::saga::runner) fn forget_old_topics(&mut self, now: DateTime<Utc>) {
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
    pub(in crate::saga::runner) fn remove_unwanted(&mut self, progress: &Progress) {
        self.remove_results(|step| !progress.is_running(step));
    }

    /// Returns the receipts of the signals that the saga has not read.
    pub(in crate::saga::runner) fn unread_receipts(&self) -> impl Iterator<Item = Uuid> {
        self.split_commands().0.iter().filter_map(Command::receipt)
    }

    pub(in crate::saga::runner) const fn has_commands(&self) -> bool {
        !self.commands.is_empty()
    }

    pub(in crate::saga::runner) fn take_commands(&mut self) -> Vec<Command> {
        mem::take(&mut self.commands)
    }

    /// Returns the commands that were added after those of `earlier`. `None` if others were removed.
    pub(in crate::saga::runner) fn commands_since(&self, earlier: &Self) -> Option<&[Command]> {
        self.commands.strip_prefix(earlier.commands.as_slice())
    }

    /// Keeps a command until the function has received its value.
    pub(in crate::saga::runner) fn keep_command(&mut self, command: Command) {
        self.commands.push(command);
    }

    /// Removes a command after the function has received its value as the result of a step.
    pub(in crate::saga::runner) fn remove_received(
        &mut self,
        step: StepId,
        action: &Action,
        outcome: &Outcome,
    ) {
        let is_received = |command: &Command| match (command, command.as_signal()) {
            // A typed step passes over the signals that it cannot decode.
            (_, Some((name, value))) => {
                matches!(action, Action::Signal(it) if it == name)
                    && outcome.iter().all(|it| it == value)
            }
            (Command::Answer(of, _) | Command::Ended(of, _), _) => *of == step,
            _ => false,
        };
        match self.commands.iter().position(is_received).map(|oldest| self.commands.remove(oldest))
        {
            Some(Command::Request { receipt, .. }) => {
                self.open_receipts.insert(step, receipt);
            }
            Some(Command::Ended(_, end)) => {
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
}

fn fails_otherwise(earlier: &Command, later: &Command) -> bool {
    let (Command::Ended(_, earlier), Command::Ended(_, later)) = (earlier, later) else {
        return false;
    };
    let (Err(first), Err(second)) = (&earlier.outcome, &later.outcome) else { return false };
    !earlier.is_settled && (first.code(), earlier.held_until) != (second.code(), later.held_until)
}
