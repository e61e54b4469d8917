use std::{borrow::Cow, fmt, sync::Arc};

use bytes::Bytes;
use postrider_core::HeaderValue;
use serde::{Serialize, de::DeserializeOwned};

use crate::codec::{Codec, CodecError, Limits};

/// Domain errors are sent in a header, and all headers must fit into one frame.
const LIMITS: Limits = Limits { max_body_bytes: 16 * 1024 };

/// An error that RPC callers receive as a value of the same type.
///
/// # Example
///
/// ```
/// use std::borrow::Cow;
/// use postrider::{CallOptions, HandlerError, RpcClient, RpcServer, error::DomainError};
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Debug, PartialEq, Serialize, Deserialize, thiserror::Error)]
/// #[error("only {left} are left")]
/// struct OutOfStock { left: u32 }
///
/// impl DomainError for OutOfStock {
///     fn code(&self) -> Cow<'static, str> { "OUT_OF_STOCK".into() }
/// }
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let transport = postrider::connect("memory://").await?;
/// let _server = RpcServer::new("inventory")
///     .method_named("reserve", |wanted: u32, _context| async move {
///         if wanted > 20 {
///             return Err(HandlerError::domain(OutOfStock { left: 20 }));
///         }
///         Ok(20 - wanted)
///     })
///     .start(&transport)
///     .await?;
/// let client = RpcClient::new(&transport).await?;
/// let options = CallOptions::default();
/// let error = client.call_named::<_, u32>("inventory", "reserve", &21, options).await.unwrap_err();
/// assert_eq!(error.domain(), Some(OutOfStock { left: 20 }));
/// assert_eq!(error.to_string(), "rejected, OUT_OF_STOCK: only 20 are left");
/// # Ok(())
/// # }
/// ```
pub trait DomainError:
    std::error::Error + Serialize + DeserializeOwned + Send + Sync + 'static
{
    /// The code, which identifies the error type.
    fn code(&self) -> Cow<'static, str>;
}

/// Boxed, so that the pointer to it is thin, and results with a `HandlerError` stay small.
type Encode = Box<dyn Fn(Codec) -> Result<Bytes, CodecError> + Send + Sync>;

/// Encodes a domain error in the codec of the reply.
#[derive(Clone)]
pub(crate) struct Detail(Arc<Encode>);

impl Detail {
    pub(crate) fn new<E: DomainError>(error: E) -> Self {
        Self(Arc::new(Box::new(move |codec| codec.encode_within(&error, LIMITS))))
    }

    /// JSON as text, MessagePack as bytes.
    pub(crate) fn header(&self, codec: Codec) -> Result<HeaderValue, CodecError> {
        let encoded = (self.0)(codec)?;
        Ok(match codec {
            Codec::Json => HeaderValue::Text(String::from_utf8_lossy(&encoded).into_owned().into()),
            Codec::MessagePack => HeaderValue::Bytes(encoded),
        })
    }
}

/// Only clones are equal.
impl PartialEq for Detail {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for Detail {}

impl fmt::Debug for Detail {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Detail").finish_non_exhaustive()
    }
}

/// An encoded [`DomainError`], which [`RpcError::domain`](super::RpcError::domain) decodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RejectionDetail {
    codec: Codec,
    bytes: Bytes,
}

impl RejectionDetail {
    pub(crate) fn of(codec: Codec, header: &HeaderValue) -> Option<Self> {
        let bytes = match header {
            HeaderValue::Text(text) => Bytes::copy_from_slice(text.as_bytes()),
            HeaderValue::Bytes(bytes) => bytes.clone(),
            _ => return None,
        };
        Some(Self { codec, bytes })
    }

    pub(super) fn read<E: DomainError>(&self) -> Result<E, CodecError> {
        self.codec.read(&self.bytes, LIMITS)
    }
}
