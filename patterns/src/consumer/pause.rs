//! The switch with which an operator pauses the loops of a part.

use std::{
    future::pending,
    sync::{Arc, OnceLock},
};

use postrider_core::watch;

tokio::task_local! {
    /// The switch of the part that is starting. Patterns also start without a service, so it is none of their options.
    static STARTING: PauseSwitch;
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Position {
    #[default]
    Open,
    /// The part may have been paused while the instance was not connected. Messages wait for the answer.
    Unknown,
    /// `is_late` if the prefetched messages may be newer than the pause.
    Paused { is_late: bool },
}

/// Clones share their state. The default is open.
#[derive(Debug, Clone, Default)]
pub(crate) struct PauseSwitch(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    position: watch::Sender<Position>,
    refusal: OnceLock<&'static str>,
}

impl PauseSwitch {
    /// Returns the switch of the part that is starting, or one that stays open.
    pub(crate) fn current() -> Self {
        STARTING.try_with(Self::clone).unwrap_or_default()
    }

    /// Makes this the [current](Self::current) switch while `start` runs.
    pub(crate) fn during<F: Future>(&self, start: F) -> impl Future<Output = F::Output> + use<F> {
        STARTING.scope(self.clone(), start)
    }

    /// Keeps the switch open for good.
    pub(crate) fn refuse(&self, reason: &'static str) {
        self.0.refusal.get_or_init(|| reason);
        self.0.position.send_replace(Position::Open);
    }

    pub(crate) fn refusal(&self) -> Option<&'static str> {
        self.0.refusal.get().copied()
    }

    /// Returns whether this pauses or resumes the part.
    pub(crate) fn set(&self, is_paused: bool) -> bool {
        let was_paused = self.is_paused();
        self.change(|position| match position {
            _ if !is_paused => Position::Open,
            Position::Paused { .. } => position,
            _ => Position::Paused { is_late: position == Position::Unknown },
        });
        was_paused != self.is_paused()
    }

    /// Holds the messages of an open part until the next [`set`](Self::set).
    pub(crate) fn doubt(&self) {
        self.change(|it| if it == Position::Open { Position::Unknown } else { it });
    }

    fn change(&self, next: impl FnOnce(Position) -> Position) {
        self.0.position.send_if_modified(|position| {
            let before = *position;
            if self.refusal().is_none() {
                *position = next(before);
            }
            *position != before
        });
    }

    fn position(&self) -> Position {
        *self.0.position.borrow()
    }

    pub(crate) fn is_open(&self) -> bool {
        self.position() == Position::Open
    }

    pub(crate) fn is_paused(&self) -> bool {
        matches!(self.position(), Position::Paused { .. })
    }

    /// Whether the part is paused, and has received its messages before that.
    pub(crate) fn is_paused_after_prefetch(&self) -> bool {
        self.position() == Position::Paused { is_late: false }
    }

    /// Waits until the part is paused. Cancellation safe, as the other waits.
    pub(crate) async fn paused(&self) {
        self.wait_for(|it| matches!(it, Position::Paused { .. })).await;
    }

    pub(crate) async fn opened(&self) {
        self.wait_for(|it| *it == Position::Open).await;
    }

    /// As [`opened`](Self::opened), for a part that goes on during an outage of the broker.
    pub(crate) async fn unpaused(&self) {
        self.wait_for(|it| !matches!(it, Position::Paused { .. })).await;
    }

    /// Waits until it is known whether the part may handle messages, and returns that.
    pub(crate) async fn allows(&self) -> bool {
        self.is_open() || self.wait_for(|it| *it != Position::Unknown).await == Position::Open
    }

    async fn wait_for(&self, condition: impl Fn(&Position) -> bool) -> Position {
        let found = self.0.position.subscribe().wait_for(condition).await.map(|it| *it);
        match found {
            Ok(position) => position,
            Err(_no_sender) => pending().await,
        }
    }
}
