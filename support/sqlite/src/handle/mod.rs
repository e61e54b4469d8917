//! The rules that every connection of a store or transport follows, from opening to closing.

#[cfg(test)]
mod tests;

use std::{fs, ops::Deref, path::Path, sync::Arc, thread, time::Duration};

use postrider_core::{Env, Escaped, Result};
use rusqlite::{Connection, config::DbConfig};

use crate::{
    SECOND,
    access::explain_opening,
    connection::{self, is_locked, wait_for_lock},
    error::{gone_during_commit, locked},
    file::OpenFile,
    lock, log,
    notes::Note,
    now, turns,
};

/// Between two checks of a reader, in microseconds.
const READ_CHECK_INTERVAL: i64 = SECOND / 10;

const HAS_OTHER_TABLES: &str = "select exists (select 1 from sqlite_master
    where type = 'table' and name not glob 'postrider_*' and name not glob 'sqlite_*')";

/// A connection that notices the loss of its file, and leaves the file complete when it is dropped. That blocks.
#[derive(Debug)]
pub struct Handle {
    /// `None` while it is closed.
    connection: Option<Connection>,
    file: Arc<OpenFile>,
    is_writer: bool,
    /// Without tables of the user, no other writer needs a [turn](turns).
    has_other_tables: bool,
    tables_read: Interval,
    checked: Interval,
    log_tended: Interval,
    /// The pages of a long log that the last checkpoint could move.
    moved_pages: i64,
}

/// The last time of a regular job.
#[derive(Debug, Default)]
struct Interval(i64);

impl Interval {
    fn restart_after(&mut self, length: i64) -> bool {
        let now = now();
        let is_over = (now - self.0).abs() >= length;
        if is_over {
            self.0 = now;
        }
        is_over
    }
}

impl Handle {
    /// Opens or creates a database.
    pub fn open(path: &Path) -> Result<Self> {
        let failed = |error| explain_opening(path, &error);
        OpenFile::prepare(path)?;
        let connection = connection::open(path)?;
        // The first read creates the log.
        let has_other_tables =
            connection.query_row(HAS_OTHER_TABLES, [], |row| row.get(0)).map_err(failed)?;
        // SQLite knows the file of a URI.
        let path = connection.path().map_or(path, Path::new);
        let file = OpenFile::join(path.canonicalize().unwrap_or_else(|_| path.to_owned()));
        let handle = Self {
            connection: Some(connection),
            file,
            is_writer: false,
            has_other_tables,
            tables_read: Interval::default(),
            checked: Interval::default(),
            log_tended: Interval::default(),
            moved_pages: 0,
        };
        handle.check().map_err(failed)?;
        Ok(handle)
    }

    /// As [`open`](Self::open), for a connection that writes.
    pub fn open_for_writing(path: &Path) -> Result<Self> {
        let mut handle = Self::open(path)?;
        connection::prepare_for_writing(&handle)?;
        handle.is_writer = true;
        Ok(handle)
    }

    /// Returns what all its connections share.
    #[must_use]
    pub const fn file(&self) -> &Arc<OpenFile> {
        &self.file
    }

    /// Returns the connection, to change its settings.
    #[allow(clippy::missing_panics_doc, reason = "only a drop takes the connection")]
    pub const fn connection_mut(&mut self) -> &mut Connection {
        self.connection.as_mut().expect("the connection is open")
    }

    /// As [`OpenFile::check`]. If only the log was deleted, it saves the commits in there. Call it outside of a transaction.
    pub fn check(&self) -> rusqlite::Result<()> {
        self.file.check().inspect_err(|_| self.rescue(false))
    }

    /// Other connections wait meanwhile, because their programs may end as soon as they see the error.
    fn rescue(&self, is_closing: bool) {
        lock(&self.file.rescue).attempt(&self.file, self, is_closing);
    }

    /// As [`check`](Self::check), but cheaper: it may notice a loss 0.1 seconds late.
    pub fn check_before_reading(&mut self) -> rusqlite::Result<()> {
        let is_due = self.checked.restart_after(READ_CHECK_INTERVAL);
        if is_due || self.file.is_lost() { self.check() } else { Ok(()) }
    }

    /// Call it between a commit and its confirmation. Fails if a restart might not find the commit.
    pub fn check_commit(&self) -> rusqlite::Result<()> {
        self.check().map_err(|error| gone_during_commit(&error))
    }

