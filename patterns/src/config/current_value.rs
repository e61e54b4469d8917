//! Decides whether to apply a received value, without I/O.

use std::{
    fmt,
    ops::Range,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use postrider_core::Message;
use serde::de::DeserializeOwned;
use tokio::sync::watch;

use super::{
    ConfigStats, Rejection, Versioned,
    history::Entry,
    wire::{self, Version},
};
use crate::{codec::Codec, error::shorten};

pub(super) type Check<T> = dyn Fn(&T) -> Result<(), String> + Send + Sync;

#[derive(Debug, Default)]
pub(super) struct ReaderState(Mutex<(ConfigStats, Option<Rejection>)>);

impl ReaderState {
    pub(super) fn lock(&self) -> MutexGuard<'_, (ConfigStats, Option<Rejection>)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Applied,
    Rejected,
    Unchanged,
    Stale,
    Invalid,
}

pub(super) struct CurrentValue<T> {
    values: watch::Sender<Option<Arc<Versioned<T>>>>,
    checks: Vec<Arc<Check<T>>>,
    state: Arc<ReaderState>,
    seen: Option<Version>,
}

impl<T> fmt::Debug for CurrentValue<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CurrentValue").field("seen", &self.seen).finish_non_exhaustive()
    }
}

impl<T: DeserializeOwned> CurrentValue<T> {
    pub(super) fn new(
        values: watch::Sender<Option<Arc<Versioned<T>>>>,
        checks: Vec<Arc<Check<T>>>,
        state: Arc<ReaderState>,
    ) -> Self {
        Self { values, checks, state, seen: None }
    }

    pub(super) fn version(&self) -> Option<u64> {
        self.version_or_default().filter(|version| *version > 0)
    }

    /// The default has the version 0.
    pub(super) fn version_or_default(&self) -> Option<u64> {
        self.values.borrow().as_ref().map(|value| value.version)
    }

    /// The highest version that was applied or rejected.
    pub(super) const fn seen(&self) -> Option<&Version> {
        self.seen.as_ref()
    }

    pub(super) fn rejection(&self) -> Option<Rejection> {
        self.state.lock().1.clone()
    }

    pub(super) fn update(&mut self, message: &Message) -> Outcome {
        let outcome = self.apply(message);
        let stats = &mut self.state.lock().0;
        match outcome {
            Outcome::Stale => stats.stale += 1,
            Outcome::Invalid => stats.invalid += 1,
            // Applied and rejected values are counted before anyone can see them.
            Outcome::Applied | Outcome::Rejected | Outcome::Unchanged => {}
        }
        outcome
    }

    fn apply(&mut self, message: &Message) -> Outcome {
        let Some(version_id) = Version::of(message) else { return Outcome::Invalid };
        match self.seen.as_ref().map(|seen| version_id.cmp(seen)) {
            Some(std::cmp::Ordering::Less) => return Outcome::Stale,
            Some(std::cmp::Ordering::Equal) => return Outcome::Unchanged,
            _ => {}
        }
        let version = version_id.version;
        self.seen = Some(version_id);
        match self.decode_and_check(message.content_type.as_deref(), &message.body) {
            Ok(value) => {
                let mut state = self.state.lock();
                state.0.applied += 1;
                state.1 = None;
                drop(state);
                self.values.send_replace(Some(Arc::new(Versioned { version, value })));
                Outcome::Applied
            }
            Err(reason) => {
                self.reject(version, &reason);
                Outcome::Rejected
            }
        }
    }

    pub(super) fn reject(&self, version: u64, reason: &str) {
        let reason = shorten(reason).to_owned();
        tracing::warn!(version, reason, "configuration value rejected");
        let mut state = self.state.lock();
        state.0.rejected += 1;
        state.1 = Some(Rejection { version, reason });
    }

    /// Returns the versions between the one in use and a rejected one. A malformed value may be later than all.
    pub(super) fn missed(&self) -> Range<u64> {
        let rejected = self.seen.as_ref().map_or(u64::MAX, |seen| seen.version);
        self.version().unwrap_or(0) + 1..self.rejection().map_or(0, |_| rejected)
    }

    /// Applies the newest valid value that was [missed](Self::missed). The rejection stays.
    pub(super) fn fall_back(&self, history: &[Entry]) {
        let missed = self.missed();
        let valid = history.iter().filter(|it| missed.contains(&it.version)).find_map(|entry| {
            let value = self.decode_and_check(entry.content_type.as_deref(), &entry.body()?);
            Some(Versioned { version: entry.version, value: value.ok()? })
        });
        if let Some(valid) = valid {
            self.state.lock().0.applied += 1;
            self.values.send_replace(Some(Arc::new(valid)));
        }
    }

