use std::{
    collections::BTreeSet,
    mem,
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use postrider_core::{Delivery, Env, Transport};
use tokio_util::sync::CancellationToken;

use super::{
    Defaults, LastFailure, Ledger, Obstacles, PausedQueues, in_progress::InProgress,
    vanished::Vanished,
};
use crate::{
    telemetry::{System, metrics},
    version::{Known, Tolerance},
};

/// The results of a server, subscription or worker since its start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct RunStats {
    /// Acknowledged messages.
    pub acked: u64,
    /// Failed attempts that are retried.
    pub retried: u64,
    /// Dead-lettered messages.
    pub dead_lettered: u64,
    /// Messages returned to the queue without counting a failure.
    pub released: u64,
    /// Requests that were past their deadline. RPC servers only.
    pub expired: u64,
    /// Replies and task results without a receiver, or refused by the broker.
    pub replies_dropped: u64,
    /// Cancelled requests and tasks. RPC servers and workers only.
    pub cancelled: u64,
    /// Repeated requests that received the stored reply. RPC servers only.
    pub replayed: u64,
    /// Tasks with a unique key that was already in use. Workers only.
    pub duplicates: u64,
    /// Events without a handler that were [ignored](crate::Subscription::ignore_unknown_events).
    /// Subscriptions only.
    pub ignored: u64,
    /// Handlers that were cancelled because the broker took their message back after its consumer timeout. These
    /// messages also count as released.
    pub revoked: u64,
    /// Messages that were [postponed](crate::HandlerError::postpone), that wait for their time or another consumer,
    /// and tasks that a limit has parked.
    ///
    /// A postponed message has the metric outcome `postponed`. Circuit breakers, `Deduplicate`, logs and traces record no failure for it.
    /// Your own middleware can recognize it with `HandlerError::postponed`.
    ///
    /// A single message has no counter of its postponements. To count those, keep a number in your database under its message ID.
    pub postponed: u64,
}

impl RunStats {
    pub(crate) fn plus(self, other: Self) -> Self {
        Self {
            acked: self.acked + other.acked,
            retried: self.retried + other.retried,
            dead_lettered: self.dead_lettered + other.dead_lettered,
            released: self.released + other.released,
            expired: self.expired + other.expired,
            replies_dropped: self.replies_dropped + other.replies_dropped,
            cancelled: self.cancelled + other.cancelled,
            replayed: self.replayed + other.replayed,
            duplicates: self.duplicates + other.duplicates,
            ignored: self.ignored + other.ignored,
            revoked: self.revoked + other.revoked,
            postponed: self.postponed + other.postponed,
        }
    }

    pub(crate) const fn by_name(&self) -> [(&'static str, u64); 12] {
        [
            ("acked", self.acked),
            ("retried", self.retried),
            ("dead_lettered", self.dead_lettered),
            ("released", self.released),
            ("expired", self.expired),
            ("replies_dropped", self.replies_dropped),
            ("cancelled", self.cancelled),
            ("replayed", self.replayed),
            ("duplicates", self.duplicates),
            ("ignored", self.ignored),
            ("revoked", self.revoked),
            ("postponed", self.postponed),
        ]
    }

    const fn settled(&self) -> u64 {
        self.acked + self.retried + self.dead_lettered + self.released + self.postponed
    }
}

/// How a delivery was settled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Outcome {
    /// The message was handled.
    Acked,
    /// The attempt failed and the message is retried.
    Retried,
    /// The message was dead-lettered.
    DeadLettered,
    /// The message returned to its queue without counting a failure.
    Released,
    /// The message is handled later, without counting a failure.
    Postponed,
}

impl Outcome {
    /// The name of the outcome, as in [`RunStats`].
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Acked => "acked",
            Self::Retried => "retried",
            Self::DeadLettered => "dead_lettered",
            Self::Released => "released",
            Self::Postponed => "postponed",
        }
    }
}

