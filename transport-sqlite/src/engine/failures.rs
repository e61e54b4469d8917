//! Decides what a failure means for the waiting work and for the health.

use std::{mem, time::Duration};

use postrider_core::{Escaped, Verdict};
use postrider_sqlite::{connection::is_locked, explain, is_disk_full, is_gone};

use super::{Engine, sleep::MIN_POLL};
use crate::{broker::Failure, mailbox::Fault};

/// A lock that lasts so long shows in the health.
const LONG_LOCK: Duration = Duration::from_secs(2);

/// After another error of SQLite.
const FAILURE_PAUSE: Duration = Duration::from_millis(200);

/// An unready service gets no work that could show that the file works again. So a fault also ends after this time.
const BROKEN_FOR: Duration = Duration::from_secs(15);

impl Engine {
    /// Returns the pause before the next attempt.
    pub(super) fn handle(&mut self, failure: Failure) -> Duration {
        let now = self.options.env.now();
        let is_long = now - *self.failed_since.get_or_insert(now) >= LONG_LOCK;
        let (blocker, pause) = match failure {
            Failure::SessionLost => {
                self.lose();
                return Duration::ZERO;
            }
            Failure::Sql(error) if is_locked(&error) => {
                let why = "another connection has kept the file locked for seconds, usually by a long write transaction";
                (is_long.then(|| format!("{why}: {error}")), MIN_POLL)
            }
            Failure::Sql(error) if is_disk_full(&error) => {
                let was_spent = self.reserve.is_spent();
                self.reserve.spend();
                self.file.checkpoint();
                self.file.set_full(true);
                self.mailbox.set_status(|it| {
                    it.is_full = true;
                    it.fault = is_long.then_some(Fault::NoSpace);
                });
                let why = "the disk is full, and the reserve is used up, so no message can be settled; free some space";
                (is_long.then(|| why.to_owned()), if was_spent { FAILURE_PAUSE } else { MIN_POLL })
            }
            Failure::Sql(error) if is_gone(&error) => {
                for call in self.work.calls.drain(..) {
                    let _caller_has_left = call.done.send(Err(explain(call.operation, &error)));
                }
                self.mailbox.set_status(|it| it.fault = Some(Fault::Gone));
                (Some(error.to_string()), FAILURE_PAUSE)
            }
            failure => {
                let error = failure.explain("commit");
                if error.outage_mark() == Some(true) {
                    self.broken_until = Some(now + BROKEN_FOR);
                    let fault = Fault::Broken(error.message().to_owned());
                    self.mailbox.set_status(|it| it.fault = Some(fault));
                }
                (Some(error.message().to_owned()), FAILURE_PAUSE)
            }
        };
        if let Some(cause) =
            blocker.as_ref().filter(|_| self.mailbox.status.borrow().blocker != blocker)
        {
            tracing::warn!(cause = %Escaped(cause), "cannot write to the file of the broker; retrying");
        }
        let why = blocker.clone().unwrap_or_else(|| "the file is locked".to_owned());
        let is_final = self.mailbox.status.borrow().fault == Some(Fault::Gone);
        for publish in mem::take(&mut self.work.publishes) {
            match publish.deadline <= now.into_std() || is_final {
                true => publish.resolve(Verdict::Rejected(why.clone().into())),
                false => self.work.publishes.push_back(publish),
            }
        }
        self.mailbox.set_status(|it| it.blocker = blocker);
        pause
    }
}
