use std::{
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use chrono::{DateTime, Utc};
use postrider_core::Result;
use postrider_patterns::store::{Changes, Topics, encode_envelope};
use postrider_postgres::Failure;

/// The name of the lock of all events. The names of other locks contain a slash.
pub(super) const EVENTS: &str = "events";

/// The number of advisory locks that a transaction may take, as in `postrider.commit_all`.
pub(super) const MAX_LOCKS: usize = 500;

/// The most commits of a transaction that take advisory locks. All sessions of a server share a few thousand.
pub(super) const MAX_LOCKING: usize = 128;

/// How long a commit may be locked out while no commit before it succeeds.
pub(super) const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// Changes that have been checked.
#[derive(Debug)]
pub(crate) struct Commit {
    pub(super) changes: Changes,
    /// The encoded envelope of each message.
    pub(super) envelopes: Vec<Vec<u8>>,
    /// The approximate size.
    pub(super) bytes: usize,
    /// Set if it has succeeded without adding a message to the outbox.
    pub(super) has_skipped_outbox: AtomicBool,
    keys: OnceLock<Vec<u64>>,
}

impl Commit {
    pub(crate) fn new(changes: Changes) -> Result<Self> {
        let changes = changes.into_prepared()?;
        let envelopes = changes.messages.iter().map(|message| encode_envelope(&message.envelope));
        let envelopes = envelopes.collect::<Result<Vec<_>>>()?;
        let data = (changes.events.iter().map(|event| &event.data))
            .chain(changes.appends.iter().map(|entry| &entry.data))
            .chain(changes.items.iter().filter_map(|item| item.data.as_ref()));
        let bytes = data.map(|data| data.len()).chain(envelopes.iter().map(Vec::len)).sum();

        let has_skipped_outbox = AtomicBool::new(false);
        Ok(Self { changes, envelopes, bytes, has_skipped_outbox, keys: OnceLock::new() })
    }

    /// Returns what its success announces.
    pub(super) fn topics(&self, now: DateTime<Utc>) -> Topics {
        let all = Topics::of(&self.changes, now);
        match self.has_skipped_outbox.load(Relaxed) {
            true => Topics::from_bits(all.to_bits() & !Topics::work("outbox").to_bits()),
            false => all,
        }
    }

    pub(super) const fn locks_events(&self) -> bool {
        crate::changes::locks_events(&self.changes)
    }

    /// The kind and the key of each advisory lock, except that of events. Messages have no kind.
    pub(super) fn locks(&self) -> impl Iterator<Item = (&str, &str)> {
        let items = self.changes.items.iter().map(|item| (&*item.kind, &*item.key));
        let expected = self.changes.expected_items.iter().map(|item| (&*item.kind, &*item.key));
        items.chain(expected).chain(self.changes.messages.iter().map(|message| ("", &*message.key)))
    }

    /// At least the number of distinct [`locks`](Self::locks).
    pub(super) const fn lock_count(&self) -> usize {
        self.changes.items.len() + self.changes.expected_items.len() + self.changes.messages.len()
    }

    /// Whether the commit takes the lock with this name in `postrider.lock_group`.
    pub(super) fn needs(&self, lock: &str) -> bool {
        if lock == EVENTS {
            return self.locks_events();
        }
        self.locks().any(|(kind, key)| {
            lock.strip_prefix(kind).and_then(|rest| rest.strip_prefix('/')) == Some(key)
        })
    }

    /// Hashes of its items, journals, streams and keys of messages. Commits that share one are applied in order.
    pub(super) fn keys(&self) -> &[u64] {
        self.keys.get_or_init(|| {
            let changes = &self.changes;
            let streams = (changes.events.iter().map(|event| &event.stream))
                .chain(changes.expected_streams.iter().map(|(stream, _)| stream))
                .chain(&changes.erased_streams);
            let journals =
                changes.appends.iter().map(|entry| &entry.journal).chain(&changes.deleted_journals);
            // No kind contains NUL.
            let keys = (self.locks())
                .chain(streams.map(|stream| ("\0stream", &**stream)))
                .chain(journals.map(|journal| ("\0journal", &**journal)));
            keys.map(|key| BuildHasherDefault::<DefaultHasher>::new().hash_one(key)).collect()
        })
    }
}

/// What the transaction of a group may wait for. One transaction of each track runs at a time.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum Track {
    /// Nothing. All commits begin here.
    Main,
    /// Nothing. It runs beside the main track while many commits wait for that.
    Beside(u8),
    /// The advisory lock with this name.
    Lock(String),
    /// Nothing. Its commits were locked out, and are repeated after a pause.
    Retry,
    /// Any lock of a commit with more than [`MAX_LOCKS`].
    ManyKeys,
}

/// Commits that share a transaction.
#[derive(Debug)]
pub(super) struct Group {
    pub(super) track: Track,
    /// How long it may wait for the lock of its track.
    pub(super) wait: Duration,
    pub(super) commits: Vec<Arc<Commit>>,
}

/// What a transaction has done with one of its commits.
#[derive(Debug, Clone)]
pub(super) enum Outcome {
    Ended(Result<(), Failure>),
    /// Another transaction holds a lock. This track can wait for it.
    Locked(Track),
    /// It was not tried, because of another commit of the group.
    Skipped,
}
