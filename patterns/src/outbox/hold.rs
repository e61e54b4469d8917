use std::time::Duration;

use postrider_core::watch;
use tokio::time::timeout;

/// Keeps a relay from publishing until the subscriptions of its program are declared. Clones share their state.
#[derive(Debug, Clone)]
pub(crate) struct Hold {
    state: watch::Sender<State>,
    grace: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// The program may have no service, so the hold ends after the grace.
    Grace,
    /// A service will release the hold.
    Extended,
    /// The service has not started. The program may try again within the grace.
    Abandoned,
    Released,
}

/// Extends a [`Hold`] until it is released or dropped.
#[derive(Debug)]
pub(crate) struct HoldExtension(watch::Sender<State>);

impl Hold {
    pub(crate) fn new(grace: Duration) -> Self {
        let state = if grace.is_zero() { State::Released } else { State::Grace };
        Self { state: watch::Sender::new(state), grace }
    }

    pub(crate) fn extend(&self) -> HoldExtension {
        let extension = HoldExtension(self.state.clone());
        extension.change(State::Extended);
        extension
    }

    pub(super) fn release(&self) {
        self.state.send_replace(State::Released);
    }

    pub(super) fn is_released(&self) -> bool {
        *self.state.borrow() == State::Released
    }

    /// Whether a service has asked for the hold. Its queues may then be missing.
    pub(super) fn is_for_service(&self) -> bool {
        matches!(*self.state.borrow(), State::Extended | State::Abandoned)
    }

    pub(super) async fn released(&self) {
        let mut state = self.state.subscribe();
        loop {
            let current = *state.borrow_and_update();
            match current {
                State::Released => return,
                State::Extended => drop(state.changed().await),
                State::Grace | State::Abandoned => {
                    if timeout(self.grace, state.changed()).await.is_err() {
                        self.release();
                    }
                }
            }
        }
    }
}

impl HoldExtension {
    pub(crate) fn release(self) {
        self.change(State::Released);
    }

    fn change(&self, new: State) {
        self.0.send_if_modified(|state| {
            let is_open = *state != State::Released;
            if is_open {
                *state = new;
            }
            is_open
        });
    }
}

impl Drop for HoldExtension {
    fn drop(&mut self) {
        self.change(State::Abandoned);
    }
}
