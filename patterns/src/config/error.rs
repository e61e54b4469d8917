use thiserror::Error;

use crate::codec::CodecError;

/// An error when publishing or reading a configuration value.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// The value cannot be encoded, or the retained value cannot be decoded. Nothing was published.
    #[error("config: {0}")]
    Codec(#[from] CodecError),
    /// The current version is not the expected one. Nothing was published.
    #[error("config: the current version is {current}; read the current value and try again")]
    Conflict {
        /// The current version; 0 if there is no value.
        current: u64,
    },
    /// The transport or the broker failed. With [`ErrorKind::Unknown`](postrider_core::ErrorKind::Unknown), the
    /// value may have been published.
    // Not transparent, which would hide it from the conversion into a `HandlerError`.
    #[error("{0}")]
    Transport(#[from] postrider_core::Error),
}
