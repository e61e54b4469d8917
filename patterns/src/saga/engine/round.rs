//! How far a saga is in its round of planning, committing and running. [`Round::apply`] has all transitions.

use std::{mem, time::Duration};

use chrono::{DateTime, Utc};

use crate::{background::Backoff, saga::format::Effect};

/// The delays between attempts to use the store.
pub(crate) const STORE_RETRIES: Backoff =
    Backoff::new(Duration::from_millis(5), Duration::from_secs(5));

#[derive(Debug)]
pub(super) enum Phase {
    Ready,
    Searching(Search),
    Planned(Plan),
    Committing,
    Conflicted,
    CommitFailed,
    AtRest,
    Outdated,
    Lost,
}

/// The saga only waits, and is released unless its function has another wait.
#[derive(Debug)]
pub(super) struct Search {
    pub(super) until: DateTime<Utc>,
    pub(super) since: DateTime<Utc>,
    /// The plan to follow after the search. Without one, a new round begins.
    pub(super) plan: Option<Plan>,
}

/// The conclusions at the beginning of a round.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) is_paused: bool,
    pub(super) effects: Vec<Effect>,
    /// Set if it only waits, for a time or for others.
    pub(super) continues_at: Option<DateTime<Utc>>,
    pub(super) alarm: Option<DateTime<Utc>>,
    pub(super) has_report: bool,
    pub(super) catch_up: Option<DateTime<Utc>>,
}

/// The cause of a transition.
pub(super) enum RoundEvent {
    /// Nothing remains to do in this round.
    Ended,
    /// The saga has a new plan, or the rest of one.
    Planned(Plan),
    SearchBegun(Search),
    SearchEnded,
    /// The saga has changes to commit.
    Changed,
    Stored,
    /// The commit has ended or released the saga.
    StoredAtRest,
    Conflict,
    /// The commit has failed for another reason.
    NotStored,
    /// The worker is asked for the cause of a conflict.
    StateRequested,
    /// The saga has taken over a newer state.
    StateTaken,
    CommitRepeated,
    Outdated,
    Lost,
}

pub(super) struct Round {
    phase: Phase,
    /// The delays between the attempts of the current commit.
    commit_delays: Backoff,
}

impl Round {
    pub(super) const fn new() -> Self {
        Self { phase: Phase::Ready, commit_delays: STORE_RETRIES }
    }

    pub(super) const fn phase(&self) -> &Phase {
        &self.phase
    }

    pub(super) fn apply(&mut self, event: RoundEvent) {
        use RoundEvent as Event;
        if matches!(event, Event::Changed) {
            self.commit_delays = STORE_RETRIES;
        }
        self.phase = match (mem::replace(&mut self.phase, Phase::Ready), event) {
            // A report of failed attempts does not end the round.
            (Phase::Planned(plan), Event::Stored)
            | (Phase::Searching(Search { plan: Some(plan), .. }), Event::SearchEnded)
            | (_, Event::Planned(plan)) => Phase::Planned(plan),
            (_, Event::Ended | Event::SearchEnded | Event::Stored) => Phase::Ready,
            (_, Event::SearchBegun(search)) => Phase::Searching(search),
            // A sender was faster. A delay before the next attempt would only let it fill the inbox.
            (Phase::CommitFailed, Event::StateTaken)
            | (_, Event::Changed | Event::CommitRepeated) => Phase::Committing,
            (phase, Event::StateTaken) => phase,
            (_, Event::StoredAtRest) => Phase::AtRest,
            (_, Event::Conflict) => Phase::Conflicted,
            (_, Event::NotStored | Event::StateRequested) => Phase::CommitFailed,
            (_, Event::Outdated) => Phase::Outdated,
            (_, Event::Lost) => Phase::Lost,
        };
    }

    /// Takes the plan out of [`Phase::Planned`]. In other phases, it is empty.
    pub(super) fn take_plan(&mut self) -> Plan {
        match &mut self.phase {
            Phase::Planned(plan) => mem::take(plan),
            _ => Plan::default(),
        }
    }

    pub(super) fn next_commit_delay(&mut self) -> Duration {
        self.commit_delays.next_delay()
    }
}

#[cfg(test)]
mod tests {
    use super::{RoundEvent as Event, *};

    fn after(events: impl IntoIterator<Item = Event>) -> Phase {
        let mut round = Round::new();
        events.into_iter().for_each(|event| round.apply(event));
        round.phase
    }

    #[test]
    fn a_plan_outlasts_a_search_and_a_report_but_no_commit() {
        let search = |plan| {
            let now = DateTime::UNIX_EPOCH;
            Event::SearchBegun(Search { until: now, since: now, plan })
        };
        let planned = || Event::Planned(Plan::default());
        let searched = after([search(Some(Plan::default())), Event::SearchEnded]);
        assert!(matches!(searched, Phase::Planned(_)));
        assert!(matches!(after([search(None), Event::SearchEnded]), Phase::Ready));
        assert!(matches!(after([planned(), Event::Stored]), Phase::Planned(_)));
        assert!(matches!(after([planned(), Event::Changed, Event::Stored]), Phase::Ready));
    }

    #[test]
    fn a_newer_state_only_ends_the_delay_of_a_failed_commit() {
        let read = after([Event::Conflict, Event::StateRequested, Event::StateTaken]);
        assert!(matches!(read, Phase::Committing));
        assert!(matches!(after([Event::StateTaken]), Phase::Ready));
        assert!(matches!(after([Event::Lost, Event::StateTaken]), Phase::Lost));
    }
}