impl From<Outcome> for Count {
    fn from(outcome: Outcome) -> Self {
        match outcome {
            Outcome::Acked => Self::Acked,
            Outcome::Retried => Self::Retried,
            Outcome::DeadLettered => Self::DeadLettered,
            Outcome::Released => Self::Released,
            Outcome::Postponed => Self::Postponed,
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Count {
    Received,
    Acked,
    Retried,
    DeadLettered,
    Released,
    Expired,
    RepliesDropped,
    Cancelled,
    Replayed,
    Duplicates,
    Ignored,
    Revoked,
    Postponed,
}

#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) system: System,
    queue: metrics::Queue,
    counts: [AtomicU64; 13],
    unfinished: Mutex<Vec<String>>,
    /// Finished tasks from a store that still has them as running.
    pub(crate) unrecorded: AtomicU64,
    is_sequential: AtomicBool,
    /// The tasks of all instances that wait for a limit. Unset until they are counted.
    parked: OnceLock<AtomicU64>,
    pub(crate) demand: Demand,
    pub(crate) in_progress: InProgress,
    /// The queues that a standby queue replaces.
    pub(crate) on_standby: Mutex<BTreeSet<String>>,
    pub(crate) paused: PausedQueues,
    pub(crate) obstacles: Obstacles,
    pub(crate) tolerance: Arc<Tolerance>,
    pub(crate) vanished: Vanished,
    pub(crate) last_failure: LastFailure,
    pub(crate) last_dead_letter: LastFailure,
    pub(crate) ledger: Ledger,
    /// Unset for loops that consume no queue, such as projections.
    pub(crate) consumed: OnceLock<Vec<ConsumedQueue>>,
}

/// Starts the work that a worker does in its store. Its service watches the store for all of its workers, so that one without
/// stored tasks or limits costs nothing.
#[derive(Debug, Default)]
pub(crate) struct Demand {
    /// The name of the lane of its parked tasks. Unset for a loop that is no worker with a store.
    pub(crate) lane: OnceLock<String>,
    /// Cancelled when its queue has stored tasks.
    pub(crate) stored: CancellationToken,
    /// Cancelled when its queue has parked tasks.
    pub(crate) parked: CancellationToken,
    /// What it handles, and whether it leaves other types to the other consumers of its queue.
    pub(crate) handlers: OnceLock<(Known, bool)>,
}

/// A queue that a loop consumes.
#[derive(Debug, Clone)]
pub(crate) struct ConsumedQueue {
    pub(crate) name: String,
    pub(crate) dead_letter_queue: Option<String>,
    /// The name by which tools find the dead letters. That of an ephemeral subscription has no ID.
    pub(crate) source: String,
}

impl ConsumedQueue {
    pub(crate) fn new(name: &str, dead_letter_queue: Option<String>) -> Self {
        Self { name: name.to_owned(), dead_letter_queue, source: name.to_owned() }
    }
}

impl Counters {
    /// For work that comes from a store. `queue` is its name in the metrics.
    pub(crate) fn new(queue: &str) -> Self {
        let queue = metrics::Queue::new(&System::default(), queue);
        Self { queue, ledger: Ledger::current(), ..Self::default() }
    }

    /// For a queue of a broker.
    pub(crate) fn on(transport: &dyn Transport, queue: &str) -> Self {
        let system = System::of(transport);
        let is_strict = Defaults::find(transport).is_none_or(|defaults| !defaults.is_lenient);
        let tolerance = Arc::new(Tolerance::new(is_strict));
        let queue = metrics::Queue::new(&system, queue);
        Self { queue, system, tolerance, ledger: Ledger::current(), ..Self::default() }
    }

    /// Records the queues of the loop, with their dead-letter queues.
    pub(crate) fn consumes(&self, queues: impl IntoIterator<Item = ConsumedQueue>) {
        self.consumed.get_or_init(|| queues.into_iter().collect());
    }

    pub(crate) fn add(&self, count: Count) {
        match count {
            Count::Received => {}
            Count::Acked => metrics::consumed(&self.queue, "acked"),
            Count::Retried => metrics::consumed(&self.queue, "retried"),
            Count::DeadLettered => metrics::consumed(&self.queue, "dead_lettered"),
            Count::Released => metrics::consumed(&self.queue, "released"),
            Count::Postponed => metrics::consumed(&self.queue, "postponed"),
            Count::Expired => metrics::skipped(&self.queue, "expired"),
            Count::RepliesDropped => metrics::skipped(&self.queue, "replies_dropped"),
            Count::Cancelled => metrics::skipped(&self.queue, "cancelled"),
            Count::Replayed => metrics::skipped(&self.queue, "replayed"),
            Count::Duplicates => metrics::skipped(&self.queue, "duplicates"),
            Count::Ignored => metrics::skipped(&self.queue, "ignored"),
            Count::Revoked => metrics::skipped(&self.queue, "revoked"),
        }
        self.counts[count as usize].fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn add_received(&self, delivery: &Delivery, env: &Env) {
        self.add(Count::Received);
        if delivery.info().attempt == 1 {
            metrics::received(&self.queue, delivery.message(), env);
        }
    }

    fn get(&self, count: Count) -> u64 {
        self.counts[count as usize].load(Ordering::Relaxed)
    }

    pub(crate) fn stats(&self) -> RunStats {
        RunStats {
            acked: self.get(Count::Acked),
            retried: self.get(Count::Retried),
            dead_lettered: self.get(Count::DeadLettered),
            released: self.get(Count::Released),
            expired: self.get(Count::Expired),
            replies_dropped: self.get(Count::RepliesDropped),
            cancelled: self.get(Count::Cancelled),
            replayed: self.get(Count::Replayed),
            duplicates: self.get(Count::Duplicates),
            ignored: self.get(Count::Ignored),
            revoked: self.get(Count::Revoked),
            postponed: self.get(Count::Postponed),
        }
    }

    pub(crate) fn received(&self) -> u64 {
        self.get(Count::Received)
    }

    pub(crate) fn unsettled(&self, stats: &RunStats) -> u64 {
        self.received().saturating_sub(stats.settled())
    }

    pub(crate) fn set_parked(&self, tasks: u64) {
        metrics::parked(&self.queue, tasks);
        self.parked.get_or_init(AtomicU64::default).store(tasks, Ordering::Relaxed);
    }

    pub(crate) fn parked(&self) -> Option<u64> {
        self.parked.get().map(|tasks| tasks.load(Ordering::Relaxed))
    }

    pub(crate) fn set_sequential(&self, is_sequential: bool) {
        self.is_sequential.store(is_sequential, Ordering::Relaxed);
    }

    pub(super) fn is_sequential(&self) -> bool {
        self.is_sequential.load(Ordering::Relaxed)
    }

    pub(crate) fn capacity(&self, max: u64) -> u64 {
        if self.is_sequential() { max.min(1) } else { max }
    }

    pub(crate) fn add_unfinished(&self, id: &str) {
        self.unfinished().push(id.to_owned());
    }

    pub(crate) fn take_unfinished(&self) -> Vec<String> {
        mem::take(&mut *self.unfinished())
    }

    fn unfinished(&self) -> MutexGuard<'_, Vec<String>> {
        self.unfinished.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
