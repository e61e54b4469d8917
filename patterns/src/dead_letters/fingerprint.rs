use std::{fmt, str::FromStr};

use blake3::Hasher;
use postrider_core::{Error, ErrorKind, HeaderValue};

use super::DeadMessage;

/// Identifies a dead letter by its contents, as 32 hexadecimal digits.
///
/// Reading a dead letter does not change it. A redriven message that fails again has another one. Equal messages that
/// were dead-lettered at the same time share it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Fingerprint([u8; 16]);

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

impl FromStr for Fingerprint {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        match u128::from_str_radix(text, 16) {
            Ok(number) if text.len() == 32 => Ok(Self(number.to_be_bytes())),
            _ => {
                Err(Error::new(ErrorKind::Invalid, "fingerprint", "expected 32 hexadecimal digits"))
            }
        }
    }
}

impl DeadMessage {
    /// Returns the message ID, or without one, the [fingerprint](Self::fingerprint).
    #[must_use]
    pub fn id(&self) -> String {
        self.own_id().map_or_else(|| self.fingerprint().to_string(), str::to_owned)
    }

    /// Whether `id` is the whole [ID](Self::id) or the [fingerprint](Self::fingerprint), and not only a beginning.
    #[must_use]
    pub fn has_id(&self, id: &str) -> bool {
        self.own_id() == Some(id)
            || id.parse().is_ok_and(|it: Fingerprint| it == self.fingerprint())
    }

    pub(super) fn own_id(&self) -> Option<&str> {
        self.message().message_id.as_deref().filter(|id| !id.is_empty())
    }

    /// Returns a hash of the body, the properties, the headers, and the time of the failure.
    #[must_use]
    pub fn fingerprint(&self) -> Fingerprint {
        let (message, mut hasher) = (self.message(), Hasher::new());
        let mut add = |bytes: &[u8]| {
            hasher.update(&(bytes.len() as u64).to_be_bytes()).update(bytes);
        };
        add(&message.body);
        let (kind, conversation) = (&message.message_type, &message.correlation_id);
        for text in [&message.message_id, kind, conversation, &message.reply_to, &message.key] {
            add(text.as_deref().unwrap_or_default().as_bytes());
        }
        // AMQP 0.9.1 has only seconds.
        for time in [self.published_at(), self.dead_lettered_at()] {
            add(&time.map_or(0, |time| time.timestamp()).to_be_bytes());
        }
        let mut headers: Vec<_> = message.headers.iter().filter(|it| is_stable(it.0)).collect();
        headers.sort_by_key(|(name, _)| *name);
        for (name, value) in headers {
            add(name.as_bytes());
            match value {
                HeaderValue::Text(text) => add(text.as_bytes()),
                other => add(format!("{other:?}").as_bytes()),
            }
        }
        let mut bytes = [0; 16];
        bytes.copy_from_slice(&hasher.finalize().as_bytes()[..16]);
        Fingerprint(bytes)
    }
}

/// The broker changes these headers at each delivery, or presents them differently in each protocol.
fn is_stable(header: &str) -> bool {
    let of_broker = [
        "x-delivery-count",
        "x-acquired-count",
        "x-death",
        "x-first-death-",
        "x-last-death-",
        "x-opt-",
    ];
    !of_broker.iter().any(|start| header.starts_with(start))
}
