use std::{
    any::type_name,
    cell::RefCell,
    collections::BTreeMap,
    fmt,
    hash::{Hash, Hasher},
    marker::PhantomData,
    time::Duration,
};

use bytes::Bytes;
use postrider_core::{Env, Error, ErrorKind, Result};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, de::DeserializeOwned};
use sha2::{Digest, Sha256};
use tokio::time::Instant;

use crate::{
    background::key_scope::KeyScope,
    codec::{
        Codec, Opaque, SealedContent, keeping_plain,
        sealed::{CONTENT_TYPE, is_plain_refused},
    },
};

/// The encoding of a value that is not encrypted.
const PLAIN: &str = "application/vnd.postrider.plain";

const VERSION: u8 = 1;

/// The pause between two warnings of one thread about plain values of one type.
const WARNING_PAUSE: Duration = Duration::from_secs(60);

pub(super) type SubjectHash = [u8; 32];

/// Tells a subject's key from one that another store has for it.
pub(super) type KeyId = [u8; 8];

pub(super) fn hash_of(subject: &str) -> SubjectHash {
    Sha256::digest(subject).into()
}

/// The start of a sealed value, which is authenticated but not encrypted.
#[derive(Clone, Copy)]
pub(super) struct Header {
    pub(super) subject: SubjectHash,
    pub(super) key: KeyId,
}

impl Header {
    pub(super) fn to_bytes(self) -> Vec<u8> {
        [&[VERSION][..], &self.subject, &self.key].concat()
    }

    /// Also returns the rest.
    pub(super) fn split(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let (subject, rest) = bytes.strip_prefix(&[VERSION])?.split_first_chunk()?;
        let (key, rest) = rest.split_first_chunk()?;
        Some((Self { subject: *subject, key: *key }, rest))
    }
}

/// An encrypted `T`, from [`Subject::seal`](super::Subject::seal). [`Keyring::unseal`](super::Keyring::unseal) reads it.
///
/// Serde copies the ciphertext, so it needs no key, and an erased value still decodes. A plain value in its place fails to
/// decode. Equality compares the bytes, which differ each time that a value is sealed. `Debug` prints `Sealed(..)`.
///
/// A repeated start of a saga with another content in a sealed field is a conflict, as with a plain field. A client that cannot
/// unseal both values compares only their subjects, and logs a warning.
pub struct Sealed<T> {
    pub(super) bytes: Bytes,
    is_plain: bool,
    /// The one in which it was decoded.
    pub(super) scope: Option<KeyScope>,
    value: PhantomData<fn() -> T>,
}

impl<T> Sealed<T> {
    pub(super) const fn new(bytes: Bytes, is_plain: bool) -> Self {
        Self { bytes, is_plain, scope: None, value: PhantomData }
    }

    /// Returns whether the value comes from [`from_plain`](Self::from_plain), and so is not encrypted.
    #[must_use]
    pub const fn is_plain(&self) -> bool {
        self.is_plain
    }
}

impl<T: Serialize> Sealed<T> {
    /// Wraps a value **without encrypting it**, for the conversion of an [earlier version](crate::version) in which the
    /// field was plain. It stays readable, and no erasure reaches it.
    ///
    /// Call [`Subject::seal_if_plain`](super::Subject::seal_if_plain) before you copy it. A new message, event, result, signal or
    /// input of a saga refuses a plain value. Elsewhere, as in a row, serializing it logs a warning.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if JSON cannot represent the value.
    pub fn from_plain(value: &T) -> Result<Self> {
        Ok(Self::new(encode(value)?, true))
    }
}

pub(super) fn encode<T: Serialize>(value: &T) -> Result<Bytes> {
    keeping_plain(|| Codec::Json.encode(value))
        .map_err(|error| Error::new(ErrorKind::Invalid, "seal", error.to_string()))
}

/// The cause is left out, because it may quote a part of the value, and would outlast an erasure.
pub(super) fn decode<T: DeserializeOwned>(json: &[u8]) -> Result<T> {
    serde_json::from_slice(json).map_err(|error| {
        let error = error.to_string();
        let missing = error.strip_prefix("missing field `").and_then(|it| it.split_once('`'));
        let cause =
            missing.map(|(name, _)| format!("; it lacks the field `{name}`")).unwrap_or_default();
        Error::new(
            ErrorKind::Invalid,
            "unseal",
            format!("the sealed value is no {}{cause}", type_name::<T>()),
        )
    })
}

fn warn_of_plain(value_type: &'static str) {
    thread_local! {
        static NEXT_WARNINGS: RefCell<BTreeMap<&'static str, Instant>> = const { RefCell::new(BTreeMap::new()) };
    }

    let now = Env::system().now();
    if NEXT_WARNINGS.with_borrow(|next| next.get(value_type).is_none_or(|next| *next <= now)) {
        NEXT_WARNINGS.with_borrow_mut(|next| next.insert(value_type, now + WARNING_PAUSE));
        tracing::warn!(
            value_type,
            "a sealed field is written without encryption, where no erasure reaches it; call `seal_if_plain` first"
        );
    }
}

impl<T> Serialize for Sealed<T> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        if self.is_plain && is_plain_refused() {
            let why = "a sealed field is not encrypted, so no erasure would reach this copy; call `seal_if_plain` first";
            return Err(serde::ser::Error::custom(why));
        }
        if self.is_plain {
            warn_of_plain(type_name::<T>());
        }
        Opaque::new(if self.is_plain { PLAIN } else { CONTENT_TYPE }, &self.bytes).serialize(to)
    }
}

impl<T> SealedContent<T> for Sealed<T> {}

impl<'de, T> Deserialize<'de> for Sealed<T> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        match Opaque::deserialize(from) {
            Ok(Opaque { content_type, bytes })
                if [CONTENT_TYPE, PLAIN].contains(&&*content_type) =>
            {
                let value = Self::new(bytes.into_owned().into(), content_type == PLAIN);
                Ok(Self { scope: KeyScope::current(), ..value })
            }
            // The error would describe a plain value.
            _ => Err(de::Error::custom("expected a sealed value")),
        }
    }
}

#[cfg(feature = "schemars")]
impl<T> schemars::JsonSchema for Sealed<T> {
    fn schema_name() -> std::borrow::Cow<'static, str> {
        "Sealed".into()
    }

    fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
        schemars::json_schema!({
            "type": "object",
            "properties": {
                "$encoding": { "enum": [CONTENT_TYPE, PLAIN] },
                "$base64": { "type": "string", "contentEncoding": "base64" },
            },
            "required": ["$encoding", "$base64"],
            "additionalProperties": false,
        })
    }
}

impl<T> fmt::Debug for Sealed<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Sealed(..)")
    }
}

impl<T> Clone for Sealed<T> {
    fn clone(&self) -> Self {
        Self { scope: self.scope.clone(), ..Self::new(self.bytes.clone(), self.is_plain) }
    }
}

impl<T> PartialEq for Sealed<T> {
    fn eq(&self, other: &Self) -> bool {
        self.is_plain == other.is_plain && self.bytes == other.bytes
    }
}

impl<T> Eq for Sealed<T> {}

impl<T> Hash for Sealed<T> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.bytes.hash(state);
    }
}