    fn decode_and_check(&self, content_type: Option<&str>, body: &[u8]) -> Result<T, String> {
        let value: T = Codec::decode_within(content_type, body, wire::VALUES)
            .map_err(|error| error.to_string())?;
        let check = || self.checks.iter().try_for_each(|check| check(&value));
        match catch_unwind(AssertUnwindSafe(check)) {
            Ok(Ok(())) => Ok(value),
            Ok(Err(reason)) => Err(reason),
            Err(_panic) => Err("the check panicked".to_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        pin::pin,
        sync::OnceLock,
        task::{Context, Wake, Waker},
    };

    use super::*;
    use crate::message::headers;

    fn message(version: i64, id: &'static str, body: &'static str) -> Message {
        Message::new(body)
            .with_type("config.value")
            .with_message_id(id)
            .with_content_type("application/json")
            .with_header(headers::CONFIG_VERSION, version)
    }

    fn current_value() -> CurrentValue<u32> {
        let small: Arc<Check<u32>> = Arc::new(|value| match value {
            13 => panic!("unlucky"),
            0..=100 => Ok(()),
            _ => Err(format!("{value} is over 100")),
        });
        CurrentValue::new(watch::Sender::new(None), vec![small], Arc::default())
    }

    #[test]
    fn applies_only_newer_values() {
        let mut current_value = current_value();
        let values = current_value.values.subscribe();
        let value = || values.borrow().as_deref().map(|it| (it.version, it.value));
        assert_eq!(current_value.update(&message(2, "b", "2")), Outcome::Applied);
        assert_eq!(current_value.update(&message(1, "c", "1")), Outcome::Stale);
        assert_eq!(current_value.update(&message(2, "b", "2")), Outcome::Unchanged);
        assert_eq!(current_value.update(&message(2, "a", "3")), Outcome::Stale);
        assert_eq!(value(), Some((2, 2)));
        assert_eq!(current_value.update(&message(2, "c", "4")), Outcome::Applied);
        assert_eq!(value(), Some((2, 4)));
    }

    #[test]
    fn counts_a_value_before_it_wakes_watchers() {
        struct Watcher(Arc<ReaderState>, OnceLock<u64>);

        impl Wake for Watcher {
            fn wake(self: Arc<Self>) {
                self.1.get_or_init(|| self.0.lock().0.applied);
            }
        }

        let mut current_value = current_value();
        let mut values = current_value.values.subscribe();
        let watcher = Arc::new(Watcher(current_value.state.clone(), OnceLock::new()));
        let mut changed = pin!(values.changed());
        let waker = Waker::from(watcher.clone());
        assert!(changed.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
        current_value.update(&message(1, "a", "1"));
        assert_eq!(watcher.1.get(), Some(&1));
    }

    #[test]
    fn keeps_the_old_value_after_a_rejection() {
        let mut current_value = current_value();
        let values = current_value.values.subscribe();
        assert_eq!(current_value.update(&message(1, "a", "7")), Outcome::Applied);
        for (version, body, reason) in [
            (2, "101", "101 is over 100"),
            (3, "13", "the check panicked"),
            (4, "\"text\"", "cannot decode the body as json"),
        ] {
            assert_eq!(current_value.update(&message(version, "a", body)), Outcome::Rejected);
            let rejection = current_value.rejection().unwrap();
            assert_eq!(rejection.version, u64::try_from(version).unwrap());
            assert!(rejection.reason.starts_with(reason), "{}", rejection.reason);
            assert_eq!(current_value.version(), Some(1));
        }
        assert_eq!(current_value.update(&message(4, "a", "\"text\"")), Outcome::Unchanged);
        assert_eq!(current_value.update(&message(3, "a", "8")), Outcome::Stale);
        assert_eq!(current_value.update(&message(5, "a", "9")), Outcome::Applied);
        assert_eq!(current_value.rejection(), None);
        assert_eq!(values.borrow().as_deref().map(|it| it.value), Some(9));
        let stats = current_value.state.lock().0;
        assert_eq!((stats.applied, stats.rejected, stats.stale), (2, 3, 1));
    }

    #[test]
    fn ignores_invalid_messages() {
        let mut current_value = current_value();
        for invalid in [
            Message::new("1"),
            Message::new("1").with_type("config.value"),
            message(0, "a", "1"),
            message(-1, "a", "1"),
            message(i64::MAX, "a", "1"),
            message(1, "a", "1").with_header(headers::CONFIG_VERSION, "one"),
        ] {
            assert_eq!(current_value.update(&invalid), Outcome::Invalid, "{invalid:?}");
        }
        assert_eq!(current_value.update(&message(1, "a", "1")), Outcome::Applied);
        assert_eq!(current_value.state.lock().0.invalid, 6);
    }
}
