use std::{
    borrow::Cow,
    future::pending,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use futures_util::{StreamExt, stream::Stream};

use crate::{
    Consumer, ConsumerOptions, Delivery, Error, ErrorKind, Queue, ReplyMode, Result, Topology,
    Transport, watch,
};

/// Options for receiving replies.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReplyOptions {
    /// The name of the queue for [`ReplyMode::ExclusiveQueue`], its prefix for
    /// [`ReplyMode::TemporaryQueue`], otherwise the name of the consumer.
    pub name: Cow<'static, str>,
    /// How replies are received. Default: [`ReplyMode::ExclusiveQueue`].
    pub mode: ReplyMode,
    /// The maximum number of unsettled replies. Default: 1,000. Zero is an error.
    ///
    /// With [`ReplyMode::Direct`], replies over the limit are lost. Set at least twice the number
    /// of concurrent requests.
    pub prefetch: u16,
    /// Whether the broker may forget a reply when it sends it, which costs it less. Default: false.
    ///
    /// Settling a reply then has no effect, and [`prefetch`](Self::prefetch) may not limit the replies in the memory of the
    /// process, so receive them without delay. Transports may ignore this.
    pub auto_ack: bool,
    /// Whether the queue of [`ReplyMode::ExclusiveQueue`] is [replaceable](Queue::replaceable). Default: false.
    pub replaceable: bool,
}

impl ReplyOptions {
    /// Creates the default options with this name.
    pub fn new(name: impl Into<Cow<'static, str>>) -> Self {
        Self {
            name: name.into(),
            mode: ReplyMode::ExclusiveQueue,
            prefetch: 1_000,
            auto_ack: false,
            replaceable: false,
        }
    }

    /// Sets [`mode`](Self::mode).
    #[must_use]
    pub const fn with_mode(mut self, mode: ReplyMode) -> Self {
        self.mode = mode;
        self
    }

    /// Sets [`prefetch`](Self::prefetch).
    #[must_use]
    pub const fn with_prefetch(mut self, replies: u16) -> Self {
        self.prefetch = replies;
        self
    }

    /// Sets [`auto_ack`](Self::auto_ack).
    #[must_use]
    pub const fn auto_ack(mut self) -> Self {
        self.auto_ack = true;
        self
    }

    /// Sets [`replaceable`](Self::replaceable).
    #[must_use]
    pub const fn replaceable(mut self) -> Self {
        self.replaceable = true;
        self
    }

    /// The options of the underlying consumer. For transports.
    #[must_use]
    pub fn consumer(&self) -> ConsumerOptions {
        ConsumerOptions::default().with_prefetch(self.prefetch)
    }
}

/// A stream of replies to requests.
#[derive(Debug)]
pub struct Replies {
    consumer: Consumer,
    address: ReplyAddress,
}

impl Replies {
    /// Creates a stream of replies. For transports.
    #[must_use]
    pub const fn new(consumer: Consumer, address: ReplyAddress) -> Self {
        Self { consumer, address }
    }

    /// Receives replies from an exclusive queue: the default of [`Transport::replies`].
    ///
    /// # Errors
    ///
    /// As [`Transport::replies`].
    pub async fn by_exclusive_queue<T>(transport: &T, options: ReplyOptions) -> Result<Self>
    where
        T: Transport + ?Sized,
    {
        if options.mode != ReplyMode::ExclusiveQueue {
            let why = "this transport receives replies only from an exclusive queue";
            return Err(Error::new(ErrorKind::Unsupported, "replies", why)
                .with_context("mode", format!("{:?}", options.mode))
                .with_context("url", transport.url().to_owned()));
        }
        let consumer_options = options.consumer();
        consumer_options.check()?;
        let name = options.name.to_string();
        let mut queue = Queue::exclusive(options.name).auto_delete();
        queue.replaceable = options.replaceable;
        transport.declare(&Topology::new().queue(queue)).await?;
        let consumer = transport.consumer(&name, consumer_options).await?;
        Ok(Self::new(consumer, ReplyAddress::fixed(name)))
    }

