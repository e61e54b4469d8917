//! Encodes and decodes message bodies: MessagePack by default, or JSON.
//!
//! The content type selects the [`Codec`] of the receiver, so both formats can share a queue.
//! [`Limits`] bound the size of bodies, and [`MAX_DEPTH`] their nesting. Received bodies may be
//! compressed with gzip, and JSON may begin with a byte order mark.
//!
//! A type can have an [`Encoding`] of its own instead, such as `Protobuf` with the feature `protobuf`.
//!
//! # Example
//!
//! ```
//! use postrider::{Codec, codec::CodecError};
//!
//! # fn main() -> Result<(), CodecError> {
//! let body = Codec::MessagePack.encode(&("CD", 3))?;
//! let (item, count): (String, u32) = Codec::decode(Some("application/msgpack"), &body)?;
//! assert_eq!((item.as_str(), count), ("CD", 3));
//!
//! // Without a content type, the first byte selects the codec.
//! let numbers: Vec<u32> = Codec::decode(None, b"[1, 2]")?;
//! assert_eq!(numbers, [1, 2]);
//! # Ok(())
//! # }
//! ```

mod body;
mod checked;
pub(crate) mod compact;
mod either_form;
mod encoding;
mod error;
pub(crate) mod exact;
pub(crate) mod field_error;
mod fingerprint;
mod finite;
mod foreign;
pub(crate) mod json_text;
pub(crate) mod json_tree;
mod layout;
pub(crate) mod lost_fields;
pub(crate) mod notation;
pub(crate) mod numbers;
mod opaque;
mod outline;
mod own;
mod payload;
pub(crate) mod placeholder;
mod protobuf;
mod readable;
pub(crate) mod redaction;
mod scalar;
pub(crate) mod sealed;
pub(crate) mod search;
mod shape;
mod unpack;
#[cfg_attr(
    not(feature = "routing"),
    expect(dead_code, unreachable_pub, reason = "only `routing` exports it")
)]
pub(crate) mod value;

use std::{borrow::Cow, cell::Cell, fmt, io::ErrorKind, marker::PhantomData, str::FromStr};

use bytes::Bytes;
use serde::{
    Deserialize, Deserializer, Serialize,
    de::{DeserializeOwned, DeserializeSeed, IgnoredAny},
};

use self::checked::Checked;
#[cfg(feature = "sealed")]
pub(crate) use self::opaque::Opaque;
#[cfg(feature = "protobuf")]
pub use self::protobuf::Protobuf;
#[doc(hidden)]
pub use self::sealed::{SealedContent, keeping_plain};
pub(crate) use self::{
    body::{Body, Enclosed},
    checked::{to_json_value, to_lossy_json_value},
    field_error::{from_json_slice, from_json_value},
    fingerprint::fingerprint,
    finite::FiniteJson,
    foreign::decoder_advice,
    layout::Layout,
    opaque::{AnyEncoding, Either},
    outline::Outline,
    own::Own,
    payload::Payload,
    scalar::Scalar,
    unpack::is_gzip,
};
pub use self::{
    encoding::{Encoded, Encoding, EncodingError},
    error::CodecError,
    readable::ReadableBody,
};

/// The nesting depth of lists and maps at which a body is neither encoded nor decoded.
pub const MAX_DEPTH: usize = 128;

/// The format of a body.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
#[non_exhaustive]
pub enum Codec {
    /// MessagePack with named fields; content type `application/msgpack`.
    #[default]
    MessagePack,
    /// JSON; content type `application/json`.
    Json,
}

/// Limits for bodies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Limits {
    /// The maximum size of a body in bytes, also after inflating. Default: 16 MiB.
    pub max_body_bytes: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self { max_body_bytes: 16 * 1024 * 1024 }
    }
}

impl Limits {
    /// Sets [`max_body_bytes`](Self::max_body_bytes).
    #[must_use]
    pub const fn with_max_body_bytes(mut self, bytes: usize) -> Self {
        self.max_body_bytes = bytes;
        self
    }

    pub(crate) fn check(self, bytes: usize) -> Result<(), CodecError> {
        if bytes > self.max_body_bytes {
            return Err(CodecError::TooLarge { bytes, limit: self.max_body_bytes });
        }
        Ok(())
    }
}

