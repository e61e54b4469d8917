//! What the duties and the waiting callers of one store share in a process: the last poll, and the reports.
//!
//! Whoever first needs a newer outlook asks the store, for all kinds that anyone has asked about and for all [watches](super::watch).

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, Mutex, MutexGuard, Weak},
    time::Duration,
};

use postrider_core::{Env, Escaped, sync::lock};
use tokio::time::{Instant, sleep_until, timeout};

use super::{report::Reports, watch::Watches};
use crate::store::{Outlook, OutlookQuery, Store, kinds::OUTBOX, needs_polling};

/// With the address of each store, which no other store can have while the board keeps it.
static BOARDS: Mutex<Vec<(usize, Weak<Board>)>> = Mutex::new(Vec::new());

pub(crate) struct Board {
    store: Arc<dyn Store>,
    poll: Mutex<Poll>,
    /// Held during a poll.
    polling: tokio::sync::Mutex<()>,
    reports: Mutex<Reports>,
    pub(super) watches: Watches,
}

#[derive(Default)]
struct Poll {
    /// By kind, with the last answer.
    queries: BTreeMap<String, (OutlookQuery, Option<Outlook>)>,
    valid_until: Option<Instant>,
    failed_at: Option<Instant>,
}

impl Board {
    pub(crate) fn of(store: &Arc<dyn Store>) -> Arc<Self> {
        let mut boards = lock(&BOARDS);
        let address = Arc::as_ptr(store).addr();
        boards.retain(|it| it.1.strong_count() > 0);
        let known = boards.iter().filter(|it| it.0 == address).find_map(|it| it.1.upgrade());
        known.unwrap_or_else(|| {
            let (poll, polling, reports, watches) = Default::default();
            let board =
                Arc::new(Self { store: Arc::clone(store), poll, polling, reports, watches });
            boards.push((address, Arc::downgrade(&board)));
            board
        })
    }

    pub(crate) fn store(&self) -> &Arc<dyn Store> {
        &self.store
    }

    pub(super) fn reports(&self) -> MutexGuard<'_, Reports> {
        lock(&self.reports)
    }

    pub(super) fn failed_at(&self) -> Option<Instant> {
        lock(&self.poll).failed_at
    }

    pub(super) fn is_polled(&self) -> bool {
        needs_polling(&*self.store)
    }

    /// Returns false if the store had nothing of this kind at most one poll interval ago. Cancellation safe.
    pub(crate) async fn may_have(&self, kind: &str) -> bool {
        self.outlook(&OutlookQuery::new(kind)).await.0.exists
    }

    /// Returns a number that changes with the items of a kind, if the store has one. Cancellation safe.
    pub(crate) async fn versions(&self, kind: &str) -> Option<u64> {
        self.outlook(&OutlookQuery::new(kind).with_versions()).await.0.mark
    }

    /// Waits until the outlook of a kind is wanted or unknown. Two looks are at least `pause` apart. Cancellation safe.
    pub(crate) async fn wait_for(
        &self,
        kind: &str,
        pause: Duration,
        is_wanted: impl Fn(Outlook) -> bool,
    ) {
        let query = OutlookQuery::new(kind);
        while let (outlook, Some(valid_until)) = self.outlook(&query).await
            && !is_wanted(outlook)
        {
            sleep_until(valid_until.max(Env::system().deadline(pause))).await;
        }
    }

    /// Also returns until when the outlook is the same, if it is shared.
    pub(super) async fn outlook(&self, query: &OutlookQuery) -> (Outlook, Option<Instant>) {
        if !self.is_polled() {
            return (Outlook::UNKNOWN, None);
        }
        if let Some(known) = self.recent(query) {
            return known;
        }
        let interval = self.store.poll_interval(OUTBOX);
        // A poll that hangs must not hold up the duties, because their own calls may succeed.
        let Ok(_polling) = timeout(interval, self.polling.lock()).await else {
            return (Outlook::UNKNOWN, None);
        };
        if self.recent(query).is_none() {
            self.poll(interval).await;
        }
        self.recent(query).unwrap_or((Outlook::UNKNOWN, None))
    }

    /// Also adds the query to the following polls.
    fn recent(&self, query: &OutlookQuery) -> Option<(Outlook, Option<Instant>)> {
        let mut poll = lock(&self.poll);
        let valid_until = poll.valid_until.filter(|it| Env::system().now() < *it);
        match poll.queries.get(&query.kind) {
            Some((known, answer)) if known.mark.is_some() || query.mark.is_none() => {
                Some(((*answer)?, Some(valid_until?)))
            }
            _ => {
                poll.queries.insert(query.kind.clone(), (query.clone(), None));
                None
            }
        }
    }

    async fn poll(&self, interval: Duration) {
        let queries: Vec<_> = lock(&self.poll).queries.values().map(|it| it.0.clone()).collect();
        let next = Env::system().deadline(interval);
        let watched = self.watches.regular_questions();
        let marks = watched.queries.len();
        let answers = self.store.outlook(&[&watched.queries[..], &queries].concat()).await;
        self.watches.answer(watched, &answers);
        // After an error, the duties make their own calls, and report what fails.
        let answers = answers.unwrap_or_else(|error| {
            tracing::debug!(error = %Escaped(&error), "store not polled");
            lock(&self.poll).failed_at = Some(Env::system().now());
            Vec::new()
        });
        let mut poll = lock(&self.poll);
        for (index, query) in queries.iter().enumerate() {
            if let Some(known) = poll.queries.get_mut(&query.kind).filter(|it| it.0 == *query) {
                known.1 = Some(answers.get(marks + index).copied().unwrap_or(Outlook::UNKNOWN));
            }
        }
        // A slow store gets a pause between two polls.
        poll.valid_until = Some(next.max(Env::system().deadline(interval / 2)));
    }
}

impl fmt::Debug for Board {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Board").finish_non_exhaustive()
    }
}
