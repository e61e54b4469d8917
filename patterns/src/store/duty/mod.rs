//! Runs duties: repeated work on a store that no caller awaits, such as claiming sagas or deleting old records.
//!
//! A pattern provides the function for one round. All duties follow these rules:
//!
//! - **Waking.** A duty waits for a wake-up, an alarm, or due items. The duties of a store [share one poll](board).
//! - **Failing.** A failed round is repeated after a short pause, and only the first failure in a row is a warning.
//! - **Reporting.** Lasting failures and unreadable items are [problems](report) of each service with the store.
//! - **Stopping.** A stop does not interrupt a round, because the store could still complete its claim.
//!
//! The [table] gives each kind of item its duty. Work with a loop of its own, such as a relay, only uses a [`Reporter`].

mod alarms;
mod board;
mod report;
mod sweep;
mod table;
mod watch;

use std::{
    future::pending,
    mem,
    pin::{Pin, pin},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use futures_util::FutureExt;
use postrider_core::{Env, Error, ErrorKind, Result, sync::lock};
use tokio::{
    sync::Notify,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

pub use self::table::claimed_kinds;
pub(crate) use self::table::{TaskPlace, task_places};
pub(crate) use self::{
    alarms::Alarms,
    board::Board,
    report::{Reporter, Trouble},
    watch::{Known, known},
};
use super::{Item, Lane, Pace, Store, Topics, WakeUps};
use crate::background::Backoff;

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(1));

/// The longest pause between a wake-up and its round under a steady load. Without it, each commit would cause a claim. It is
/// random, so that each instance has the same chance.
const MAX_GATHER_TIME: Duration = Duration::from_millis(40);

/// When the next round follows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Next {
    Now,
    /// When there may be work.
    Idle,
    /// As `Idle`, but after this time at the latest.
    Within(Duration),
}

impl Next {
    pub(crate) const fn now_if(has_more: bool) -> Self {
        if has_more { Self::Now } else { Self::Idle }
    }
}

/// The work for the due items of one kind.
#[derive(Debug)]
pub(crate) struct Duty<'a> {
    reporter: Reporter,
    kind: &'static str,
    rest: Duration,
    is_prompt: bool,
    alarms: Option<&'a Alarms>,
    /// Ends the gathering, if there is one.
    known_work: Option<(&'a Notify, &'a Env)>,
    pace: Mutex<Pace>,
    claimed: Mutex<Claimed>,
}

/// The last claim of the current round.
#[derive(Debug, Default)]
struct Claimed {
    keys: Vec<String>,
    lease: Duration,
}

impl<'a> Duty<'a> {
    /// Creates a duty that starts a round within the poll interval after an item has become due.
    pub(crate) fn new(store: &Arc<dyn Store>, kind: &'static str) -> Self {
        Self {
            reporter: Reporter::new(store, table::failure(kind)).about(kind),
            kind,
            rest: Duration::ZERO,
            is_prompt: false,
            alarms: None,
            known_work: None,
            pace: Mutex::default(),
            claimed: Mutex::default(),
        }
    }

    /// Sets the least time between a round that is idle and the next one, unless an alarm rings.
    pub(crate) const fn resting(mut self, rest: Duration) -> Self {
        self.rest = rest;
        self
    }

    /// Also starts a round after each commit that makes an item of its kind due, in any process.
    pub(crate) const fn prompt(mut self) -> Self {
        self.is_prompt = true;
        self
    }

    /// As [`prompt`](Self::prompt), but under a steady load waits a moment for more work, unless this process has announced its own.
    pub(crate) const fn gathering(mut self, known_work: &'a Notify, env: &'a Env) -> Self {
        self.known_work = Some((known_work, env));
        self.prompt()
    }

    pub(crate) const fn with_alarms(mut self, alarms: &'a Alarms) -> Self {
        self.alarms = Some(alarms);
        self
    }

    pub(crate) fn store(&self) -> &Arc<dyn Store> {
        self.reporter.board().store()
    }

    /// Whether a poll of the store has failed within this time.
    pub(crate) fn has_seen_outage(&self, time: Duration) -> bool {
        self.reporter.board().failed_at().is_some_and(|it| it.elapsed() < time)
    }

