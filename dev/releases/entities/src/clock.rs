//! Lets minutes pass without waiting for them.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use chrono::TimeDelta;
use postrider::{core::Env, prelude::*};
use postrider_compat_repairs::support::connect;

/// A clock that is two minutes behind, until it [catches up](Self::catch_up).
#[derive(Clone, Default)]
pub(crate) struct SlowClock {
    has_caught_up: Arc<AtomicBool>,
}

impl SlowClock {
    /// Returns a client with this clock, a new broker, and the store of `post`.
    pub(crate) fn connect(&self, post: &Postrider) -> Postrider {
        let has_caught_up = Arc::clone(&self.has_caught_up);
        let env = Env::system().with_clock(move || {
            let minutes = if has_caught_up.load(Ordering::Relaxed) { 0 } else { 2 };
            Some(Env::system().timestamp() - TimeDelta::minutes(minutes))
        });
        connect(post.store().unwrap(), env)
    }

    pub(crate) fn catch_up(&self) {
        self.has_caught_up.store(true, Ordering::Relaxed);
    }
}
