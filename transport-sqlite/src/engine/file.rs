//! The connection of a transport, and its transactions.

use std::{
    path::{Path, PathBuf},
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use postrider_core::{Env, Error, ErrorKind, Escaped, Result};
use postrider_sqlite::{Bell, Handle, connection};

use crate::{
    broker::{Db, Outcome},
    folder::Folder,
    lock,
    mailbox::Mailbox,
    migrations::TABLES,
};

/// How long one attempt to write waits for the lock. Between attempts, the thread reads and keeps its session.
const LOCK_WAIT: Duration = Duration::from_millis(50);

/// The transports of this process, which need not poll for each other's messages.
static NEIGHBOURS: Mutex<Vec<(PathBuf, Weak<Mailbox>)>> = Mutex::new(Vec::new());

/// How much a transaction needs of the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    Read,
    /// A power cut can undo it, together with all that follows.
    Write,
    /// Its commit waits for the disk.
    Durable,
}

pub(super) struct File {
    /// Canonical.
    pub(super) path: PathBuf,
    connection: Handle,
    env: Env,
    bell: Bell,
    mailbox: Weak<Mailbox>,
    is_durable: bool,
    data_version: i64,
}

impl File {
    pub(super) fn database_id(&self) -> postrider_core::recording::DatabaseId {
        self.connection.file().database_id()
    }

    pub(super) fn open(path: &Path, env: Env, mailbox: &Arc<Mailbox>) -> Result<Self> {
        postrider_sqlite::check_version();
        let connection = Handle::open_for_writing(path)?;
        TABLES.apply(&connection)?;
        let path = connection.file().path().to_owned();
        let mut neighbours = lock(&NEIGHBOURS);
        neighbours.retain(|(_, it)| it.strong_count() > 0);
        neighbours.push((path.clone(), Arc::downgrade(mailbox)));
        Ok(Self {
            bell: Folder::of(&path).bell(),
            path,
            connection,
            env,
            mailbox: Arc::downgrade(mailbox),
            is_durable: true,
            data_version: 0,
        })
    }

    fn db(&self) -> Db<'_> {
        Db { connection: &self.connection, now: self.env.timestamp().timestamp_micros() }
    }

    pub(super) fn transaction<T>(
        &mut self,
        access: Access,
        run: impl FnOnce(Db<'_>) -> Outcome<T>,
    ) -> Outcome<T> {
        if access != Access::Read && self.is_durable != (access == Access::Durable) {
            let pragma = if self.is_durable {
                "pragma synchronous = normal"
            } else {
                "pragma synchronous = full"
            };
            connection::set(&self.connection, pragma)?;
            self.is_durable = !self.is_durable;
        }
        let turn = match access {
            Access::Read => self.db().run("begin", []).map(|_| None)?,
            _ => Some(self.connection.begin_writing(LOCK_WAIT)?),
        };
        let db = self.db();
        let result = run(db).and_then(|value| db.run("commit", []).map(|_| value));
        if !self.connection.is_autocommit() {
            // If it fails too, the next transaction reports the reason.
            let _failed = db.run("rollback", []);
        }
        drop(turn);
        if access == Access::Durable && result.is_ok() {
            self.connection.check_commit()?;
        }
        if access != Access::Read && result.is_ok() {
            self.bell.ring();
            let neighbours = lock(&NEIGHBOURS);
            let others = neighbours
                .iter()
                .filter(|(path, it)| !it.ptr_eq(&self.mailbox) && *path == self.path);
            others.filter_map(|(_, it)| it.upgrade()).for_each(|it| it.ring());
        }
        result
    }

    /// Whether another connection has committed since the last call.
    pub(super) fn has_changed(&mut self) -> bool {
        let version = self.db().value("pragma data_version", []).ok().flatten();
        version.is_none_or(|version| std::mem::replace(&mut self.data_version, version) != version)
    }

    /// Fails if the file was deleted or replaced. Otherwise it shortens a long log.
    pub(super) fn keep_up(&mut self) -> Outcome {
        self.connection.check()?;
        self.connection.tend_log();
        Ok(())
    }

    /// Fails if the file was deleted or replaced.
    pub(super) fn check(&mut self) -> Outcome {
        Ok(self.connection.check_before_reading()?)
    }

    /// Returns the size of the free pages in bytes.
    pub(super) fn free_bytes(&self) -> u64 {
        let value = |pragma| self.db().value::<u32>(pragma, []).ok().flatten().map_or(0, u64::from);
        value("pragma freelist_count") * value("pragma page_size")
    }

    /// On a full disk, deleting a large message must not need as much space again.
    pub(super) fn set_full(&self, is_full: bool) {
        if let Err(error) = connection::overwrite_free_pages(&self.connection, !is_full) {
            tracing::debug!(error = %Escaped(&error), "setting for free pages not changed");
        }
    }

    /// Moves the log into the file, so that the log need not grow.
    pub(super) fn checkpoint(&self) {
        if let Err(error) = connection::set(&self.connection, "pragma wal_checkpoint(passive)") {
            tracing::debug!(error = %Escaped(&error), "log not moved into the file");
        }
    }
}

pub(super) fn unusable(path: &Path, error: &std::io::Error) -> Error {
    let (kind, why) = match error.kind() {
        std::io::ErrorKind::PermissionDenied | std::io::ErrorKind::ReadOnlyFilesystem => {
            (ErrorKind::Unauthorized, "the folder is read-only; give it to the owner of the file")
        }
        std::io::ErrorKind::Unsupported => {
            (ErrorKind::Unsupported, "the file system has no locks; use a local disk")
        }
        _ => (ErrorKind::Unavailable, "the system reported an error"),
    };
    Error::new(
        kind,
        "open",
        format!("cannot lock a file in '{}-broker': {why} ({error})", path.display()),
    )
}