    /// The address to set in requests.
    #[must_use]
    pub const fn address(&self) -> &ReplyAddress {
        &self.address
    }

    /// Receives the next reply, as [`Consumer::recv`]. Cancellation safe.
    ///
    /// # Errors
    ///
    /// As [`Consumer::recv`].
    pub async fn recv(&mut self) -> Option<Result<Delivery>> {
        self.consumer.recv().await
    }
}

impl Stream for Replies {
    type Item = Result<Delivery>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.consumer.poll_next_unpin(cx)
    }
}

/// The address for [`Message::reply_to`](crate::Message::reply_to) in requests.
///
/// It may change when the connection is lost; requests with the previous address are never
/// answered. Clones share the address.
#[derive(Debug, Clone)]
pub struct ReplyAddress(watch::Receiver<Option<Arc<str>>>);

impl ReplyAddress {
    /// Creates an address that never changes.
    pub fn fixed(queue: impl Into<Arc<str>>) -> Self {
        Self(watch::channel(Some(queue.into())).1)
    }

    /// Creates an address that is set by a sender. For transports.
    #[must_use]
    pub fn changing() -> (ReplyAddressSender, Self) {
        let (sender, receiver) = watch::channel(None);
        (ReplyAddressSender(sender), Self(receiver))
    }

    /// Returns the current address. Waits while the connection is lost. Cancellation safe.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Closed`] if no more replies can be received.
    pub async fn get(&self) -> Result<Arc<str>> {
        let mut receiver = self.0.clone();
        let address = receiver.wait_for(Option::is_some).await.ok();
        address.and_then(|address| Option::clone(&address)).ok_or_else(|| {
            Error::new(ErrorKind::Closed, "replies", "the consumer of replies has ended")
        })
    }

    /// Whether `address` is the current address.
    #[must_use]
    pub fn is_current(&self, address: &str) -> bool {
        self.0.borrow().as_deref() == Some(address)
    }

    /// Waits until the address differs from `previous` and returns it; `None` while the connection
    /// is lost. Cancellation safe.
    pub async fn changed(&self, previous: Option<&str>) -> Option<Arc<str>> {
        let mut receiver = self.0.clone();
        if let Ok(address) = receiver.wait_for(|address| address.as_deref() != previous).await {
            return Option::clone(&address);
        }
        // The sender was dropped, so the address never changes.
        pending().await
    }
}

/// Sets a [`ReplyAddress`]. For transports.
#[derive(Debug)]
pub struct ReplyAddressSender(watch::Sender<Option<Arc<str>>>);

impl ReplyAddressSender {
    /// Sets the current address; `None` while there is none.
    pub fn set(&self, address: Option<Arc<str>>) {
        self.0.send_replace(address);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn address_changes_after_a_lost_connection() {
        let (sender, address) = ReplyAddress::changing();
        assert!(address.get().now_or_never().is_none());
        sender.set(Some("first".into()));
        let first = address.get().await.unwrap();
        assert!(address.is_current("first") && !address.is_current("second"));
        let mut changed = Box::pin(address.changed(Some(&first)));
        assert!(changed.as_mut().now_or_never().is_none());
        sender.set(None);
        assert_eq!(changed.await, None);
        assert!(!address.is_current("first") && address.get().now_or_never().is_none());
        sender.set(Some("second".into()));
        assert_eq!(address.changed(None).await.as_deref(), Some("second"));
        sender.set(None);
        drop(sender);
        assert_eq!(address.get().await.unwrap_err().kind(), ErrorKind::Closed);
    }

    #[tokio::test]
    async fn fixed_address_never_changes() {
        let address = ReplyAddress::fixed("replies");
        assert_eq!(&*address.get().await.unwrap(), "replies");
        assert!(address.is_current("replies"));
        assert!(address.changed(Some("replies")).now_or_never().is_none());
    }
}
