//! Detects that the connection of a waiting delivery was lost. The broker then redelivers the message, so another attempt or a
//! copy would repeat its work.

use std::{
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::{
    FutureExt, StreamExt,
    stream::{self, BoxStream},
};
use postrider_core::{Transport, TransportEvent};
use tokio::task::unconstrained;

/// Counts lost connections. It reads the events only on demand, so it can report a loss from before a delivery, but only once.
pub(super) struct Losses {
    events: Mutex<BoxStream<'static, TransportEvent>>,
    count: AtomicU64,
}

impl Losses {
    pub(super) fn new(transport: &dyn Transport) -> Self {
        // A mock cannot flush, and fails a test at a call that it does not expect.
        let events = transport.flush_pending(Duration::ZERO).map(|_| transport.events());
        let events = stream::iter(events).flatten().fuse().boxed();
        Self { events: Mutex::new(events), count: AtomicU64::new(0) }
    }

    pub(super) fn known(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }

    /// Whether there are more than [`known`](Self::known) has returned earlier.
    pub(super) fn exceed(&self, earlier: u64) -> bool {
        let mut events = self.events.lock().unwrap_or_else(PoisonError::into_inner);
        while let Some(Some(event)) = unconstrained(events.next()).now_or_never() {
            if matches!(event, TransportEvent::Lost { .. } | TransportEvent::Missed { .. }) {
                self.count.fetch_add(1, Ordering::Relaxed);
            }
        }
        self.known() > earlier
    }
}
