//! Reads the file of a stopped program. For `postrider move`; it is not a stable API.

#![allow(clippy::missing_errors_doc, reason = "all errors are those of the file")]

use std::{
    fs,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use postrider_core::{Env, Error, ErrorKind, Result, Topology};
use postrider_sqlite::explain;
use rusqlite::{Connection, ErrorCode, OpenFlags, config::DbConfig};

pub use crate::broker::waiting::{Cursor, Waiting};
use crate::{
    broker::{Db, Outcome, sessions, waiting},
    folder::{Folder, Sign},
    migrations::TABLES,
};

/// The time that another process gets to finish closing the file.
const CLOSING_TIME: Duration = Duration::from_secs(1);

/// A file at one moment. It is opened read-only, and its methods block.
#[derive(Debug)]
pub struct Snapshot {
    connection: Connection,
    has_tables: bool,
    path: PathBuf,
    stamps: Stamps,
}

/// The size and the time of the file and of its log, unless they are missing or empty.
type Stamps = [Option<(u64, Option<SystemTime>)>; 2];

impl Snapshot {
    /// Opens the file of `sqlite:PATH`. It need not have the tables of the broker.
    pub fn open(url: &str) -> Result<Self> {
        let path = postrider_sqlite::file_of(url)?;
        let missing = |error| {
            Error::new(
                ErrorKind::NotFound,
                "open",
                format!("cannot open '{}': {error}", path.display()),
            )
        };
        let path = fs::canonicalize(&path).map_err(missing)?;
        let running = || {
            let why = "a running process has the file open; stop all of them first, also a console";
            Error::new(ErrorKind::Locked, "open", why)
        };
        if is_open_elsewhere(&path) {
            return Err(running());
        }
        let stamps = stamps(&path);
        let connection = Connection::open_with_flags(&path, OpenFlags::SQLITE_OPEN_READ_ONLY);
        let connection = connection
            .and_then(|it| it.execute_batch("begin").map(|()| it))
            .map_err(|error| explain("open", &error))?;
        let has_tables = TABLES.are_present(&connection)?;
        let snapshot = Self { connection, has_tables, path, stamps };
        if snapshot.has_running_session()? {
            return Err(running());
        }
        Ok(snapshot)
    }

    /// Finds a broker also for a user who may not write the file, and so cannot lock it.
    fn has_running_session(&self) -> Result<bool> {
        let folder = Folder::of(&self.path);
        let sessions = self.read(sessions::all)?;
        Ok(sessions.iter().any(|(session, _)| matches!(folder.sign_of(*session), Sign::Locked(_))))
    }

    /// Closes the file. Fails if another process has changed it since [`open`](Self::open), or has it open now.
    pub fn finish(self) -> Result<()> {
        drop(self.connection);
        // In this order, a process that writes and ends between the two is noticed.
        if is_open_elsewhere(&self.path) || stamps(&self.path) != self.stamps {
            let why = "another process has used the file meanwhile";
            return Err(Error::new(ErrorKind::Locked, "read", why));
        }
        Ok(())
    }

    /// The canonical path of the file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The connection, within the transaction of this snapshot.
    #[must_use]
    pub const fn connection(&self) -> &Connection {
        &self.connection
    }

    fn read<T: Default>(&self, read: impl FnOnce(Db<'_>) -> Outcome<T>) -> Result<T> {
        let db =
            Db { connection: &self.connection, now: Env::system().timestamp().timestamp_micros() };
        if self.has_tables {
            read(db).map_err(|failure| failure.explain("read"))
        } else {
            Ok(T::default())
        }
    }

    /// Returns the topology. It has a temporary queue only if work waits there.
    pub fn topology(&self) -> Result<Topology> {
        self.read(waiting::lasting_topology)
    }

    /// Returns the number of messages of a queue, in any state.
    pub fn count(&self, queue: &str) -> Result<u64> {
        self.read(|db| waiting::count(db, queue))
    }

    /// Returns the next message of a queue, in the order of delivery.
    pub fn next(&self, cursor: &mut Cursor) -> Result<Option<Waiting>> {
        self.read(|db| cursor.next(db))
    }
}

fn log_of(file: &Path) -> PathBuf {
    let mut name = file.as_os_str().to_owned();
    name.push("-wal");
    name.into()
}

/// Each commit changes them. Reading can create an empty log.
fn stamps(file: &Path) -> Stamps {
    [file, &log_of(file)].map(|path| {
        let metadata = fs::metadata(path).ok().filter(|it| it.len() > 0)?;
        Some((metadata.len(), metadata.modified().ok()))
    })
}

/// A connection keeps a shared lock on a file with a log, even while it is idle. So this also finds a process that has only the
/// store, whichever its release. It changes neither the file nor the log.
fn is_open_elsewhere(file: &Path) -> bool {
    let lock = || {
        let connection = Connection::open_with_flags(file, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)?;
        connection.busy_timeout(CLOSING_TIME)?;
        connection.query_row("pragma locking_mode = exclusive", [], |_| Ok(()))?;
        connection.query_row("pragma schema_version", [], |_| Ok(()))
    };
    log_of(file).exists()
        && lock().is_err_and(|error| error.sqlite_error_code() == Some(ErrorCode::DatabaseBusy))
}
