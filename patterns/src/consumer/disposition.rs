//! What a pattern asks for, and the choice of how the consume loop does it. Nothing here has an effect.

use std::time::Duration;

use postrider_core::{
    Capabilities, Error, ErrorKind, MAX_DELAY, Overflow, Queue, QueueKind, clamp_setting,
};

use crate::{error::HandlerError, io::is_limited};

/// The longest time for which a message that has no work to do occupies a handler.
pub(crate) const MAX_HOLD: Duration = Duration::from_secs(1);

/// The shortest time for which a postponed message is held, so that its handler cannot spin.
const MIN_HOLD: Duration = Duration::from_millis(1);

/// The sum of the delays between the attempts of an ordered message. Later attempts follow immediately.
pub(crate) const MAX_TOTAL_DELAY: Duration = Duration::from_secs(15 * 60);

/// The delay of a message for other consumers doubles each time, because they may be down for long.
const MIN_PASS_DELAY: Duration = Duration::from_millis(50);
pub(crate) const MAX_PASS_DELAY: Duration = Duration::from_secs(30);

/// The time between the attempts during an outage is half of its age, within these limits.
const MIN_OUTAGE_DELAY: Duration = Duration::from_millis(100);
pub(crate) const MAX_OUTAGE_DELAY: Duration = Duration::from_secs(30);

/// After this time, messages make way for others, which the outage may not affect.
const SHORT_OUTAGE: Duration = Duration::from_secs(10);

pub(crate) fn outage_delay(lasted: Duration) -> Duration {
    (lasted / 2).clamp(MIN_OUTAGE_DELAY, MAX_OUTAGE_DELAY)
}

/// The result of one attempt.
#[derive(Debug)]
pub(crate) enum Disposition {
    Ack,
    /// It waits in a store.
    Parked,
    /// Another attempt can follow at once, and no failure counts.
    Release,
    Retry(Duration),
    /// Neither done nor failed.
    Postpone(Duration),
    /// A store or the broker has failed the handler, which is no failure of the message.
    Outage(HandlerError),
    /// The message itself says when it is due, so it may return earlier.
    NotDue(Duration),
    /// It is meant for the other consumers of a shared queue.
    Pass,
    /// Another release of the program may have a handler. If none takes it, it is dead-lettered with this error.
    NoHandler(HandlerError),
    DeadLetter(HandlerError),
}

/// How a failed message gets its next attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Requeue {
    /// It returns to its queue, which counts the failure.
    Counted,
    /// A copy has the failures in a header. For adopted and provisioned queues.
    Copied,
    /// It is held, because a copy would push another message out of a full queue.
    Held,
    /// It is held, because nothing else counts its failures. They start again with each delivery.
    InProcess,
}

impl Requeue {
    /// `queue` is an adopted or provisioned one, if its arguments are known.
    pub(super) fn on(queue: Option<&Queue>, max_retries: u32, broker: &Capabilities) -> Self {
        let Some(queue) = queue else { return Self::Copied };
        let counts = queue.kind == QueueKind::Quorum
            && match queue.delivery_limit {
                Some(limit) => limit > max_retries,
                None => !broker.drops_at_negative_limit,
            };
        // Before RabbitMQ 4.3, the transport would need delay queues, and cannot do without them.
        if counts && (broker.uncounted_release || !broker.provisioned) {
            Self::Counted
        } else if drops_head(queue) {
            Self::Held
        } else {
            Self::Copied
        }
    }
}

pub(super) fn drops_head(queue: &Queue) -> bool {
    is_limited(queue) && queue.overflow == Overflow::DropHead
}

/// The properties of a queue and its consumer on which the choice depends.
#[derive(Debug, Clone, Copy)]
pub(super) struct QueueRules {
    pub(super) requeue: Requeue,
    /// Whether a message that left would return behind later ones of its key.
    pub(super) is_ordered: bool,
    /// Whether the queue ends with this process, so that a delayed copy might never find it.
    pub(super) is_temporary: bool,
    /// Whether a release counts toward a delivery limit.
    pub(super) counts_releases: bool,
    /// An error can ask for a longer delay, which would block a handler for too long.
    pub(super) max_retry_hold: Duration,
    /// How long a message waits for an instance with a handler.
    pub(super) handler_wait: Duration,
}

impl QueueRules {
    fn keeps_waiting_messages(&self) -> bool {
        self.is_ordered || self.is_temporary || self.requeue == Requeue::Held
    }
}

/// Why a copy was not stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Refusal {
    Closed,
    /// The broker cannot delay it, at least not now. A copy without a delay may be stored.
    NoDelay,
    /// The broker is unavailable, or has reached a limit.
    Outage,
    /// The queue is full, the user may not write to it, or the copy is too large.
    NoCopy,
}

impl Refusal {
    pub(super) fn of(error: &Error, is_delayed: bool) -> Self {
        use ErrorKind::{Closed, TimedOut, Unavailable, Unknown};
        let is_outage = matches!(error.kind(), Unavailable | TimedOut | Unknown);
        match error.kind() {
            Closed => Self::Closed,
            _ if is_delayed && (is_outage || is_lasting(error)) => Self::NoDelay,
            _ if is_outage => Self::Outage,
            _ => Self::NoCopy,
        }
    }
}

