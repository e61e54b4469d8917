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
}