    /// Begins a write transaction. Keep the result until the transaction has ended.
    pub fn begin_writing(&mut self, max_wait: Duration) -> rusqlite::Result<Turn> {
        self.check()?;
        // A busy handler would wait within the gate, and take the lock during the turn of others.
        self.connection_mut().busy_handler(None::<fn(i32) -> bool>)?;
        let turn = self.wait_for_turn(max_wait);
        self.connection_mut().busy_handler(Some(wait_for_lock as fn(i32) -> bool))?;
        if turn.is_ok() && !self.has_other_tables && self.tables_read.restart_after(SECOND) {
            let found = self
                .prepare_cached(HAS_OTHER_TABLES)
                .and_then(|mut statement| statement.query_row([], |row| row.get::<_, bool>(0)));
            self.has_other_tables = found.unwrap_or_default();
        }
        turn
    }

    fn wait_for_turn(&self, max_wait: Duration) -> rusqlite::Result<Turn> {
        const RETRY_PAUSE: Duration = Duration::from_millis(1);
        // It adds up its pauses, because the clock may be set during the wait.
        let mut waited = Duration::ZERO;
        loop {
            let pause = match self.pause_for_others() {
                Some(pause) => pause,
                None => match self.try_begin()? {
                    Some(turn) => return Ok(turn),
                    None => RETRY_PAUSE,
                },
            };
            if waited >= max_wait {
                return Err(locked(self.file.writer()));
            }
            thread::sleep(pause);
            waited += pause;
        }
    }

    fn pause_for_others(&self) -> Option<Duration> {
        let [account] = self.has_other_tables.then(|| self.file.notes.read(Note::NextTurn))?;
        turns::pause(account, now())
    }

    fn try_begin(&self) -> rusqlite::Result<Option<Turn>> {
        if lock(&self.file.locks).as_mut().is_some_and(|it| !it.begin_writing()) {
            return Ok(None);
        }
        let mut turn = Turn { file: Arc::clone(&self.file), began: None };
        match self.prepare_cached("begin immediate").and_then(|mut begin| begin.execute([])) {
            Err(error) if is_locked(&error) => return Ok(None),
            begun => begun?,
        };
        turn.began = self.has_other_tables.then(now);
        Ok(Some(turn))
    }

    /// Empties a log that has grown long, unless a reader still needs it. It looks once a second. Call it outside of a
    /// transaction.
    pub fn tend_log(&mut self) {
        let is_long = |path| fs::metadata(path).is_ok_and(|it| it.len() > log::MAX_BYTES);
        if !self.log_tended.restart_after(SECOND)
            || !is_long(self.file.log_path())
            || self.check().is_err()
        {
            return;
        }
        let Ok(Some(pages)) = log::checkpoint(self) else { return };
        let earlier = std::mem::replace(&mut self.moved_pages, pages.moved);
        // Writers wait during an attempt, which is in vain while the same reader goes on.
        if pages.moved == pages.in_log || pages.moved != earlier {
            connection::truncate_log(self.connection_mut());
        }
    }

    fn move_log(&self) {
        match log::move_all(self) {
            Ok(true) => {}
            Ok(false) => tracing::debug!("log not moved into the file; a reader needs it"),
            Err(error) => tracing::warn!(
                error = %Escaped(&error),
                "log not moved into the file; keep the -wal file with it"
            ),
        }
    }
}

impl Deref for Handle {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        self.connection.as_ref().expect("the connection is open")
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        if !self.is_autocommit() {
            let _ends_with_the_connection = self.execute("rollback", []);
        }
        if self.file.check().is_err() {
            self.rescue(true);
            // SQLite would write the old log into the database, and delete the log of its successor.
            let _unsupported = self.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true);
        } else if self.is_writer {
            // SQLite does so only for the last connection. Another one may be closing too, or may never be closed.
            self.move_log();
        }
        if let Some(connection) = self.connection.take() {
            self.file.leave(connection);
        }
    }
}

/// The time for which a connection writes. See [`Handle::begin_writing`].
#[derive(Debug)]
#[must_use]
pub struct Turn {
    file: Arc<OpenFile>,
    /// Set if other writers need a turn afterwards.
    began: Option<i64>,
}

impl Drop for Turn {
    fn drop(&mut self) {
        if let Some(began) = self.began {
            let [account] = self.file.notes.read(Note::NextTurn);
            let account =
                turns::after_transaction(account, began, now(), Env::system().random_unit());
            self.file.notes.write(Note::NextTurn, [account]);
        }
        if let Some(locks) = lock(&self.file.locks).as_mut() {
            locks.end_writing();
        }
    }
}
