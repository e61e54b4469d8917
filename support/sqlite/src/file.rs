//! What the connections of this process to one database share, whether they serve a store or a transport.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, OnceLock},
    thread,
    time::{Duration, SystemTime},
};

use chrono::{DateTime, Utc};
use rusqlite::Connection;

use postrider_core::recording::DatabaseId;

use crate::{
    access::explain_opening,
    error::gone,
    identity::{Found, Part, beside},
    lock,
    locks::Locks,
    notes::Notes,
    now,
    rescue::{self, Rescue},
    reserve::Reserve,
    stalls::Stalls,
};

/// The open databases, each with its number of connections.
static OPEN: Mutex<Vec<(Arc<OpenFile>, usize)>> = Mutex::new(Vec::new());

/// The maximum wait of a rescue for the transaction of another connection, in milliseconds.
const MAX_WRITER_WAIT: u32 = 1_000;

/// A database that this process has open.
#[derive(Debug)]
pub struct OpenFile {
    /// The database, its log and the index of that.
    parts: [Part; 3],
    /// Why it cannot be used any more.
    loss: OnceLock<String>,
    /// The database when its log was last known to continue it.
    stamp: Mutex<Option<Stamp>>,
    pub(crate) rescue: Mutex<Rescue>,
    pub(crate) locks: Mutex<Option<Locks>>,
    pub(crate) notes: Notes,
}

/// Shows whether the database was changed, and by what.
#[derive(Debug, Clone, Copy)]
struct Stamp {
    modified: SystemTime,
    checkpoint_mark: Option<[u8; 4]>,
}

/// What has become of the log that the connections have open.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Log {
    /// It is in its place, or the database is gone too.
    Unaffected,
    /// It was deleted, and still continues the database.
    Orphaned,
    /// It was deleted, and the database was restored or has a new log.
    Outdated,
}

impl OpenFile {
    /// Call it before a connection is opened.
    pub(crate) fn prepare(path: &Path) -> postrider_core::Result<()> {
        let Ok(path) = path.canonicalize() else { return Ok(()) };
        let is_this = |file: &Self| file.path() == path && file.is_database_in_place();
        let open = lock(&OPEN).iter().find(|(it, _)| is_this(it)).map(|(it, _)| Arc::clone(it));
        match open {
            // SQLite would combine a new log with the index of the old one.
            Some(file) => file.check().map_err(|error| explain_opening(&path, &error)),
            None => {
                rescue::check_complete(&path)?;
                Reserve::of(&path).spend_if_full();
                Ok(())
            }
        }
    }

    /// Counts a connection that has read the database. `path` must be canonical.
    pub(crate) fn join(path: PathBuf) -> Arc<Self> {
        let [log, index] = ["-wal", "-shm"].map(|suffix| beside(&path, suffix));
        let parts = [path, log, index].map(Part::at);
        let mut open = lock(&OPEN);
        if let Some((file, connections)) = open.iter_mut().find(|(it, _)| it.parts == parts) {
            *connections += 1;
            return Arc::clone(file);
        }
        let [database, _, index] = &parts;
        let file = Arc::new(Self {
            locks: Mutex::new(Locks::take(&database.path, &index.path)),
            notes: Notes::of(&database.path),
            loss: OnceLock::new(),
            stamp: Mutex::new(None),
            rescue: Mutex::default(),
            parts,
        });
        open.push((Arc::clone(&file), 1));
        file
    }

    /// Closes a connection. They take turns, because SQLite deletes the log only if one of them is the last.
    pub(crate) fn leave(self: &Arc<Self>, connection: Connection) {
        let mut open = lock(&OPEN);
        let Some(place) = open.iter().position(|(it, _)| Arc::ptr_eq(it, self)) else { return };
        open[place].1 -= 1;
        if open[place].1 > 0 {
            return drop(connection);
        }
        open.swap_remove(place);
        let locks = lock(&self.locks).take();
        match locks {
            Some(locks) => locks.release(|| drop(connection)),
            None => drop(connection),
        }
        if !self.log_path().exists() {
            self.notes.delete();
        }
    }

