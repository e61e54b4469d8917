use std::{fmt, sync::Arc};

use postrider_core::Result;

use super::{
    DeadLetters, DeadMessage,
    scan::{Extent, Scan},
};

/// How much of a dead-letter queue an operation has read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
#[must_use = "the operation may have been cut short"]
pub struct Coverage {
    /// The dead letters that were read.
    pub read: u64,
    /// Those that were counted at the start, and not read because of a limit or another reader.
    pub unread: u64,
    /// Those that were not read because the operation had all that it was looking for.
    pub unneeded: u64,
    /// Whether another reader may have held dead letters. RabbitMQ does not report their number.
    pub has_other_reader: bool,
}

impl Coverage {
    /// Whether all dead letters were read that the queue had at the start, except the [unneeded](Self::unneeded) ones.
    #[must_use]
    pub const fn is_complete(&self) -> bool {
        self.unread == 0 && !self.has_other_reader
    }

    /// Counts a dead letter as read.
    pub(super) fn advance(&mut self, progress: &Progress) {
        (self.read, self.unread) = (self.read + 1, self.unread - 1);
        progress.report(self.read, self.read + self.unread);
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { read, unread, unneeded, has_other_reader } = self;
        match (unread, has_other_reader) {
            (0, false) if *unneeded > 0 => {
                write!(f, "the search needed only {read} of {} dead letters", read + unneeded)
            }
            (0, false) => write!(f, "all {read} dead letters were read"),
            (_, false) => write!(
                f,
                "the search was cut short at its limit, after {read} of {} dead letters",
                read + unread
            ),
            (_, true) => write!(
                f,
                "the search was cut short after {read} dead letters, because another reader of the queue may hold \
                 more. Try again when it has finished"
            ),
        }
    }
}

#[derive(Clone, Default)]
pub(super) struct Progress(Option<Arc<dyn Fn(u64, u64) + Send + Sync>>);

impl Progress {
    pub(super) fn new(report: impl Fn(u64, u64) + Send + Sync + 'static) -> Self {
        Self(Some(Arc::new(report)))
    }

    fn report(&self, read: u64, total: u64) {
        if let Some(report) = &self.0 {
            report(read, total);
        }
    }
}

impl fmt::Debug for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Progress").finish_non_exhaustive()
    }
}

impl DeadLetters {
    /// Calls `visit` for each dead letter of the queue, and leaves all of them there. Cancellation safe.
    ///
    /// Waits up to 5 seconds for other readers. If the broker [can browse](Self#browsing), it reads pages of about 4 MiB at
    /// most. Otherwise it ends after 500,000 dead letters, and a few hundred bytes of each stay in memory. About 32 MiB are
    /// then read ahead, as estimated from the sizes so far.
    ///
    /// # Errors
    ///
    /// As [`peek`](Self::peek).
    pub async fn search(&self, mut visit: impl FnMut(&DeadMessage) + Send) -> Result<Coverage> {
        self.search_until(|dead| {
            visit(dead);
            false
        })
        .await
    }

    /// As [`search`](Self::search), but `visit` returns whether it has all that it needs. Cancellation safe.
    ///
    /// If the broker [can browse](Self#browsing), the search then ends. Otherwise it continues to call `visit`, because the
    /// dead letters keep their order only if all are read.
    ///
    /// # Errors
    ///
    /// As [`peek`](Self::peek).
    pub async fn search_until(
        &self,
        mut visit: impl FnMut(&DeadMessage) -> bool + Send,
    ) -> Result<Coverage> {
        let mut scan = Scan::reading(self, Extent::WholeQueue).await?;
        while let Some(letter) = scan.next().await? {
            if visit(&letter.dead) {
                scan.skip_rest();
            }
            scan.keep(letter);
        }
        scan.finish().await
    }
}