    /// Claims due items, in all lanes without `lanes`. If the round then fails, that counts as a failure of these items.
    pub(crate) async fn claim(
        &self,
        lanes: Option<&[Lane]>,
        owner: Uuid,
        lease: Duration,
        max: usize,
    ) -> Result<Vec<Item>> {
        let items = self.store().claim_in(self.kind, lanes, owner, lease, max).await?;
        let keys = items.iter().take(report::MAX_ITEMS).map(|it| it.key.clone()).collect();
        *self.claimed.lock().unwrap_or_else(PoisonError::into_inner) = Claimed { keys, lease };
        Ok(items)
    }

    /// Reports an item of this round if it could not be decoded. It then stays in the store.
    pub(crate) fn readable<T>(&self, item: &Item, decoded: Result<T>) -> Option<T> {
        decoded.inspect_err(|error| self.unreadable(&item.key, error)).ok()
    }

    pub(crate) fn unreadable(&self, key: &str, error: &Error) {
        let mut claimed = self.claimed.lock().unwrap_or_else(PoisonError::into_inner);
        claimed.keys.retain(|it| it != key);
        self.reporter.unreadable(key, claimed.lease, error);
    }

    /// Records the result of a round.
    pub(crate) fn check<T>(&self, result: Result<T>) -> Option<T> {
        let Claimed { keys, lease } =
            mem::take(&mut *self.claimed.lock().unwrap_or_else(PoisonError::into_inner));
        self.reporter.check_items(&keys, lease, result)
    }

    /// Runs rounds until `stop`, the first one at once.
    pub(crate) async fn run<F>(&self, stop: &CancellationToken, round: impl Fn() -> F)
    where
        F: Future<Output = Result<Next>>,
    {
        self.run_or(stop, pending::<()>, round).await;
    }

    /// As [`run`](Self::run). The end of `wake` also starts a round.
    pub(crate) async fn run_or<W: Future + Send, F>(
        &self,
        stop: &CancellationToken,
        wake: impl Fn() -> W,
        round: impl Fn() -> F,
    ) where
        F: Future<Output = Result<Next>>,
    {
        let (mut work, mut backoff) = (self.store().subscribe(Topics::work(self.kind)), BACKOFF);
        while !stop.is_cancelled() {
            work.take();
            let result = round().await;
            let is_conflict = result.as_ref().is_err_and(|it| it.kind() == ErrorKind::Conflict);
            let limit = match self.check(result) {
                Some(Next::Now) => {
                    backoff = BACKOFF;
                    continue;
                }
                Some(Next::Within(limit)) => Some(limit),
                Some(Next::Idle) => None,
                None if is_conflict => Some(backoff.next_delay()),
                None => {
                    stop.run_until_cancelled(backoff.wait()).await;
                    continue;
                }
            };
            if !is_conflict {
                backoff = BACKOFF;
            }
            self.wait(&mut work, stop, pin!(wake().map(drop)), limit).await;
        }
    }

    /// Waits for the next round. It is not generic, so that all duties share its code.
    async fn wait(
        &self,
        work: &mut WakeUps,
        stop: &CancellationToken,
        wake: Pin<&mut (dyn Future<Output = ()> + Send)>,
        limit: Option<Duration>,
    ) {
        let woken = async {
            tokio::select! {
                biased;
                () = self.wait_for_work(work) => {}
                () = wake => {}
            }
            self.gather().await;
        };
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            () = self.alarm() => {}
            () = woken => {}
            () = async { sleep(limit.unwrap_or_default()).await }, if limit.is_some() => {}
        }
    }

    async fn wait_for_work(&self, work: &mut WakeUps) {
        let board = self.reporter.board();
        if !self.rest.is_zero() {
            sleep(self.rest).await;
        }
        let polled = async {
            sleep(self.store().poll_interval(self.kind).saturating_sub(self.rest_if_polled()))
                .await;
            board.wait_for(self.kind, self.rest, |it| it.is_due).await;
        };
        tokio::select! {
            biased;
            _woken = work.next(), if self.is_prompt || !board.is_polled() => {}
            () = polled => {}
        }
    }

    /// The interval of a store in memory is the time until its next item is due.
    fn rest_if_polled(&self) -> Duration {
        if self.reporter.board().is_polled() { self.rest } else { Duration::ZERO }
    }

    async fn gather(&self) {
        if let Some((known, env)) = self.known_work
            && !lock(&self.pace).delay(Pace::WAKE_UPS).is_zero()
        {
            let time = MAX_GATHER_TIME.mul_f64(env.random_unit());
            let _elapsed = timeout(time, known.notified()).await;
        }
    }

    async fn alarm(&self) {
        match self.alarms {
            Some(alarms) => alarms.next().await,
            None => pending().await,
        }
    }
}
