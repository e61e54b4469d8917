//! Reads a queue without consuming it, and deletes single messages.

use std::sync::Arc;

use async_trait::async_trait;

use crate::{Consumer, ConsumerOptions, Envelope, Result};

/// A [page](Browser::page) ends with the message at which it reaches about this size.
pub const MAX_PAGE_BYTES: usize = 4 << 20;

/// Access to the ready messages of a queue, in their places. Get it from [`Transport::browser`](crate::Transport::browser).
///
/// All methods are cancellation safe, and can fail as those of the transport.
#[async_trait]
pub trait Browser: Send + Sync {
    /// Returns the ready messages behind a place, in the order of their delivery. It changes nothing in the broker.
    ///
    /// A page is limited by `max_messages` and by [`MAX_PAGE_BYTES`]. Only an empty one marks the end of the queue.
    ///
    /// # Errors
    ///
    /// [`NotFound`](crate::ErrorKind::NotFound), [`Locked`](crate::ErrorKind::Locked).
    async fn page(&self, queue: &str, after: Place, max_messages: u16) -> Result<Vec<Browsed>>;

    /// Starts an exclusive consumer that receives nothing. Until it is dropped or its connection is lost, the queue can have
    /// no other consumer or reservation. Publishing and browsing continue.
    ///
    /// # Errors
    ///
    /// [`Locked`](crate::ErrorKind::Locked) if the queue has a consumer, and [`NotFound`](crate::ErrorKind::NotFound).
    async fn reserve(&self, queue: &str) -> Result<Consumer>;

    /// Deletes the messages that are still ready in these places, and returns their number. The others stay untouched.
    ///
    /// # Errors
    ///
    /// As [`page`](Self::page).
    async fn delete(&self, queue: &str, places: &[Place]) -> Result<u64>;
}

/// Returns the options of the consumer of [`Browser::reserve`], which [`ConsumerOptions::check`] refuses. For transports.
#[must_use]
pub fn reservation_options() -> ConsumerOptions {
    ConsumerOptions::default().with_prefetch(0).exclusive()
}

/// The place of a ready message. It is valid until the message is delivered. Only the transport interprets its fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Place {
    /// Messages with a lower rank come first.
    pub rank: i64,
    /// Orders the messages of one rank.
    pub position: i64,
    /// Distinguishes the message from a later one with the same rank and position, such as in a queue that is declared again.
    pub stamp: i64,
}

impl Place {
    /// The place before all messages.
    pub const START: Self = Self::new(i64::MIN, i64::MIN, 0);

    /// Creates a place. For transports.
    #[must_use]
    pub const fn new(rank: i64, position: i64, stamp: i64) -> Self {
        Self { rank, position, stamp }
    }
}

/// A message that was read, and stays in its queue.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Browsed {
    /// Its place in the queue.
    pub place: Place,
    /// The message and its address, as a [delivery](crate::Delivery::envelope) would have them.
    pub envelope: Arc<Envelope>,
    /// As [`DeliveryInfo::malformed`](crate::DeliveryInfo::malformed).
    pub malformed: Option<Arc<str>>,
}

impl Browsed {
    /// Creates it from the message as it is stored. For transports.
    #[must_use]
    pub fn new(place: Place, envelope: Arc<Envelope>, malformed: Option<Arc<str>>) -> Self {
        Self { place, envelope: crate::original_address::restored(envelope), malformed }
    }
}