impl Codec {
    /// The content type of encoded bodies.
    #[must_use]
    pub const fn content_type(self) -> &'static str {
        match self {
            Self::MessagePack => "application/msgpack",
            Self::Json => "application/json",
        }
    }

    /// Encodes a value, with the default [`Limits`].
    ///
    /// # Errors
    ///
    /// [`CodecError::Encode`] if the format does not support the value, such as infinity or NaN in
    /// JSON, or if the value reaches [`MAX_DEPTH`]; and [`CodecError::TooLarge`].
    pub fn encode<T: Serialize + ?Sized>(self, value: &T) -> Result<Bytes, CodecError> {
        self.encode_within(value, Limits::default())
    }

    /// Encodes a value, with other limits.
    ///
    /// # Errors
    ///
    /// As [`encode`](Self::encode).
    pub fn encode_within<T: Serialize + ?Sized>(
        self,
        value: &T,
        limits: Limits,
    ) -> Result<Bytes, CodecError> {
        let value = &Checked::new(value, self);
        let _refusing = sealed::refuse_plain();
        let body = match self {
            Self::MessagePack => encode_msgpack(value)?,
            Self::Json => serde_json::to_vec(value)
                .map_err(|error| CodecError::Encode { codec: self, source: error.into() })?,
        };
        limits.check(body.len())?;
        Ok(Bytes::from(body))
    }

    /// Decodes a body by its content type, with the default [`Limits`].
    ///
    /// # Errors
    ///
    /// - [`CodecError::UnknownContentType`], or [`CodecError::Encoding`] if `T` has an [`Encoding`]
    /// - [`CodecError::Decode`] if the body is invalid, has another type, or reaches [`MAX_DEPTH`]
    /// - [`CodecError::TooLarge`], [`CodecError::InflatedTooLarge`] and [`CodecError::TrailingBytes`]
    pub fn decode<T: DeserializeOwned>(
        content_type: Option<&str>,
        body: &[u8],
    ) -> Result<T, CodecError> {
        Self::decode_within(content_type, body, Limits::default())
    }

    /// Decodes a body by its content type, with other limits.
    ///
    /// # Errors
    ///
    /// As [`decode`](Self::decode).
    pub fn decode_within<T: DeserializeOwned>(
        content_type: Option<&str>,
        body: &[u8],
        limits: Limits,
    ) -> Result<T, CodecError> {
        Payload::alone(content_type, body, limits).read_whole()
    }

    /// Returns the codec for a content type, or without one, for the first byte of a body.
    ///
    /// Parameters are ignored, and the suffixes `+json` and `+msgpack` are supported.
    /// `text/json` and `text/plain` select JSON. `application/octet-stream` selects a codec if the body is valid in it.
    ///
    /// # Errors
    ///
    /// [`CodecError::UnknownContentType`].
    pub fn of(content_type: Option<&str>, body: &[u8]) -> Result<Self, CodecError> {
        let name = || content_type.unwrap_or_default().trim().to_owned();
        Self::find(content_type, body).ok_or_else(|| CodecError::UnknownContentType(name()))
    }

    /// Returns `None` for a body that only an [`Encoding`] can read.
    pub(crate) fn find(content_type: Option<&str>, body: &[u8]) -> Option<Self> {
        let own = [Self::MessagePack, Self::Json];
        let own = own.into_iter().find(|codec| content_type == Some(codec.content_type()));
        own.or_else(|| Self::find_foreign(content_type, body))
    }

    fn find_foreign(content_type: Option<&str>, body: &[u8]) -> Option<Self> {
        let Some(content_type) = content_type.map(str::trim).filter(|text| !text.is_empty()) else {
            return Some(match unpack::first_byte(body) {
                Some(byte) if Self::MessagePack.is_map(&[byte]) => Self::MessagePack,
                _ => Self::Json,
            });
        };
        let media_type = media_type(content_type);
        let is = |names: &[&str]| names.iter().any(|name| media_type.eq_ignore_ascii_case(name));
        if is(&["application/json", "application/x-json", "text/json", "text/x-json", "text/plain"])
            || ends_with_ignore_case(media_type, "+json")
        {
            Some(Self::Json)
        } else if is(&["application/msgpack", "application/x-msgpack", "application/vnd.msgpack"])
            || ends_with_ignore_case(media_type, "+msgpack")
        {
            Some(Self::MessagePack)
        } else if is(&["application/octet-stream"]) {
            // Many clients send this label unless they are given another one.
            let limits =
                Limits { max_body_bytes: body.len().max(Limits::default().max_body_bytes) };
            Self::find(None, body).filter(|codec| codec.read::<IgnoredAny>(body, limits).is_ok())
        } else {
            None
        }
    }

    /// Decodes a small message that the patterns send to each other. It is slower than [`decode_within`](Self::decode_within),
    /// which compiles the type for three more deserializers.
    pub(crate) fn decode_control<T: DeserializeOwned>(
        content_type: Option<&str>,
        body: &[u8],
        limits: Limits,
    ) -> Result<T, CodecError> {
        let codec = Self::of(content_type, body)?;
        let body = codec.unpack(body, limits)?;
        match codec {
            Self::Json => decode_json(&body, PhantomData),
            Self::MessagePack => either_form::decode(&codec.parse(&body)?, PhantomData)
                .map_err(|reason| codec.decode_error(reason)),
        }
    }

    /// Unlike [`parse`](Self::parse), it does not compile the type for MessagePack.
    pub(crate) fn parse_json<'de, T: Deserialize<'de>>(body: &'de [u8]) -> Result<T, CodecError> {
        decode_json(body, PhantomData)
    }

    /// Decodes a body as it was received.
    pub(crate) fn read<T: DeserializeOwned>(
        self,
        body: &[u8],
        limits: Limits,
    ) -> Result<T, CodecError> {
        self.parse_either_form(&self.unpack(body, limits)?, PhantomData::<T>)
    }

    /// As [`read`](Self::read), for a type of [our own](Own).
    pub(crate) fn read_own<T: DeserializeOwned>(
        self,
        body: &[u8],
        limits: Limits,
    ) -> Result<T, CodecError> {
        let body = self.unpack(body, limits)?;
        self.recover(self.parse_own(&body), &body, PhantomData::<T>)
    }

    /// Decodes an [unpacked](Self::unpack) body, from which the value may borrow.
    pub(crate) fn parse<'de, T: Deserialize<'de>>(self, body: &'de [u8]) -> Result<T, CodecError> {
        self.parse_seed(body, PhantomData)
    }

    /// As [`parse`](Self::parse), for a type of [our own](Own).
    pub(crate) fn parse_own<'de, T: Deserialize<'de>>(
        self,
        body: &'de [u8],
    ) -> Result<T, CodecError> {
        match self {
            Self::MessagePack => Ok(decode_msgpack(body, PhantomData::<Own<T>>)?.0),
            Self::Json => decode_json(body, PhantomData),
        }
    }

    /// Decodes fields of the envelope from an unpacked body. Only a map has any.
    pub(crate) fn parse_head<'de, T: Deserialize<'de> + Default>(
        self,
        body: &'de [u8],
    ) -> Result<T, CodecError> {
        if self.is_map(body) {
            self.parse_own(body)
        } else {
            self.parse(body).map(|IgnoredAny| T::default())
        }
    }

    pub(crate) fn parse_seed<'de, S: DeserializeSeed<'de>>(
        self,
        body: &'de [u8],
        seed: S,
    ) -> Result<S::Value, CodecError> {
        match self {
            Self::MessagePack => decode_msgpack(body, seed),
            Self::Json => decode_json(body, seed),
        }
    }

    fn parse_either_form<T, S>(self, body: &[u8], seed: S) -> Result<T, CodecError>
    where
        S: for<'de> DeserializeSeed<'de, Value = T> + Copy,
    {
        self.recover(self.parse_seed(body, seed), body, seed)
    }

    /// After a failure of `first`, tries the other forms of MessagePack, or adds the field to an error of JSON.
    fn recover<T, S>(
        self,
        first: Result<T, CodecError>,
        body: &[u8],
        seed: S,
    ) -> Result<T, CodecError>
    where
        S: for<'de> DeserializeSeed<'de, Value = T> + Copy,
    {
        match first {
            Err(CodecError::Decode { codec: Self::MessagePack, source }) => {
                self.parse::<IgnoredAny>(body)?;
                let decoded = match self.parse(body) {
                    Ok(tree) => either_form::decode(&tree, seed),
                    Err(_too_many_values) => Err(format!("{source}. {}", either_form::ADVICE)),
                };
                decoded.map_err(|reason| self.decode_error(reason))
            }
            Err(CodecError::Decode { codec: Self::Json, source }) => {
                Err(self.decode_error(match self.parse(body) {
                    Ok(tree) => either_form::explain(&source.to_string(), &tree, seed).into(),
                    Err(_invalid_or_too_large) => source,
                }))
            }
            decoded => decoded,
        }
    }

    pub(crate) fn is_map(self, body: &[u8]) -> bool {
        match self {
            Self::MessagePack => matches!(body.first(), Some(0x80..=0x8f | 0xde | 0xdf)),
            Self::Json => body.trim_ascii_start().starts_with(b"{"),
        }
    }

    pub(crate) fn decode_error(
        self,
        source: impl Into<Box<dyn std::error::Error + Send + Sync>>,
    ) -> CodecError {
        let source = source.into();
        let source = match redaction::without_value(&source.to_string()) {
            Cow::Owned(redacted) => redacted.into(),
            Cow::Borrowed(_) => source,
        };
        CodecError::Decode { codec: self, source }
    }
}

