//! Decides how long an idle consumer sleeps before it looks for the commits of other processes.

use std::{sync::Arc, time::Duration};

use postrider_sqlite::Listener;
use tokio::time::Instant;

use crate::{folder::Folder, mailbox::Mailbox};

/// The pause is short after recent traffic, because a reply may follow.
pub(super) const MIN_POLL: Duration = Duration::from_millis(1);
const MAX_POLL: Duration = Duration::from_millis(40);

/// After so long without traffic, the bell replaces polling. It is armed no more often, so that the traffic of others stays cheap.
const CALM: Duration = Duration::from_millis(320);

pub(super) struct Sleep {
    pub(super) active_at: Instant,
    armed_at: Instant,
    listener: Option<Listener>,
}

impl Sleep {
    pub(super) fn new(now: Instant) -> Self {
        Self { active_at: now, armed_at: now, listener: None }
    }

    /// Returns `None` if the next commit of any process rings the mailbox. The caller looks at the file between two calls.
    pub(super) fn poll_interval(
        &mut self,
        now: Instant,
        folder: &Folder,
        mailbox: &Arc<Mailbox>,
    ) -> Option<Duration> {
        if self.listener.as_ref().is_some_and(Listener::is_armed) {
            return None;
        }
        // The caller polls once more, to find commits from before the bell was armed.
        if now >= self.active_at.max(self.armed_at) + CALM {
            self.armed_at = now;
            if self.listener.is_none() {
                let mailbox = Arc::clone(mailbox);
                self.listener = Listener::start(folder.bell(), move || mailbox.ring()).ok();
            }
            if let Some(listener) = &self.listener {
                folder.bell().create();
                listener.arm();
            }
        }
        Some(((now - self.active_at) / 8).clamp(MIN_POLL, MAX_POLL))
    }
}
