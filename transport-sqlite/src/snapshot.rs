//! Reads the file of a stopped program. For `postrider move`; it is not a stable API.

#![allow(clippy::missing_errors_doc, reason = "all errors are those of the file")]

use std::fs;

use postrider_core::{Env, Error, ErrorKind, Result, Topology};
use postrider_sqlite::explain;
use rusqlite::{Connection, OpenFlags};

pub use crate::broker::waiting::{Cursor, Waiting};
use crate::{
    broker::{Db, Outcome, sessions, waiting},
    folder::{Folder, Sign},
    migrations::TABLES,
};

/// A file at one moment. It is opened read-only, and its methods block.
#[derive(Debug)]
pub struct Snapshot {
    connection: Connection,
    has_tables: bool,
}

impl Snapshot {
    /// Opens the file of `sqlite:PATH`. It need not have the tables of the broker.
    pub fn open(url: &str) -> Result<Self> {
        let path = postrider_sqlite::path_of(url)?;
        let missing = |error| {
            Error::new(
                ErrorKind::NotFound,
                "open",
                format!("cannot open '{}': {error}", path.display()),
            )
        };
        let path = fs::canonicalize(path).map_err(missing)?;
        let connection = Connection::open_with_flags(&path, OpenFlags::SQLITE_OPEN_READ_ONLY);
        let connection = connection
            .and_then(|it| it.execute_batch("begin").map(|()| it))
            .map_err(|error| explain("open", &error))?;
        let snapshot = Self { has_tables: TABLES.are_present(&connection)?, connection };
        let is_running = |(session, _): &(i64, bool)| {
            matches!(Folder::of(&path).sign_of(*session), Sign::Locked(_))
        };
        if snapshot.read(sessions::all)?.iter().any(is_running) {
            let why = "a running process has the file open; stop all of them first, also a console";
            return Err(Error::new(ErrorKind::Locked, "open", why));
        }
        Ok(snapshot)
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

    /// Returns the topology without its temporary queues.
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

    /// Returns a text that differs after a message was added to a queue that [`topology`](Self::topology) has, or has moved.
    pub fn version(&self) -> Result<String> {
        let mut version = (0_i64, 0_i64);
        for queue in self.topology()?.queues {
            let sql = "select position, ready + 3 * delayed + 7 * kept + 11 * turn from postrider_broker_queues where name = ?1";
            let (position, counts): (i64, i64) = self
                .read(|db| db.row(sql, [&queue.name], |row| row.try_into()))?
                .unwrap_or_default();
            version =
                (version.0 + position, version.1 + counts + self.count(&queue.name)?.cast_signed());
        }
        Ok(format!("{version:?}"))
    }
}
