//! Received messages that bypass the client library.
//!
//! fe2o3-amqp decodes messages recursively without a limit, so a message could overflow the stack. It receives empty
//! messages from [`FrameRewriter`](super::frames::FrameRewriter).

use bytes::Bytes;
use tokio::sync::mpsc;

use super::released::ReleasedRange;

/// See AMQP 1.0 part 2, section 2.8.9.
pub(crate) type DeliveryNumber = u32;

#[derive(Debug)]
pub(crate) struct Inbox {
    messages: mpsc::UnboundedReceiver<(DeliveryNumber, Bytes)>,
    releases: mpsc::UnboundedReceiver<ReleasedRange>,
}

#[derive(Debug, Clone)]
pub(crate) struct InboxSender {
    messages: mpsc::UnboundedSender<(DeliveryNumber, Bytes)>,
    releases: mpsc::UnboundedSender<ReleasedRange>,
}

impl Inbox {
    /// The credit of the link bounds the number of messages.
    pub(crate) fn new() -> (InboxSender, Self) {
        let (sender, receiver) = mpsc::unbounded_channel();
        let (release_sender, releases) = mpsc::unbounded_channel();
        (
            InboxSender { messages: sender, releases: release_sender },
            Self { messages: receiver, releases },
        )
    }

    /// Waits until the broker takes deliveries back, possibly those of another link of the session. Cancellation safe.
    pub(crate) async fn released(&mut self) -> Option<ReleasedRange> {
        self.releases.recv().await
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    /// Returns the message of a delivery, and drops earlier ones.
    pub(crate) fn take(&mut self, delivery: DeliveryNumber) -> Option<Bytes> {
        std::iter::from_fn(|| self.messages.try_recv().ok())
            .find(|(number, _)| *number == delivery)
            .map(|(_, message)| message)
    }
}

impl InboxSender {
    pub(crate) fn send(&self, delivery: DeliveryNumber, message: Bytes) {
        let _dropped = self.messages.send((delivery, message));
    }

    pub(crate) fn release(&self, range: ReleasedRange) {
        let _dropped = self.releases.send(range);
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.messages.is_closed()
    }
}
