//! The subjects and streams of a namespace. They are part of the stored format.

use std::fmt::Write;

use percent_encoding::percent_decode_str;
use postrider_core::Address;
use uuid::Uuid;

/// Exchanges, durable queues and their bindings.
pub(crate) const TOPOLOGY: &str = "topology";
/// Consumers and exclusive queues.
pub(crate) const CLIENTS: &str = "clients";
pub(crate) const LEASES: &str = "leases";
/// The counts of messages that have returned to their queues.
pub(crate) const RETURNS: &str = "returns";
pub(crate) const DELAYED: &str = "delayed";
/// What plain clients publish to exchanges.
pub(crate) const EXCHANGE: &str = "exchange";

/// The name of a stream is that of a folder, which has at most 255 bytes.
const MAX_TOKEN_BYTES: usize = 150;

#[derive(Debug, Clone)]
pub(crate) struct Names {
    pub(crate) root: String,
}

/// Returns a name as one token of a subject. A dot becomes `~`, and another special byte `=XX`.
pub(crate) fn token(name: &str) -> String {
    let mut token = String::with_capacity(name.len());
    for byte in name.bytes() {
        match byte {
            b'.' => token.push('~'),
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'_' | b'-' => token.push(byte.into()),
            _ => _ = write!(token, "={byte:02X}"),
        }
    }
    if token.is_empty() { "=".to_owned() } else { token }
}

pub(crate) fn name_of(token: &str) -> String {
    let encoded = token.replace('%', "%25").replace('=', "%").replace('~', ".");
    if token == "=" {
        String::new()
    } else {
        percent_decode_str(&encoded).decode_utf8_lossy().into()
    }
}

pub(crate) fn short_hash(text: &str) -> String {
    format!("{:016x}", Uuid::new_v5(&Uuid::NAMESPACE_OID, text.as_bytes()).as_u64_pair().0)
}

/// Returns the last tokens of a subject, if they are numbers. Splitting bytes is faster than splitting text.
pub(crate) fn last_numbers<const N: usize>(subject: &str) -> Option<[u64; N]> {
    let (mut numbers, mut rest) = ([0; N], subject);
    for number in numbers.iter_mut().rev() {
        let dot = rest.bytes().rposition(|it| it == b'.')?;
        (*number, rest) = (rest[dot + 1..].parse().ok()?, &rest[..dot]);
    }
    Some(numbers)
}

/// Whether it has only letters, digits, `_` and `-` between its dots.
pub(crate) fn is_plain_subject(subject: &str) -> bool {
    subject.split('.').all(|word| token(word) == word)
}

/// Whether a reply address is the subject of a plain client. `_R_` leads to another account.
///
/// Any other subject would let a caller publish with the permissions of the service.
pub(crate) fn is_inbox(queue: &str, own_prefix: &str) -> bool {
    let has_prefix = |prefix| queue.strip_prefix(prefix).is_some_and(|it| it.starts_with('.'));
    (queue.starts_with("_INBOX") || has_prefix("_R_") || has_prefix(own_prefix))
        && is_plain_subject(queue)
}

impl Names {
    pub(crate) fn new(namespace: &str) -> Self {
        Self {
            root: if namespace.is_empty() {
                "postrider".to_owned()
            } else {
                format!("postrider-{namespace}")
            },
        }
    }

    pub(crate) fn subject(&self, rest: impl AsRef<str>) -> String {
        format!("{}.{}", self.root, rest.as_ref())
    }

    pub(crate) fn stream(&self, purpose: &str) -> String {
        format!("{}_{purpose}", self.root)
    }

    /// Whether a stream has the transport's own records, instead of messages.
    pub(crate) fn has_records(&self, stream: &str) -> bool {
        let purpose = stream.strip_prefix(&self.root).and_then(|it| it.strip_prefix('_'));
        matches!(purpose, Some(TOPOLOGY | CLIENTS | LEASES | RETURNS))
    }

    pub(crate) fn queue_subject(&self, queue: &str) -> String {
        queue.split('.').fold(self.subject("queue"), |subject, word| subject + "." + &token(word))
    }

    pub(crate) fn queue_stream(&self, queue: &str) -> String {
        let mut token = token(queue);
        if token.len() > MAX_TOKEN_BYTES {
            token.truncate(MAX_TOKEN_BYTES);
            _ = write!(token, "{}", Uuid::new_v5(&Uuid::NAMESPACE_OID, queue.as_bytes()).simple());
        }
        self.stream(&format!("queue_{token}"))
    }

    /// The start of the subjects of the delayed messages for a `kind` of destination.
    pub(crate) fn delayed(&self, kind: &str, name: &str) -> String {
        self.subject(format!("delayed.{kind}.{}", token(name)))
    }
}

/// Returns the queue of a delayed message that is due.
pub(crate) fn due_queue(subject: &str) -> Option<String> {
    subject.split_once('.')?.1.strip_prefix("delayed.queue.")?.strip_suffix(".due").map(name_of)
}

/// Returns the address of a message that a plain client has published to an exchange.
pub(crate) fn exchange_address(subject: &str) -> Option<Address> {
    let rest = subject.split_once('.')?.1.strip_prefix("exchange.")?;
    let (exchange, key) = rest.split_once('.').unwrap_or((rest, ""));
    Some(Address::exchange(name_of(exchange), key.to_owned()))
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn names_are_readable_and_never_collide() {
        let names = Names::new("");
        assert_eq!(names.queue_subject("billing.orders"), "postrider.queue.billing.orders");
        assert_eq!(
            Names::new("shop").queue_stream("billing.orders"),
            "postrider-shop_queue_billing~orders"
        );
        let long = ["a", "b"].map(|end| "é".repeat(127) + end);
        let mut seen = HashSet::new();
        for name in [
            "a.b", "a~b", "a..b", "a.=.b", "a.*", "a.>", "a b", "a=20b", "a%20b", ".", &long[0],
            &long[1],
        ] {
            let (subject, stream) = (names.queue_subject(name), names.queue_stream(name));
            assert!(
                !subject.contains(['*', '>', ' ']) && !subject.split('.').any(str::is_empty),
                "{subject}"
            );
            assert!(stream.len() < 215 && seen.insert(subject) && seen.insert(stream), "{name}");
            assert_eq!(due_queue(&(names.delayed("queue", name) + ".due")).unwrap(), name);
        }
    }
}
