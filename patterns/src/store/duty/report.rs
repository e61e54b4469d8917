//! Logs the failures of background work, and decides which of them are problems.
//!
//! A failed item returns only after its lease, and the rounds in between succeed. So each item has its own series of failures.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use postrider_core::{Env, Error, ErrorKind, Escaped, Result};
use tokio::time::Instant;
use tracing::field::display;

use super::Board;
use crate::store::Store;

/// Failures that recur for this time are a problem.
const PATIENCE: Duration = Duration::from_secs(30);

/// Work that has not failed again for this time has ended, or is paused.
const OUTDATED_AFTER: Duration = Duration::from_secs(75);

/// The time that a duty may need to claim an item again, after its lease has ended.
const CLAIM_TIME: Duration = Duration::from_secs(20);

/// Other instances also claim an item, so its series outlasts its report by this time.
const MEMORY: Duration = Duration::from_secs(10 * 60);

/// For this time after a failed poll, all work fails for the same reason, so one warning is enough.
const OUTAGE_TIME: Duration = Duration::from_secs(2);

/// For each duty: the items that are remembered, and the unreadable ones that are named.
pub(super) const MAX_ITEMS: usize = 256;
const MAX_NAMED: usize = 5;

const MAX_CAUSE_BYTES: usize = 500;

