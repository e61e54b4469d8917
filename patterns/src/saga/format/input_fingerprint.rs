//! The stored form of the input of a local step.

use serde::{Deserialize, Serialize};

use crate::codec::fingerprint;

/// For the crate `postrider`: what the journal has of the input of a local step.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct InputFingerprint(String);

impl InputFingerprint {
    /// That of an input that cannot be compared, such as what a closure has captured.
    pub(crate) const UNKNOWN: Self = Self(String::new());

    /// Returns that of the input of the step with this name.
    pub fn of(name: &str, input: &impl Serialize) -> Self {
        let first = fingerprint(name.as_bytes(), input);
        // An encoding with a nonce differs each time.
        let stable = first.filter(|_| first == fingerprint(name.as_bytes(), input));
        stable.map_or(Self::UNKNOWN, |it| Self(format!("{:016x}", it.as_u64_pair().1)))
    }

    /// A closure without captures has no input.
    pub(crate) fn of_closure<W>() -> Self {
        if size_of::<W>() == 0 { Self("none".to_owned()) } else { Self::UNKNOWN }
    }
}
