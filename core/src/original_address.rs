//! Keeps the address of a message that returns to one queue as a copy.
//!
//! Published to its exchange again, the copy would reach all bound queues. It is sent to the queue
//! instead, with the address in headers, which does not depend on how a transport delays it.

use std::sync::Arc;

use crate::{Address, Capabilities, Envelope, Headers, MAX_NAME_BYTES, Message};

/// Other programs may forward all headers, so the address applies only in this queue.
const QUEUE: &str = "postrider-copy-queue";
const EXCHANGE: &str = "postrider-copy-exchange";
const KEY: &str = "postrider-copy-key";

/// The headers that [`Message::republished_to_queue`] adds: the queue of the copy, and the exchange
/// and routing key of the original.
pub const COPY_HEADERS: [&str; 3] = [QUEUE, EXCHANGE, KEY];

impl Message {
    /// Returns a [copy](Self::republished) that reaches only `queue`, but is delivered with the
    /// [address](crate::Delivery::address) `original`, unless a name in it exceeds 255 bytes.
    ///
    /// # Example
    ///
    /// ```
    /// use postrider_core::{Address, Capabilities, Headers, Message};
    ///
    /// let original = Address::exchange("event_bus", "order.created");
    /// let copy = Message::new("{}")
    ///     .republished_to_queue("billing", &original, Headers::new(), &Capabilities::minimal());
    /// assert_eq!(copy.address, Address::queue("billing"));
    /// assert_eq!(copy.message.original_address(&copy.address), Some(original));
    /// ```
    #[must_use]
    pub fn republished_to_queue(
        &self,
        queue: &str,
        original: &Address,
        mut headers: Headers,
        capabilities: &Capabilities,
    ) -> Envelope {
        let (exchange, key) = (original.exchange_name(), original.routing_key());
        if (exchange, key) != ("", queue) && exchange.len().max(key.len()) <= MAX_NAME_BYTES {
            headers.set(QUEUE, queue.to_owned());
            headers.set(EXCHANGE, exchange.to_owned());
            headers.set(KEY, key.to_owned());
        }
        Envelope::new(Address::queue(queue.to_owned()), self.republished(&headers, capabilities))
    }

    /// Returns the address of the original, if this is a [copy](Self::republished_to_queue) for the
    /// queue `routed_to`.
    ///
    /// A [`Delivery`](crate::Delivery) has this address already, and no longer has the headers. Any
    /// client that may publish directly to the queue can forge them.
    #[must_use]
    pub fn original_address(&self, routed_to: &Address) -> Option<Address> {
        let name = |header| {
            self.headers.get(header)?.as_text().filter(|name| name.len() <= MAX_NAME_BYTES)
        };
        if !routed_to.exchange_name().is_empty() || name(QUEUE)? != routed_to.routing_key() {
            return None;
        }
        Some(match (name(EXCHANGE)?, name(KEY)?.to_owned()) {
            ("", queue) => Address::queue(queue),
            (exchange, key) => Address::exchange(exchange.to_owned(), key),
        })
    }
}

/// Makes a received copy look like its original. Other messages are not cloned.
pub(crate) fn restored(mut envelope: Arc<Envelope>) -> Arc<Envelope> {
    if let Some(address) = envelope.message.original_address(&envelope.address) {
        let copy = Arc::make_mut(&mut envelope);
        copy.address = address;
        copy.message.headers.retain(|name, _| !COPY_HEADERS.contains(&name));
    }
    envelope
}

#[cfg(test)]
mod tests {
    use super::*;

    fn copy(original: &Address) -> Envelope {
        Message::new("").republished_to_queue(
            "q",
            original,
            Headers::new(),
            &Capabilities::minimal(),
        )
    }

    #[test]
    fn restores_the_address_and_removes_the_headers() {
        for original in
            [Address::exchange("e", "q"), Address::exchange("e", ""), Address::queue("r")]
        {
            let received = restored(Arc::new(copy(&original)));
            assert_eq!(*received, Envelope::new(original, Message::new("")));
        }
    }

    #[test]
    fn adds_no_headers_for_the_queue_itself_or_an_oversized_address() {
        for original in [Address::queue("q"), Address::exchange("e", "k".repeat(256))] {
            assert_eq!(copy(&original).message, Message::new(""));
        }
    }

    #[test]
    fn ignores_headers_from_an_exchange_for_another_queue_or_with_long_names() {
        let message = copy(&Address::exchange("e", "k")).message;
        assert_eq!(message.original_address(&Address::exchange("events", "q")), None);
        assert_eq!(message.original_address(&Address::queue("r")), None);
        let long = message.with_header(KEY, "k".repeat(256));
        assert_eq!(long.original_address(&Address::queue("q")), None);
    }

    #[test]
    fn forwarded_copies_do_not_carry_an_address() {
        let message = copy(&Address::exchange("e", "k")).message;
        assert!(message.republished(&Headers::new(), &Capabilities::minimal()).headers.is_empty());
    }
}
