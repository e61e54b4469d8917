//! Commits calls together, so that they share one wait for the disk, but not their failures.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use chrono::{DateTime, Utc};
use postrider_core::Env;
use postrider_sqlite::{Handle, Reserve, connection, is_disk_full};
use rusqlite::{ErrorCode, ffi};
use tokio::sync::watch;

use crate::{
    Transaction,
    call::{Call, Origin},
    wake_ups::Announcer,
    watchdog::Attempts,
};

/// The maximum wait for the lock of another connection.
const LOCK_WAIT: Duration = Duration::from_secs(5);

/// The connection that writes.
pub(crate) struct Committer {
    connection: Handle,
    env: Env,
    attempts: Arc<Attempts>,
    state: Arc<State>,
    announcer: Arc<Announcer>,
    last_disk_full: watch::Sender<Option<DateTime<Utc>>>,
}

/// Shared with SQLite's hooks, which run on the same thread.
#[derive(Default)]
struct State {
    may_commit: AtomicBool,
    is_rolled_back: AtomicBool,
}

/// The calls of a group that can be undone alone. A savepoint copies each page that its call changes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Savepoints {
    ForUsers,
    ForAll,
}

/// Why a transaction was not committed.
enum Failure {
    /// The only call has failed, and has its own error.
    Refused,
    /// A call without a savepoint has failed after it began to write.
    HalfDone,
    /// One of the calls may be the cause. Nothing was stored.
    Call(rusqlite::Error),
    /// No call is the cause, or the changes may be stored.
    File(rusqlite::Error),
}

impl Committer {
    #[allow(clippy::let_unit_value, reason = "differs between versions of rusqlite")]
    pub(crate) fn new(
        mut handle: Handle,
        announcer: Arc<Announcer>,
        attempts: Arc<Attempts>,
        env: Env,
    ) -> Self {
        let connection = handle.connection_mut();
        let state = Arc::new(State::default());
        let (on_commit, on_rollback) = (Arc::clone(&state), Arc::clone(&state));
        // Turns the commits of a call into rollbacks: its own `commit`, and each statement after a rollback.
        // Hooks are refused only for connections that rusqlite has not opened.
        let _ = connection.commit_hook(Some(move || !on_commit.may_commit.load(Relaxed)));
        let _ =
            connection.rollback_hook(Some(move || on_rollback.is_rolled_back.store(true, Relaxed)));
        Self {
            connection: handle,
            env,
            attempts,
            state,
            announcer,
            last_disk_full: watch::Sender::default(),
        }
    }

    pub(crate) fn last_disk_full(&self) -> watch::Receiver<Option<DateTime<Utc>>> {
        self.last_disk_full.subscribe()
    }

    /// Commits and finishes the calls. If there are several, they must be able to run again.
    pub(crate) fn run(&mut self, calls: Vec<Box<dyn Call>>) {
        self.run_with(Savepoints::ForUsers, calls);
        self.connection.tend_log();
    }

    fn run_with(&mut self, savepoints: Savepoints, mut calls: Vec<Box<dyn Call>>) {
        self.attempts.begin();
        let turn = self.connection.begin_writing(LOCK_WAIT);
        let is_locked_out = turn.as_ref().is_err_and(connection::is_locked);
        let tx = Transaction::new(&self.connection, &self.env);
        let committed = turn.map_err(Failure::File).and_then(|_turn| {
            let committed = self.commit(&tx, savepoints, &mut calls);
            if !self.connection.is_autocommit() {
                // If it fails too, the next transaction reports the reason.
                let _ = self.execute("rollback");
            }
            committed
        });
        self.attempts.end(is_locked_out);
        let committed =
            committed.and_then(|()| self.connection.check_commit().map_err(Failure::File));
        if tx.is_disk_full()
            || matches!(&committed, Err(Failure::Call(error) | Failure::File(error)) if is_disk_full(error))
        {
            self.last_disk_full.send_replace(Some(self.env.timestamp()));
            // A worker of stored tasks must commit before the broker has anything to write.
            Reserve::of(self.connection.file().path()).spend_if_full();
        }
        let failure = match committed {
            Ok(()) => {
                self.announcer.announce(tx.topics());
                if tx.erases() {
                    connection::clear_log(self.connection.connection_mut());
                }
                None
            }
            Err(Failure::Refused) => None,
            Err(Failure::HalfDone) => return self.run_with(Savepoints::ForAll, calls),
            // A deferred constraint does not reveal which call has violated it.
            Err(Failure::Call(_)) if calls.len() > 1 => {
                let second_half = calls.split_off(calls.len() / 2);
                self.run_with(savepoints, calls);
                return self.run_with(savepoints, second_half);
            }
            Err(Failure::Call(error) | Failure::File(error)) => Some(error),
        };
        for call in calls {
            call.finish(failure.as_ref());
        }
    }

    /// Runs the calls in the open transaction, and commits it.
    fn commit(
        &self,
        tx: &Transaction<'_>,
        savepoints: Savepoints,
        calls: &mut [Box<dyn Call>],
    ) -> Result<(), Failure> {
        self.state.is_rolled_back.store(false, Relaxed);
        if let [call] = calls {
            if !call.run(tx) {
                return Err(Failure::Refused);
            }
            self.check_open().map_err(Failure::Call)?;
        } else {
            for call in calls {
                if savepoints == Savepoints::ForAll || call.origin() == Origin::User {
                    self.run_in_savepoint(tx, &mut **call).map_err(Failure::Call)?;
                    continue;
                }
                let writes = tx.writes();
                let is_ok = call.run(tx);
                self.check_open().map_err(Failure::Call)?;
                if !is_ok && tx.writes() > writes {
                    return Err(Failure::HalfDone);
                }
            }
        }
        self.state.may_commit.store(true, Relaxed);
        let committed = self.execute("commit");
        self.state.may_commit.store(false, Relaxed);
        committed.map_err(|error| match error.sqlite_error_code() {
            Some(ErrorCode::ConstraintViolation | ErrorCode::DiskFull) => Failure::Call(error),
            _ => Failure::File(error),
        })
    }

    fn run_in_savepoint(&self, tx: &Transaction<'_>, call: &mut dyn Call) -> rusqlite::Result<()> {
        self.execute("savepoint postrider")?;
        let is_ok = call.run(tx);
        self.check_open()?;
        if !is_ok {
            self.execute("rollback to postrider")?;
        }
        self.execute("release postrider")
    }

    /// SQLite rolls back the whole transaction for `on conflict rollback` and `raise(rollback)`, and after some errors,
    /// for example if the disk is full.
    fn check_open(&self) -> rusqlite::Result<()> {
        if self.connection.is_autocommit() || self.state.is_rolled_back.load(Relaxed) {
            return Err(rusqlite::Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_ABORT), None));
        }
        Ok(())
    }

    fn execute(&self, sql: &str) -> rusqlite::Result<()> {
        self.connection.prepare_cached(sql)?.execute([]).map(drop)
    }
}