impl fmt::Display for Codec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::MessagePack => "msgpack",
            Self::Json => "json",
        })
    }
}

impl FromStr for Codec {
    type Err = CodecError;

    fn from_str(name: &str) -> Result<Self, CodecError> {
        match name {
            "msgpack" | "messagepack" => Ok(Self::MessagePack),
            "json" => Ok(Self::Json),
            other => Err(CodecError::UnknownCodec(other.to_owned())),
        }
    }
}

/// Decodes a missing value as null or as an empty map.
pub(crate) fn read_or_default<T: DeserializeOwned>(value: Option<T>) -> Result<T, CodecError> {
    match value {
        Some(value) => Ok(value),
        None => Codec::parse_json(b"null").or_else(|_| Codec::parse_json(b"{}")),
    }
}

/// For `deserialize_with`: other languages write null for an optional field that is not set.
pub(crate) fn null_as_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    from: D,
) -> Result<T, D::Error> {
    Option::deserialize(from).map(Option::unwrap_or_default)
}

/// Structs become maps, so that fields can be added and removed.
fn encode_msgpack<T: Serialize + ?Sized>(value: &T) -> Result<Vec<u8>, CodecError> {
    // A small body then needs one allocation of its exact size.
    const MAX_KEPT_BYTES: usize = 16 * 1024;
    thread_local!(static BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) });
    let mut body = BUFFER.try_with(Cell::take).unwrap_or_default();
    body.clear();
    rmp_serde::encode::write_named(&mut body, value)
        .map_err(|error| CodecError::Encode { codec: Codec::MessagePack, source: error.into() })?;
    if body.capacity() > MAX_KEPT_BYTES {
        return Ok(body);
    }
    let exact = body.clone();
    let _thread_ends = BUFFER.try_with(|buffer| buffer.set(body));
    Ok(exact)
}

