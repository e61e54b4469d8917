use std::{fmt, time::Duration};

use async_trait::async_trait;
use futures_util::stream::{Stream, StreamExt};

use crate::{Confirm, Envelope, Result, Verdict};

/// Options of a publisher.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PublisherOptions {
    /// The maximum number of unconfirmed messages. Default: 1,000. Zero is an error.
    pub window: usize,
    /// The time limit for sending a message, and for its verdict. Default: 30 seconds.
    pub timeout: Duration,
    /// Whether the broker confirms messages. Default: true.
    ///
    /// Without confirms, a message is [`Accepted`](Verdict::Accepted) when it is passed to the connection. It is lost without
    /// notice if it is unroutable or rejected, or if the connection breaks. Transports may still confirm messages.
    pub confirms: bool,
}

impl Default for PublisherOptions {
    fn default() -> Self {
        Self { window: 1_000, timeout: Duration::from_secs(30), confirms: true }
    }
}

impl PublisherOptions {
    /// Sets [`window`](Self::window).
    #[must_use]
    pub const fn with_window(mut self, messages: usize) -> Self {
        self.window = messages;
        self
    }

    /// Sets [`timeout`](Self::timeout).
    #[must_use]
    pub const fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Sets [`confirms`](Self::confirms).
    #[must_use]
    pub const fn with_confirms(mut self, confirms: bool) -> Self {
        self.confirms = confirms;
        self
    }
}

/// Sends messages to any address. See also [`PublisherExt`].
#[async_trait]
pub trait Publisher: fmt::Debug + Send + Sync + 'static {
    /// Sends a message without waiting for the broker's response: that is the [`Confirm`].
    ///
    /// Not cancellation safe: when the future is dropped, the message may have been sent.
    ///
    /// # Errors
    ///
    /// If nothing was sent:
    ///
    /// - [`Invalid`](crate::ErrorKind::Invalid): the message exceeds a limit
    /// - [`Unsupported`](crate::ErrorKind::Unsupported): the broker cannot delay messages
    /// - [`Unavailable`](crate::ErrorKind::Unavailable): the timeout has passed
    /// - [`Closed`](crate::ErrorKind::Closed)
    async fn send(&self, envelope: Envelope) -> Result<Confirm>;

    /// Sends several messages in order, and returns a confirm for each.
    ///
    /// The batch ends when a message cannot be sent, or when one gets the verdict [`Unknown`](Verdict::Unknown). The messages
    /// that are not sent by then are [`Rejected`](Verdict::Rejected). An outage therefore costs one timeout, and no message
    /// is sent behind one that is known to have failed in this way.
    ///
    /// Not cancellation safe, as [`send`](Self::send).
    ///
    /// # Errors
    ///
    /// As [`send`](Self::send), if no message was sent. Later errors are verdicts.
    async fn send_batch(&self, envelopes: Vec<Envelope>) -> Result<Vec<Confirm>>;

    /// Waits until all messages sent so far have a verdict.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::TimedOut`](crate::ErrorKind::TimedOut) after [`PublisherOptions::timeout`].
    async fn flush(&self) -> Result<()>;
}

/// Convenience methods for all [`Publisher`]s.
pub trait PublisherExt: Publisher {
    /// Sends a message and waits until the broker has stored it.
    ///
    /// Not cancellation safe, as [`send`](Publisher::send).
    ///
    /// # Errors
    ///
    /// The errors of [`Publisher::send`] and [`Verdict::into_result`].
    fn publish(&self, envelope: Envelope) -> impl Future<Output = Result<()>> + Send {
        async move {
            let address = envelope.address.clone();
            self.send(envelope)
                .await?
                .await
                .into_result()
                .map_err(|error| error.with_context("address", address.to_string()))
        }
    }

    /// Sends a stream of messages, up to `window` of them unconfirmed, and returns their verdicts
    /// in order. The window is at least 1.
    ///
    /// The stream continues after a failure, and during an outage each message waits for the timeout. Drop the stream to stop.
    fn publish_all<'a, S>(
        &'a self,
        envelopes: S,
        window: usize,
    ) -> impl Stream<Item = Result<Verdict>> + Send + 'a
    where
        S: Stream<Item = Envelope> + Send + 'a,
    {
        envelopes
            .then(move |envelope| self.send(envelope))
            .map(|sent| async move {
                match sent {
                    Ok(confirm) => Ok(confirm.await),
                    Err(error) => Err(error),
                }
            })
            .buffered(crate::clamp_setting("window of publish_all", window, 1..=usize::MAX))
    }
}

impl<P: Publisher + ?Sized> PublisherExt for P {}
