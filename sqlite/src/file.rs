//! What the connections of this process to one database share, whether they serve a store or a transport.

use std::{
    path::{Path, PathBuf},
    sync::{Arc, Mutex, OnceLock},
    time::{Duration, SystemTime},
};

use chrono::{DateTime, Utc};
use rusqlite::Connection;

use crate::{
    error::gone,
    identity::{Found, Part, beside},
    lock,
    locks::Locks,
    notes::Notes,
    now,
    reserve::Reserve,
    stalls::Stalls,
};

/// The open databases, each with its number of connections.
static OPEN: Mutex<Vec<(Arc<OpenFile>, usize)>> = Mutex::new(Vec::new());

/// A database that this process has open.
#[derive(Debug)]
pub struct OpenFile {
    /// The database, its log and the index of that.
    parts: [Part; 3],
    /// Why it cannot be used any more.
    loss: OnceLock<String>,
    /// The time of the database when it was last found with its log.
    modified: Mutex<Option<SystemTime>>,
    pub(crate) locks: Mutex<Option<Locks>>,
    pub(crate) notes: Notes,
}

impl OpenFile {
    /// Call it before a connection is opened.
    pub(crate) fn prepare(path: &Path) -> rusqlite::Result<()> {
        let Ok(path) = path.canonicalize() else { return Ok(()) };
        let is_this = |file: &Self| file.path() == path && file.is_database_in_place();
        let open = lock(&OPEN).iter().find(|(it, _)| is_this(it)).map(|(it, _)| Arc::clone(it));
        match open {
            // SQLite would combine a new log with the index of the old one.
            Some(file) => file.check(),
            None => {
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
            modified: Mutex::new(None),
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
            if let Found::Same(modified) = found[0] {
                *lock(&self.modified) = modified;
            }
            return Ok(());
        };
        Err(gone(self.loss.get_or_init(|| {
            let path = self.parts[lost].path.display();
            format!("'{path}' was deleted or replaced while the program was running; restart the program")
        })))
    }

    /// Whether the log was deleted, and still continues the database. It does not after a restore, or beside a new log.
    pub(crate) fn has_orphaned_log(&self) -> bool {
        let [database, log, _] = &self.parts;
        let modified = *lock(&self.modified);
        modified.is_some()
            && database.find() == Found::Same(modified)
            && log.find() == Found::Nothing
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
