//! One pass over a dead-letter queue: by browsing where the broker can, and otherwise by consuming.

use std::{sync::Arc, time::Duration};

use postrider_core::{
    Consumer, Delivery, ErrorKind, Result,
    browse::{Browser, Place},
};
use tokio::time::{Instant, sleep};

use super::{
    Coverage, DeadLetters, DeadMessage,
    browsing::Browsing,
    consuming::{CONSUMER_STOP_TIME, Consuming},
};

/// How long a scan of the whole queue waits for another reader.
const MAX_READER_WAIT: Duration = Duration::from_secs(5);

const READER_CHECK_INTERVAL: Duration = CONSUMER_STOP_TIME.saturating_mul(2);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Extent {
    /// The scan ends when it has kept so many dead letters. It does not wait for other readers.
    Window(u16),
    WholeQueue,
}

impl Extent {
    const fn max_wait(self) -> Duration {
        match self {
            Self::Window(_) => Duration::ZERO,
            Self::WholeQueue => MAX_READER_WAIT,
        }
    }
}

/// Reads the dead letters that are in the queue at the start. Pass each to [`keep`](Self::keep) or [`remove`](Self::remove).
pub(super) enum Scan<'a> {
    Browsing(Browsing<'a>),
    Consuming(Consuming<'a>),
}

pub(super) struct Letter {
    pub(super) dead: DeadMessage,
    /// Why parts of the message are missing.
    pub(super) malformed: Option<Arc<str>>,
    pub(super) handle: Handle,
}

pub(super) enum Handle {
    Place(Place),
    /// With its number in the scan.
    Delivery(u64, Delivery),
}

impl<'a> Scan<'a> {
    /// Starts a scan that removes nothing.
    pub(super) async fn reading(dead_letters: &'a DeadLetters, extent: Extent) -> Result<Self> {
        let coverage = dead_letters.count_unread(dead_letters.now() + extent.max_wait()).await?;
        Ok(match dead_letters.browser() {
            Some(browser) => {
                Self::Browsing(Browsing::new(dead_letters, browser, extent, coverage, None))
            }
            None => Self::Consuming(Consuming::start(dead_letters, extent, coverage).await?),
        })
    }

    /// Starts a scan whose dead letters no other scan can redrive or remove.
    pub(super) async fn changing(dead_letters: &'a DeadLetters, extent: Extent) -> Result<Self> {
        let Some(browser) = dead_letters.browser() else {
            return Self::reading(dead_letters, extent).await;
        };
        let deadline = dead_letters.now() + extent.max_wait();
        let reservation = dead_letters.reserve(browser, deadline).await?;
        let mut coverage = dead_letters.count_unread(deadline).await?;
        if reservation.is_some() {
            return Ok(Self::Browsing(Browsing::new(
                dead_letters,
                browser,
                extent,
                coverage,
                reservation,
            )));
        }
        // Beside an ordinary consumer, only a delivery keeps a dead letter from being handled twice.
        match Consuming::start(dead_letters, extent, coverage).await {
            Err(error) if error.kind() == ErrorKind::Locked => {
                coverage.has_other_reader = true;
                let nothing = Extent::Window(0);
                Ok(Self::Browsing(Browsing::new(dead_letters, browser, nothing, coverage, None)))
            }
            started => started.map(Self::Consuming),
        }
    }

    /// Returns `None` at the end, or if another reader holds the rest or the window is full.
    pub(super) async fn next(&mut self) -> Result<Option<Letter>> {
        match self {
            Self::Browsing(scan) => scan.next().await,
            Self::Consuming(scan) => scan.next().await,
        }
    }

    pub(super) fn keep(&mut self, Letter { dead, handle, .. }: Letter) {
        match (self, handle) {
            (Self::Browsing(scan), _) => scan.keep(),
            (Self::Consuming(scan), Handle::Delivery(number, delivery)) => {
                scan.keep(number, &dead, delivery);
            }
            (Self::Consuming(_), Handle::Place(_)) => unreachable!("a letter of another scan"),
        }
    }

    /// The dead letter may stay until [`flush`](Self::flush) or [`finish`](Self::finish).
    pub(super) fn remove(&mut self, letter: Letter) {
        match (self, letter.handle) {
            (_, Handle::Delivery(_, delivery)) => delivery.ack(),
            (Self::Browsing(scan), Handle::Place(place)) => scan.remove(place),
            (Self::Consuming(_), Handle::Place(_)) => unreachable!("a letter of another scan"),
        }
    }

    pub(super) async fn flush(&mut self) -> Result<()> {
        match self {
            Self::Browsing(scan) => scan.flush().await,
            Self::Consuming(_) => Ok(()),
        }
    }

    /// Ends a scan that browses. One that consumes reads on, or the dead letters could change their order.
    pub(super) fn skip_rest(&mut self) {
        if let Self::Browsing(scan) = self {
            scan.skip_rest();
        }
    }

    /// The number of dead letters that the caller may have at once, before it keeps or removes them.
    pub(super) fn room(&self) -> usize {
        match self {
            Self::Browsing(scan) => scan.room(),
            Self::Consuming(scan) => scan.room(),
        }
    }

    /// Waits until a following scan can have the dead letters that stay.
    pub(super) async fn finish(self) -> Result<Coverage> {
        match self {
            Self::Browsing(scan) => scan.finish().await,
            Self::Consuming(scan) => Ok(scan.finish().await),
        }
    }
}

impl DeadLetters {
    fn browser(&self) -> Option<&dyn Browser> {
        self.transport.browser().filter(|_| self.transport.capabilities().browsing)
    }

    /// Returns `None` if the queue still has a consumer or another reservation at the deadline.
    async fn reserve(&self, browser: &dyn Browser, deadline: Instant) -> Result<Option<Consumer>> {
        // It explains a missing queue better than the transport.
        self.info().await?;
        loop {
            match browser.reserve(&self.queue).await {
                Err(error) if error.kind() == ErrorKind::Locked => {}
                reserved => return reserved.map(Some),
            }
            if self.now() >= deadline {
                return Ok(None);
            }
            sleep(READER_CHECK_INTERVAL).await;
        }
    }

    /// Returns the coverage at the start of a scan. Waits for other readers until the deadline.
    async fn count_unread(&self, deadline: Instant) -> Result<Coverage> {
        let mut earlier = None;
        loop {
            let count = self.full_count().await?;
            let is_late = self.now() >= deadline;
            let unread = match count {
                // A reader stops its consumer before it releases its dead letters, so the count rises for a while. A broker that
                // can browse counts those as held.
                Some(count) if is_late || self.browser().is_some() || earlier == Some(count) => {
                    count
                }
                None if is_late => self.count().await?,
                _ => {
                    earlier = count;
                    sleep(READER_CHECK_INTERVAL).await;
                    continue;
                }
            };
            return Ok(Coverage {
                unread,
                has_other_reader: count.is_none(),
                ..Coverage::default()
            });
        }
    }
}
