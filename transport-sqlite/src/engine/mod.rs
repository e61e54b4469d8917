//! The thread of a transport. It does all that touches the file.

mod failures;
mod file;
mod round;
mod sleep;
mod watch;

use std::{mem, path::Path, sync::Arc, time::Duration};

use postrider_core::{Env, Result, TransportEvent, Verdict, window::HORIZON};
use postrider_sqlite::{Reserve, Thread, connection::is_locked, is_disk_full};
use tokio::time::Instant;

use self::{
    file::{Access, File, unusable},
    sleep::Sleep,
    watch::Watch,
};
use crate::{
    broker::{
        Db, Failure, Outcome, Tx,
        sessions::{self, End},
    },
    folder::{Folder, Presence},
    lock,
    mailbox::{Fault, Mailbox, Work},
    options::Options,
    subscription::{Subscription, Subscriptions},
};

pub(crate) const DISK_FULL: &str = "the disk is full, so new messages are rejected unless handled ones have made room in the file; free at least 64 MiB";

/// The interval of signs of life, and of looks at those of others.
const UPKEEP: Duration = Duration::from_secs(1);

/// How long the thread tries to store the last work after it is told to stop.
const STOP_TIME: Duration = Duration::from_millis(2_500);

struct Engine {
    file: File,
    folder: Folder,
    reserve: Reserve,
    presence: Presence,
    options: Options,
    mailbox: Arc<Mailbox>,
    subscriptions: Subscriptions,
    work: Work,
    watch: Watch,
    /// The number of sessions that it has begun.
    epoch: u64,
    /// Whether the table has the session of `presence`. Until it has, `lost` is the earlier one.
    has_session: bool,
    lost: Option<i64>,
    /// The sessions of others that the next commit ends.
    ended: Vec<(i64, End)>,
    /// The next timer of any queue, in microseconds since 1970.
    due: Option<i64>,
    /// When to look for a surplus of the subscriptions that hold more than their prefetch.
    shrink_at: Option<Instant>,
    sleep: Sleep,
    upkeep_at: Instant,
    failed_since: Option<Instant>,
    /// Until when an error of the file or the disk ends the readiness, unless a write succeeds.
    broken_until: Option<Instant>,
    /// The last field, so that the file is closed before `close` returns.
    _stopped: Stopped,
}

/// Reports the end of the thread when it is dropped.
struct Stopped(Arc<Mailbox>);

impl Drop for Stopped {
    fn drop(&mut self) {
        self.0.set_status(|it| it.has_stopped = true);
    }
}

/// Opens the file, and starts the thread.
pub(crate) fn start(
    path: &Path,
    options: Options,
    mailbox: Arc<Mailbox>,
    subscriptions: Subscriptions,
) -> Result<(Thread, postrider_core::recording::DatabaseId)> {
    let file = File::open(path, options.env.clone(), &mailbox)?;
    let (folder, now) = (Folder::of(&file.path), options.env.now());
    let (presence, database) = (enter(&folder, &file)?, file.database_id());
    let engine = Engine {
        _stopped: Stopped(Arc::clone(&mailbox)),
        reserve: Reserve::of(&file.path),
        file,
        folder,
        presence,
        options,
        mailbox,
        subscriptions,
        work: Work::default(),
        watch: Watch::default(),
        epoch: 0,
        has_session: false,
        lost: None,
        ended: Vec::new(),
        due: None,
        shrink_at: None,
        sleep: Sleep::new(now),
        upkeep_at: now,
        failed_since: None,
        broken_until: None,
    };
    Ok((Thread::spawn("postrider-broker", move || engine.run())?, database))
}

fn enter(folder: &Folder, file: &File) -> Result<Presence> {
    // The options may have a seed that other transports share, which would repeat this ID.
    let session = Env::system().random() >> 1;
    folder.enter(session.cast_signed()).map_err(|error| unusable(&file.path, &error))
}

