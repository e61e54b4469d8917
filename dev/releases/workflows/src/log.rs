//! Records the effects of handlers and steps.

use std::collections::BTreeSet;

use postrider_compat_jobs::support::TIMEOUT;
use tokio::{sync::watch, time::timeout};

/// A set, because a handler may run twice.
#[derive(Clone, Default)]
pub(crate) struct Log(watch::Sender<BTreeSet<String>>);

impl Log {
    pub(crate) fn add(&self, effect: String) {
        self.0.send_modify(|effects| _ = effects.insert(effect));
    }

    /// Waits for these effects, and checks that there were no others.
    pub(crate) async fn expect(&self, effects: &[&str]) {
        let expected: BTreeSet<String> = effects.iter().map(|&it| it.to_owned()).collect();
        let mut seen = self.0.subscribe();
        drop(timeout(TIMEOUT, seen.wait_for(|seen| seen.is_superset(&expected))).await);
        assert_eq!(*seen.borrow(), expected);
    }
}