fn decode_msgpack<'de, S: DeserializeSeed<'de>>(
    body: &'de [u8],
    seed: S,
) -> Result<S::Value, CodecError> {
    let mut reader = rmp_serde::Deserializer::from_read_ref(body);
    reader.set_max_depth(MAX_DEPTH);
    let value =
        seed.deserialize(&mut reader).map_err(|error| Codec::MessagePack.decode_error(error))?;
    // At the end, the reader fails to read another marker.
    match IgnoredAny::deserialize(&mut reader) {
        Err(rmp_serde::decode::Error::InvalidMarkerRead(end))
            if end.kind() == ErrorKind::UnexpectedEof =>
        {
            Ok(value)
        }
        _ => Err(CodecError::TrailingBytes(Codec::MessagePack)),
    }
}

/// `serde_json` limits the depth itself.
fn decode_json<'de, S: DeserializeSeed<'de>>(
    body: &'de [u8],
    seed: S,
) -> Result<S::Value, CodecError> {
    let mut reader = serde_json::Deserializer::from_slice(body);
    let value = seed.deserialize(&mut reader).map_err(json_error)?;
    reader.end().map_err(|_| CodecError::TrailingBytes(Codec::Json))?;
    Ok(value)
}

/// JSON writes the keys of maps as text. Where serde buffers a value, it does not read them as numbers again.
fn json_error(error: serde_json::Error) -> CodecError {
    let reason = error.to_string();
    let found =
        reason.strip_prefix("invalid type: string \"").and_then(|rest| rest.split_once('"'));
    if found.is_none_or(|(text, _)| text.parse::<i128>().is_err()) {
        return Codec::Json.decode_error(error);
    }
    Codec::Json.decode_error(format!(
        "{reason}. If this is the key of a map in a tagged enum or a flattened field, \
         send it with `Defaults::codec(Codec::MessagePack)`"
    ))
}