    /// The same for a broker and a store only if they have this database open.
    #[must_use]
    pub fn database_id(&self) -> DatabaseId {
        DatabaseId(std::ptr::from_ref(self).addr() as u64)
    }

    /// The canonical path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.parts[0].path
    }

    pub(crate) fn log_path(&self) -> &Path {
        &self.parts[1].path
    }

    fn is_database_in_place(&self) -> bool {
        matches!(self.parts[0].find(), Found::Same(_))
    }

    /// Whether a check has failed.
    pub(crate) fn is_lost(&self) -> bool {
        self.loss.get().is_some()
    }

    /// Fails if a restart would open other files than those in use. It then fails for ever.
    pub fn check(&self) -> rusqlite::Result<()> {
        if let Some(loss) = self.loss.get() {
            return Err(gone(loss));
        }
        let found = self.parts.each_ref().map(Part::find);
        let Some(lost) = found.iter().position(|it| !matches!(it, Found::Same(_))) else {
            *lock(&self.stamp) = self.stamp_of(&found[0]);
            return Ok(());
        };
        Err(gone(self.loss.get_or_init(|| {
            let path = self.parts[lost].path.display();
            format!("'{path}' was deleted or replaced while the program was running; restart the program")
        })))
    }

    fn stamp_of(&self, database: &Found) -> Option<Stamp> {
        let Found::Same(Some(modified)) = *database else { return None };
        let checkpoint_mark = lock(&self.locks).as_ref().and_then(Locks::checkpoint_mark);
        Some(Stamp { modified, checkpoint_mark })
    }

    pub(crate) fn log(&self) -> Log {
        let [database, log, index] = self.parts.each_ref().map(Part::find);
        if !matches!(database, Found::Same(_)) || matches!(log, Found::Same(_)) {
            return Log::Unaffected;
        }
        // A restore deletes the index too. While it is there, new connections share it with the old ones.
        let has_index = matches!(index, Found::Same(_));
        let has_new_log = log == Found::Other
            && !(has_index && fs::metadata(self.log_path()).is_ok_and(|it| it.len() == 0));
        let known = *lock(&self.stamp);
        // A checkpoint of another connection only writes pages that the log has too.
        let is_continued = known.zip(self.stamp_of(&database)).is_some_and(|(known, found)| {
            known.modified == found.modified
                || (has_index && known.checkpoint_mark != found.checkpoint_mark)
        });
        if is_continued && !has_new_log { Log::Orphaned } else { Log::Outdated }
    }

    /// Keeps all connections from writing to an orphaned log and its database, as far as the system allows.
    pub(crate) fn exclude_writers(&self) {
        for _ in 0..MAX_WRITER_WAIT {
            let Some(is_excluded) = lock(&self.locks).as_ref().map(Locks::exclude_writers) else {
                return;
            };
            if is_excluded {
                if self.log() == Log::Orphaned {
                    // No checkpoint can explain a later change.
                    let stamp = self.stamp_of(&self.parts[0].find());
                    *lock(&self.stamp) = stamp;
                }
                return;
            }
            thread::sleep(Duration::from_millis(1));
        }
    }

    /// Describes the process that holds the lock for writing, if the system reveals it.
    #[must_use]
    pub fn writer(&self) -> Option<String> {
        lock(&self.locks).as_ref()?.writer()
    }

    /// Records for all processes that no write has been possible from `since` until now.
    pub fn record_stall(&self, since: DateTime<Utc>) {
        let mut stalls = Stalls::read(&self.notes, now());
        stalls.add(since.timestamp_micros()..now());
        stalls.write(&self.notes);
    }

    /// As `Store::stalled_for`.
    #[must_use]
    pub fn stalled_for(&self, recovery: Duration) -> Duration {
        let now = now();
        Stalls::read(&self.notes, now).duration(recovery, now)
    }
}