/// By the text of the failure, and its subject.
#[derive(Default)]
pub(super) struct Reports(BTreeMap<(&'static str, String), Report>);

#[derive(Default)]
struct Report {
    /// Of the rounds that have claimed nothing.
    rounds: Option<Series>,
    items: BTreeMap<String, Series>,
}

struct Series {
    first: Instant,
    last: Instant,
    shown_until: Instant,
    cause: Arc<str>,
    is_unreadable: bool,
}

/// Why background work does not go on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Trouble {
    pub(crate) subject: String,
    pub(crate) message: String,
}

impl Series {
    fn new(error: &Error, shown_for: Duration) -> Self {
        let (now, shown_until) = (Env::system().now(), Env::system().deadline(shown_for));
        let cause = Escaped(error).to_string();
        let cause = cause[..cause.floor_char_boundary(MAX_CAUSE_BYTES)].into();
        Self { first: now, last: now, shown_until, cause, is_unreadable: false }
    }

    fn after(&self, earlier: Option<&Self>) -> Self {
        let first = earlier.map_or(self.first, |it| it.first);
        Self { first, cause: Arc::clone(&self.cause), ..*self }
    }

    fn is_shown(&self) -> bool {
        Env::system().now() < self.shown_until
    }
}

impl Report {
    fn is_failing(&self) -> bool {
        self.rounds.iter().chain(self.items.values()).any(|it| it.is_shown() && !it.is_unreadable)
    }

    fn add_item(&mut self, key: &str, failure: &Series) {
        if self.items.len() >= MAX_ITEMS && !self.items.contains_key(key) {
            // An item that has failed once may merely have shared its round with the cause.
            let is_minor =
                |it: &Series| !it.is_shown() || (it.first == it.last && !it.is_unreadable);
            let minor = self.items.iter().filter(|it| is_minor(it.1)).min_by_key(|it| it.1.last);
            let Some(minor) = minor.map(|it| it.0.clone()) else { return };
            self.items.remove(&minor);
        }
        self.items.insert(key.to_owned(), failure.after(self.items.get(key)));
    }

    fn messages(&self, (failure, subject): (&str, &str), counted_from: Instant) -> Vec<String> {
        let lasted = |it: &Series| it.last.saturating_duration_since(it.first.max(counted_from));
        let (unreadable, failed): (Vec<_>, Vec<_>) =
            self.items.iter().filter(|it| it.1.is_shown()).partition(|it| it.1.is_unreadable);
        let rounds = self.rounds.iter().filter(|it| it.is_shown()).map(|it| (None, it));
        let failed = rounds.chain(failed.into_iter().map(|(key, it)| (Some(key), it)));
        let longest = failed.max_by_key(|it| lasted(it.1)).filter(|it| lasted(it.1) >= PATIENCE);
        let longest = longest.map(|(key, it)| {
            let key = key.map(|it| format!(", such as '{}'", Escaped(it))).unwrap_or_default();
            format!("{failure} for {} seconds{key}: {}", lasted(it).as_secs(), it.cause)
        });
        let unreadable = unreadable.into_iter().take(MAX_NAMED).map(|(key, it)| {
            format!(
                "{failure}, because the item '{}' of the kind '{subject}' is unreadable; run the release that has stored it, \
                 or delete it: {}",
                Escaped(key),
                it.cause
            )
        });
        longest.into_iter().chain(unreadable).collect()
    }
}

impl Board {
    /// Failures before `counted_from` do not count, as during an outage of the whole store.
    pub(crate) fn troubles(&self, counted_from: Instant) -> Vec<Trouble> {
        let mut troubles = Vec::new();
        for ((failure, subject), report) in &self.reports().0 {
            let messages = report.messages((failure, subject), counted_from).into_iter();
            troubles.extend(messages.map(|message| Trouble { subject: subject.clone(), message }));
        }
        troubles
    }
}

/// Records the results of repeated work on a store.
#[derive(Debug, Clone)]
pub(crate) struct Reporter {
    board: Arc<Board>,
    key: (&'static str, String),
}

impl Reporter {
    /// `failure` names the work that is left, such as "events not read".
    pub(crate) fn new(store: &Arc<dyn Store>, failure: &'static str) -> Self {
        Self { board: Board::of(store), key: (failure, String::new()) }
    }

    /// Keeps it apart from other work with the same text.
    pub(crate) fn about(mut self, subject: &str) -> Self {
        subject.clone_into(&mut self.key.1);
        self
    }

    pub(crate) fn board(&self) -> &Board {
        &self.board
    }

    /// Call it after each attempt. Work that fails must try again within a minute, or its problem ends.
    pub(crate) fn check<T>(&self, result: Result<T>) -> Option<T> {
        self.check_items(&[], Duration::ZERO, result)
    }

    pub(super) fn check_items<T>(
        &self,
        keys: &[String],
        lease: Duration,
        result: Result<T>,
    ) -> Option<T> {
        match &result {
            Ok(_) => self.succeed(keys),
            Err(error) => self.fail(keys, lease, error),
        }
        result.ok()
    }

    fn succeed(&self, keys: &[String]) {
        let mut reports = self.board.reports();
        let Some(report) = reports.0.get_mut(&self.key) else { return };
        report.rounds = None;
        for key in keys {
            report.items.remove(key);
        }
        report.items.retain(|_, it| it.shown_until.elapsed() < MEMORY);
        if report.items.is_empty() {
            reports.0.remove(&self.key);
        }
    }

    fn fail(&self, keys: &[String], lease: Duration, error: &Error) {
        let is_outage = self.board.failed_at().is_some_and(|it| it.elapsed() < OUTAGE_TIME);
        let mut reports = self.board.reports();
        let is_logged = is_outage && reports.0.values().any(Report::is_failing);
        let report = reports.0.entry(self.key.clone()).or_default();
        // A conflict is usual if several instances share the work.
        let is_news = !is_logged && !report.is_failing() && error.kind() != ErrorKind::Conflict;
        if keys.is_empty() {
            let earlier = report.rounds.take().filter(Series::is_shown);
            report.rounds = Some(Series::new(error, OUTDATED_AFTER).after(earlier.as_ref()));
        } else {
            let failure = Series::new(error, lease.saturating_add(CLAIM_TIME));
            report.rounds = None;
            keys.iter().for_each(|key| report.add_item(key, &failure));
        }
        drop(reports);
        let failure = self.key.0;
        let subject = Some(&self.key.1).filter(|it| !it.is_empty()).map(|it| display(Escaped(it)));
        if is_news {
            tracing::warn!(error = %Escaped(error), subject, "{failure}; retrying");
        } else {
            tracing::debug!(error = %Escaped(error), subject, "{failure}; retrying");
        }
    }

    /// Reports an item of the kind that it is [about](Self::about), until a little after `lease`.
    pub(crate) fn unreadable(&self, key: &str, lease: Duration, error: &Error) {
        let failure = Series::new(error, lease.saturating_add(CLAIM_TIME));
        let mut reports = self.board.reports();
        let report = reports.0.entry(self.key.clone()).or_default();
        let is_known = report.items.get(key).is_some_and(|it| it.is_unreadable);
        report.add_item(key, &Series { is_unreadable: true, ..failure });
        let is_news = !is_known && report.items.contains_key(key);
        drop(reports);
        if is_news {
            let (kind, key) = (&self.key.1, Escaped(key));
            tracing::error!(error = %Escaped(error), kind, %key, "item of the store is unreadable");
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;
    use crate::store::InMemoryStore;

    const LEASE: Duration = Duration::from_secs(10);

    fn reporter() -> (Reporter, impl Fn() -> Vec<String>) {
        let store: Arc<dyn Store> = Arc::new(InMemoryStore::default());
        let (reporter, start) = (Reporter::new(&store, "mail not sent"), Env::system().now());
        let board = Board::of(&store);
        (reporter, move || board.troubles(start).into_iter().map(|it| it.message).collect())
    }

    fn failure() -> Result<()> {
        Err(Error::new(ErrorKind::Unavailable, "commit", "it is locked"))
    }

    #[tokio::test(start_paused = true)]
    async fn failures_in_a_row_are_a_problem_from_30_seconds_until_a_success() {
        let (reporter, problems) = reporter();
        for second in 0..=30 {
            reporter.check(failure());
            assert_eq!(problems().is_empty(), second < 30);
            sleep(Duration::from_secs(1)).await;
        }
        assert!(problems()[0].starts_with("mail not sent for 30 seconds: "));
        assert_eq!(reporter.board().troubles(Env::system().now()), []);
        reporter.check(Ok(()));
        assert!(problems().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn an_item_that_keeps_failing_is_a_problem_although_others_succeed() {
        let (reporter, problems) = reporter();
        for round in 0..4 {
            assert!(problems().is_empty());
            let innocent = (0..MAX_ITEMS / 2).map(|it| format!("{round}/{it}"));
            let keys: Vec<_> = ["bad".to_owned()].into_iter().chain(innocent).collect();
            reporter.check_items(&keys, LEASE, failure());
            reporter.check_items(&["good".to_owned()], LEASE, Ok(()));
            sleep(LEASE).await;
        }
        assert!(problems()[0].contains("30 seconds, such as 'bad'"));
        // Another instance has handled it.
        sleep(CLAIM_TIME).await;
        assert!(problems().is_empty());
    }
}