/// Refuses a session that another one has ended.
fn begin(db: Db<'_>, session: i64) -> Outcome<Tx<'_>> {
    if sessions::is_open(db, session)? {
        return Ok(Tx::new(db, session));
    }
    Err(Failure::SessionLost)
}

impl Engine {
    fn run(mut self) -> Self {
        let mut pause = Duration::ZERO;
        while !self.work.must_stop {
            let is_rung = self.mailbox.collect(&mut self.work, pause);
            let is_idle = !is_rung && !pause.is_zero();
            pause = match self.step(is_idle) {
                Ok(true) => Duration::ZERO,
                Ok(false) => self.idle_time(),
                Err(failure) => self.handle(failure),
            };
        }
        let deadline = self.options.env.deadline(STOP_TIME);
        while let Err(Failure::Sql(error)) = self.finish() {
            if !is_locked(&error) || self.options.env.now() >= deadline {
                break;
            }
        }
        self
    }

    /// Stores the last work, and returns the unsettled messages.
    fn finish(&mut self) -> Outcome {
        let subscriptions = self.live_subscriptions();
        subscriptions.iter().for_each(|it| it.cancel());
        (self.due, self.ended) = (None, Vec::new());
        if !self.has_session && !self.work.publishes.is_empty() {
            self.begin_session()?;
        }
        while self.has_session && self.write(&subscriptions)? {}
        let sessions = [Some(self.presence.session), self.lost];
        self.file.transaction(Access::Write, |db| {
            let mut tx = Tx::new(db, 0);
            sessions.into_iter().flatten().try_for_each(|it| tx.end_session(it, End::Closed))?;
            tx.finish()
        })
    }

    fn live_subscriptions(&self) -> Vec<Arc<Subscription>> {
        let mut subscriptions = lock(&self.subscriptions);
        subscriptions.retain(|it| !it.has_ended());
        subscriptions.clone()
    }

    /// Returns whether it has done anything, so that more may be waiting.
    fn step(&mut self, is_idle: bool) -> Outcome<bool> {
        let now = self.options.env.now();
        let is_upkeep = now >= self.upkeep_at;
        if is_upkeep {
            self.upkeep_at = now + UPKEEP;
            self.keep_up()?;
        }
        self.file.check()?;
        // A failed step may not have read the last change.
        let has_changed = self.file.has_changed() || self.failed_since.is_some();
        let is_due =
            self.due.is_some_and(|due| due <= self.options.env.timestamp().timestamp_micros());
        let may_shrink = self.shrink_at.take_if(|time| *time <= now).is_some();
        if is_idle && !has_changed && !is_upkeep && !is_due && !may_shrink {
            return Ok(false);
        }
        let subscriptions = self.live_subscriptions();
        let written = if self.has_session { Ok(()) } else { self.begin_session() }
            .and_then(|()| self.write(&subscriptions));
        // Reads go on while another connection has the lock.
        if self.has_session && (has_changed || is_due || !matches!(written, Ok(false))) {
            self.read(&subscriptions)?;
        }
        if self.shrink_at.is_none() && subscriptions.iter().any(|it| it.exceeds_prefetch()) {
            self.shrink_at = Some(now + HORIZON);
        }
        if matches!(written, Ok(true)) {
            self.sleep.active_at = now;
        }
        if self.broken_until.take_if(|until| matches!(written, Ok(true)) || *until <= now).is_some()
        {
            self.mailbox.set_status(|it| it.fault = None);
        }
        if matches!(written, Err(Failure::SessionLost)) {
            return written;
        }
        let has_called = self.serve_calls(&subscriptions, written.is_ok());
        let has_worked = written? | has_called?;
        self.recover(&subscriptions);
        Ok(has_worked)
    }

    /// Runs the calls that are waiting, or without `may_write` those that only read. Returns whether there were any.
    fn serve_calls(
        &mut self,
        subscriptions: &[Arc<Subscription>],
        may_write: bool,
    ) -> Outcome<bool> {
        self.work.calls.retain(|it| !it.done.is_closed());
        let (session, has_session, mut has_called) =
            (self.presence.session, self.has_session, false);
        while let Some(index) = self.work.calls.iter().position(|it| may_write || !it.writes) {
            let call = &mut self.work.calls[index];
            let access = if call.writes { Access::Durable } else { Access::Read };
            let result = self.file.transaction(access, |db| {
                let mut tx = if has_session { begin(db, session)? } else { Tx::new(db, session) };
                (call.run)(&mut tx).and_then(|()| tx.finish())
            });
            let result = match result {
                Err(Failure::SessionLost) => return Err(Failure::SessionLost),
                Err(Failure::Sql(error))
                    if is_locked(&error) || is_disk_full(&error) && !self.reserve.is_spent() =>
                {
                    return Err(error.into());
                }
                result => result,
            };
            let Some(call) = self.work.calls.remove(index) else { break };
            // First, so that the caller finds the effects on its consumers.
            let read = if call.writes { self.read(subscriptions) } else { Ok(()) };
            if matches!(read, Err(Failure::SessionLost)) {
                self.lose();
            }
            let _caller_has_left =
                call.done.send(result.map_err(|failure| failure.explain(call.operation)));
            has_called = true;
            if !self.has_session && has_session {
                break;
            }
        }
        Ok(has_called)
    }

    fn begin_session(&mut self) -> Outcome {
        if self.lost == Some(self.presence.session) {
            self.presence = enter(&self.folder, &self.file)?;
        }
        let (session, lost) = (self.presence.session, self.lost);
        self.file.transaction(Access::Write, |db| {
            let mut tx = Tx::new(db, session);
            // The exclusive queues of a killed process must not block its successor.
            for (other, end) in self.watch.look(&self.folder, sessions::all(db)?, u64::MAX) {
                tx.end_session(other, end)?;
                if end == End::Dead {
                    self.folder.forget(other);
                }
            }
            tx.begin_session(lost).and_then(|()| tx.finish())
        })?;
        (self.has_session, self.epoch, self.due) = (true, self.epoch + 1, Some(0));
        Ok(())
    }

    /// Reports that the file works again.
    fn recover(&mut self, subscriptions: &[Arc<Subscription>]) {
        if self.failed_since.take().is_some() {
            self.mailbox.set_status(|it| {
                it.blocker = None;
                it.fault.take_if(|fault| *fault == Fault::NoSpace);
            });
        }
        let has_joined = |it: &Arc<Subscription>| it.progress().is_some() || it.is_cancelled();
        if self.has_session && self.lost.is_some() && subscriptions.iter().all(has_joined) {
            self.lost = None;
            self.mailbox.set_status(|it| it.is_lost = false);
            self.mailbox.events.send(TransportEvent::Restored { epoch: self.epoch });
        }
    }

    fn keep_up(&mut self) -> Outcome {
        self.presence.beat();
        self.file.keep_up()?;
        self.reserve.fill();
        let is_full = self.reserve.is_spent();
        self.file.set_full(is_full);
        self.mailbox.set_status(|it| it.is_full = is_full);
        let sessions = self.file.transaction(Access::Read, sessions::all)?;
        // Its own session is among them, in case its file was deleted.
        let max_looks = (self.options.frozen_timeout.as_secs() / UPKEEP.as_secs()).max(3);
        self.ended = self.watch.look(&self.folder, sessions, max_looks);
        Ok(())
    }

    fn lose(&mut self) {
        (self.has_session, self.lost) = (false, Some(self.presence.session));
        let cause =
            "the session was ended, because this process was frozen or its lock file was deleted"
                .to_owned();
        tracing::warn!(cause, "session lost; unsettled messages are delivered again");
        self.mailbox.set_status(|it| it.is_lost = true);
        self.mailbox.events.send(TransportEvent::Lost { cause });
        self.live_subscriptions().iter().for_each(|it| it.set_lost(false));
    }

    fn idle_time(&mut self) -> Duration {
        let (now, timestamp) =
            (self.options.env.now(), self.options.env.timestamp().timestamp_micros());
        let until_due = self.due.map_or(UPKEEP, |due| {
            Duration::from_micros(due.saturating_sub(timestamp).max(1).unsigned_abs())
        });
        let is_consuming = !lock(&self.subscriptions).is_empty();
        let poll = if is_consuming {
            self.sleep.poll_interval(now, &self.folder, &self.mailbox).unwrap_or(UPKEEP)
        } else {
            UPKEEP
        };
        let next = self.shrink_at.map_or(self.upkeep_at, |time| time.min(self.upkeep_at));
        poll.min(until_due).min(next.saturating_duration_since(now))
    }
}

/// Also after a panic, nothing waits for the thread in vain.
impl Drop for Engine {
    fn drop(&mut self) {
        self.mailbox.stop();
        self.mailbox.collect(&mut self.work, Duration::ZERO);
        for publish in self.work.publishes.drain(..) {
            publish.resolve(Verdict::Rejected("the transport was closed first".into()));
        }
        self.work.calls.clear();
        mem::take(&mut *lock(&self.subscriptions)).iter().for_each(|it| it.set_lost(true));
        self.folder.forget(self.presence.session);
    }
}