/// Removes the parameters of a content type.
pub(crate) fn media_type(content_type: &str) -> &str {
    content_type.split(';').next().unwrap_or_default().trim()
}

fn ends_with_ignore_case(text: &str, suffix: &str) -> bool {
    text.len() > suffix.len()
        && text.as_bytes()[text.len() - suffix.len()..].eq_ignore_ascii_case(suffix.as_bytes())
}

/// Returns the names of the fields of a struct, with their aliases. Other types have none.
pub(crate) fn field_names<T: DeserializeOwned>() -> &'static [&'static str] {
    shape::Shape::of::<T>().fields()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::{
        collection::btree_map,
        prelude::{any, prop_assert_eq, proptest},
    };

    use super::*;

    #[test]
    fn reads_json_under_the_labels_of_other_clients() {
        for label in ["text/json", "Text/X-JSON; charset=utf-8", "application/octet-stream"] {
            assert_eq!(Codec::decode::<[u8; 1]>(Some(label), b"\xef\xbb\xbf [7]").unwrap(), [7]);
        }
        assert_eq!(Codec::find(Some("application/octet-stream"), b"\x89PNG"), None);
    }

    #[test]
    fn content_type_selects_the_codec() {
        let of = |content_type| Codec::of(Some(content_type), b"{}").ok();
        for json in [
            "application/json",
            "application/json; charset=utf-8",
            "Application/JSON",
            "application/cloudevents+json",
        ] {
            assert_eq!(of(json), Some(Codec::Json), "{json}");
        }
        for msgpack in ["application/msgpack", "application/x-msgpack", "application/vnd.msgpack"] {
            assert_eq!(of(msgpack), Some(Codec::MessagePack), "{msgpack}");
        }
        for unknown in ["text/html", "application/protobuf", "+json", "json"] {
            assert_eq!(of(unknown), None, "{unknown}");
        }
    }

    #[test]
    fn first_byte_selects_the_codec_without_a_content_type() {
        let map = BTreeMap::from([("a", 1)]);
        for codec in [Codec::Json, Codec::MessagePack] {
            let body = codec.encode(&map).unwrap();
            assert_eq!(Codec::of(None, &body).unwrap(), codec);
            assert_eq!(Codec::of(Some(" "), &body).unwrap(), codec);
        }
    }

    #[test]
    fn trailing_bytes_are_an_error() {
        for codec in [Codec::Json, Codec::MessagePack] {
            let mut body = codec.encode(&1).unwrap().to_vec();
            body.extend_from_slice(&codec.encode(&2).unwrap());
            body.insert(1, b' ');
            let decoded = Codec::decode::<u8>(Some(codec.content_type()), &body);
            assert!(matches!(decoded, Err(CodecError::TrailingBytes(_))), "{decoded:?}");
        }
    }

    #[test]
    fn depth_and_size_are_limited() {
        let deep_json = "[".repeat(100_000);
        let deep_msgpack = vec![0x91; 100_000];
        for (content_type, body) in
            [("application/json", deep_json.as_bytes()), ("application/msgpack", &deep_msgpack)]
        {
            let decoded = Codec::decode::<serde_json::Value>(Some(content_type), body);
            assert!(matches!(decoded, Err(CodecError::Decode { .. })));
            let limits = Limits::default().with_max_body_bytes(99);
            let decoded = Codec::decode_within::<u8>(Some(content_type), body, limits);
            assert!(matches!(decoded, Err(CodecError::TooLarge { .. })));
        }
        let limits = Limits::default().with_max_body_bytes(3);
        assert!(Codec::Json.encode_within(&1000, limits).is_err());
    }

    proptest! {
        #[test]
        fn decodes_encoded_values(
            value in btree_map(".{0,8}", (any::<i64>(), any::<Option<bool>>(), ".{0,40}"), 0..20),
        ) {
            for codec in [Codec::Json, Codec::MessagePack] {
                let body = codec.encode(&value).unwrap();
                let decoded: BTreeMap<String, (i64, Option<bool>, String)> =
                    Codec::decode(Some(codec.content_type()), &body).unwrap();
                prop_assert_eq!(&decoded, &value);
            }
        }

        #[test]
        fn decoding_never_panics(body: Vec<u8>, json in any::<bool>()) {
            let codec = if json { Codec::Json } else { Codec::MessagePack };
            let _result = Codec::decode::<serde_json::Value>(Some(codec.content_type()), &body);
        }
    }
}
