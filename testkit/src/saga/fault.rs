use std::fmt;

use postrider_patterns::saga::{Action, Effect, Progress};

/// A fault that affects one event of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    Rejected,
    /// The call arrives only after the end of the saga.
    Lost,
    ReplyLost,
    Repeated,
    Crash,
    Cancelled,
    /// Another event comes first. The number is its position.
    Overtaken(usize),
}

impl Fault {
    /// Returns the faults that an event can have.
    pub(super) fn possible(progress: &Progress, event: Event, events: usize) -> Vec<Self> {
        let mut faults = vec![Self::Crash];
        if let Event::Effect(Effect::Execute(step)) = event
            && matches!(progress.steps[step].request.action, Action::Call(_) | Action::Run(_))
        {
            faults.push(Self::Repeated);
            if !progress.is_after_pivot(step) {
                faults.extend([Self::Rejected, Self::ReplyLost, Self::Lost]);
            }
        }
        if let Event::Effect(Effect::Execute(step)) = event
            && let request = &progress.steps[step].request
            && request.is_awaited()
            && request.action.payload().is_some()
            && !progress.is_after_pivot(step)
        {
            faults.push(Self::Rejected);
        }
        if progress.pivot.is_none() && progress.end.is_none() {
            faults.push(Self::Cancelled);
        }
        faults.extend((1..events).map(Self::Overtaken));
        faults
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Rejected => "the call is rejected",
            Self::Lost => "the call times out, and arrives late",
            Self::ReplyLost => "the call is handled, but its reply is lost",
            Self::Repeated => "the call arrives twice",
            Self::Crash => "the saga crashes before it stores the result",
            Self::Cancelled => "the saga is cancelled before it",
            Self::Overtaken(_) => "this comes before older steps",
        })
    }
}

/// Something that happens outside the saga function.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Event {
    Effect(Effect),
    /// The signal for a waiting step arrives.
    Signal(usize),
    /// A child or task ends after the saga has cancelled it.
    Recall(usize),
}
