use thiserror::Error;

use super::Codec;

/// The error of encoding or decoding a body.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum CodecError {
    /// No codec has this content type.
    #[error("unsupported content type '{0}'; use application/msgpack or application/json")]
    UnknownContentType(String),
    /// No codec has this name.
    #[error("unknown codec '{0}'; use msgpack or json")]
    UnknownCodec(String),
    /// The body exceeds [`Limits::max_body_bytes`](super::Limits::max_body_bytes).
    #[error("the body has {bytes} bytes; the limit is {limit}")]
    TooLarge {
        /// The size of the body in bytes.
        bytes: usize,
        /// The limit in bytes.
        limit: usize,
    },
    /// The format does not support the value.
    #[error("cannot encode the value as {codec}: {source}")]
    Encode {
        /// The format.
        codec: Codec,
        /// The error of the serializer.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The body is invalid, or contains another type.
    #[error("cannot decode the body as {codec}: {source}")]
    Decode {
        /// The format.
        codec: Codec,
        /// The error of the deserializer.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The body continues after the value.
    #[error("the body has more bytes after its {0} value")]
    TrailingBytes(Codec),
    /// A body in gzip exceeds [`Limits::max_body_bytes`](super::Limits::max_body_bytes) after inflating.
    #[error("the gzip body inflates to more than the limit of {limit} bytes")]
    #[non_exhaustive]
    InflatedTooLarge {
        /// The limit in bytes.
        limit: usize,
    },
    /// An [`Encoding`](super::Encoding) has refused the body.
    #[error("cannot decode the body as {content_type}: {reason}")]
    #[non_exhaustive]
    Encoding {
        /// The content type of the body.
        content_type: String,
        /// The error of the encoding.
        reason: String,
    },
    /// The message has a [version](crate::version) that its handlers do not read.
    #[error(
        "no handler for version {version} of '{message_type}', only for version {}",
        list(known)
    )]
    #[non_exhaustive]
    UnknownVersion {
        /// The type or method of the message.
        message_type: String,
        /// The version of the message.
        version: u32,
        /// The versions that can be read, in ascending order.
        known: Vec<u32>,
    },
    /// The header [`VERSION`](crate::headers::VERSION) is not a version.
    #[error("the header 'postrider-version' must be an unsigned 32-bit integer")]
    InvalidVersion,
}

fn list(versions: &[u32]) -> String {
    versions.iter().map(u32::to_string).collect::<Vec<_>>().join(" and ")
}

impl CodecError {
    /// Whether a value could not be sent. Other errors are about a body that was received.
    pub(crate) const fn is_about_encoding(&self) -> bool {
        matches!(self, Self::Encode { .. } | Self::TooLarge { .. })
    }
}
