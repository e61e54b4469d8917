//! Addresses of RabbitMQ 4: `/queues/NAME` and `/exchanges/NAME/KEY`, percent-encoded. See "Address v2" in RabbitMQ's
//! documentation of AMQP 1.0.

use std::borrow::Cow;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use postrider_core::Address;

/// Everything except the unreserved characters of RFC 3986, section 2.3.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

pub(crate) fn encoded(name: &str) -> impl std::fmt::Display {
    utf8_percent_encode(name, RESERVED)
}

/// The address of a queue, for consumers and replies.
pub(crate) fn queue(name: &str) -> String {
    let mut address = String::with_capacity("/queues/".len() + name.len());
    address.extend(["/queues/"].into_iter().chain(utf8_percent_encode(name, RESERVED)));
    address
}

/// The default exchange has no address, so its messages go to the queue itself.
pub(crate) fn target(address: &Address) -> String {
    match (address.exchange_name(), address.routing_key()) {
        ("", name) => queue(name),
        (exchange, "") => format!("/exchanges/{}", encoded(exchange)),
        (exchange, key) => format!("/exchanges/{}/{}", encoded(exchange), encoded(key)),
    }
}

/// Returns other text unchanged, as a queue name.
pub(crate) fn queue_of(address: &str) -> Cow<'_, str> {
    let name = address.strip_prefix("/queues/");
    let decoded = name.and_then(|name| percent_decode_str(name).decode_utf8().ok());
    decoded.unwrap_or(Cow::Borrowed(address))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodes_and_decodes_names() {
        assert_eq!(queue("my/q#é"), "/queues/my%2Fq%23%C3%A9");
        assert_eq!(queue_of(&queue("my/q#é")), "my/q#é");
        assert_eq!(queue_of("plain"), "plain");
        assert_eq!(target(&Address::exchange("e", "")), "/exchanges/e");
        assert_eq!(target(&Address::exchange("e", "a.b c")), "/exchanges/e/a.b%20c");
        assert_eq!(target(&Address::exchange("", "q")), "/queues/q");
    }
}