/// Whether the next copy would fail too. A full queue also rejects a message, but only the broker's text shows the cause.
pub(super) fn is_lasting(error: &Error) -> bool {
    let causes = ["ACCESS_REFUSED", "unauthorized-access", "refused for user"];
    // A provisioned topology may lack the delay queues.
    matches!(error.kind(), ErrorKind::Unauthorized | ErrorKind::Unsupported | ErrorKind::NotFound)
        || causes.iter().any(|cause| error.message().contains(cause))
}

/// What has happened to a message before the choice.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct History {
    /// That of the last copy for the same disposition.
    pub(super) refusal: Option<Refusal>,
    /// How long it has waited for another consumer, in all processes.
    pub(super) waited: Duration,
    /// How long this delivery was held between retries.
    pub(super) held: Duration,
    /// How long the current outage has lasted, for all messages of the loop.
    pub(super) outage: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Ack,
    /// The broker counts a failure, and delays the message.
    Retry(Duration),
    /// Returns the message to its queue, `after` a wait in the process.
    Return {
        after: Duration,
    },
    /// Publishes a copy with a `delay`, `after` a wait in the process. If that is refused, the choice is made again.
    Copy {
        after: Duration,
        delay: Duration,
    },
    /// Keeps the delivery, and makes the next attempt after this time.
    Hold(Duration),
    DeadLetter,
}

pub(super) fn choose(disposition: &Disposition, queue: &QueueRules, history: History) -> Action {
    let pass_delay = history.waited.saturating_add(MIN_PASS_DELAY).min(MAX_PASS_DELAY);
    match *disposition {
        _ if history.refusal == Some(Refusal::Closed) => Action::Return { after: Duration::ZERO },
        Disposition::Release | Disposition::Parked if queue.is_ordered => Action::Hold(MAX_HOLD),
        Disposition::Ack | Disposition::Parked => Action::Ack,
        Disposition::Release => Action::Return { after: Duration::ZERO },
        Disposition::DeadLetter(_) => Action::DeadLetter,
        Disposition::Retry(delay) => retry(delay, queue, history),
        Disposition::Postpone(delay) => {
            let copy = copy(delay, history.refusal).filter(|_| !queue.keeps_waiting_messages());
            copy.unwrap_or(Action::Hold(delay.max(MIN_HOLD)))
        }
        Disposition::Outage(_) => wait_for_outage(queue, history),
        Disposition::NotDue(delay) => make_way(delay, queue, history),
        Disposition::Pass => make_way(pass_delay, queue, history),
        Disposition::NoHandler(_) => match queue.handler_wait.saturating_sub(history.waited) {
            rest if rest.is_zero() || queue.is_temporary => Action::DeadLetter,
            rest => make_way(pass_delay.min(rest), queue, history),
        },
    }
}

fn retry(delay: Duration, queue: &QueueRules, history: History) -> Action {
    let at_most = |setting, max| clamp_setting(setting, delay, Duration::ZERO..=max);
    match queue.requeue {
        _ if queue.is_ordered => {
            let rest = MAX_TOTAL_DELAY.saturating_sub(history.held);
            Action::Hold(at_most("retry delay of an ordered message", rest))
        }
        Requeue::Counted => Action::Retry(delay),
        Requeue::Copied if history.refusal.is_none() => {
            Action::Copy { after: Duration::ZERO, delay: at_most("retry delay", MAX_DELAY) }
        }
        _ => Action::Hold(at_most("HandlerError::retry_after", queue.max_retry_hold)),
    }
}

/// A message occupies its handler before each copy. Otherwise a whole backlog would run against the outage at full speed.
fn wait_for_outage(queue: &QueueRules, history: History) -> Action {
    let delay = outage_delay(history.outage);
    match history.refusal {
        _ if history.outage < SHORT_OUTAGE || queue.keeps_waiting_messages() => Action::Hold(delay),
        None => Action::Copy { after: MAX_HOLD, delay },
        Some(Refusal::NoDelay) => Action::Copy { after: MAX_HOLD, delay: Duration::ZERO },
        Some(_) => Action::Hold(delay),
    }
}

/// For a message that can wait for hours, and so must not occupy a handler.
fn make_way(delay: Duration, queue: &QueueRules, history: History) -> Action {
    match copy(delay, history.refusal) {
        // There it has no handler while it is held.
        _ if queue.is_ordered => Action::Hold(delay),
        Some(copy) => copy,
        // The queue could drop it at its delivery limit.
        None if queue.counts_releases => Action::DeadLetter,
        None => Action::Return { after: MAX_HOLD },
    }
}

/// A copy that the broker cannot delay circulates in its queue until it is due.
fn copy(delay: Duration, refusal: Option<Refusal>) -> Option<Action> {
    let (after, delay) = match refusal {
        None => (Duration::ZERO, delay.min(MAX_DELAY)),
        Some(Refusal::NoDelay) => (delay.min(MAX_HOLD), Duration::ZERO),
        Some(Refusal::Outage) => (MAX_HOLD, Duration::ZERO),
        Some(Refusal::NoCopy | Refusal::Closed) => return None,
    };
    Some(Action::Copy { after, delay })
}

#[cfg(test)]
mod tests;
