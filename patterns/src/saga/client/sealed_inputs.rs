//! Compares the sealed fields of a repeated start with those of the first one.

use postrider_core::Result;
use serde_json::Value;

/// The keyring of a client or an instance, if it has one.
#[derive(Debug, Clone, Default)]
pub(crate) struct InputKeys(#[cfg(feature = "sealed")] pub(crate) Option<crate::sealed::Keyring>);

impl InputKeys {
    /// As `Keyring::reveal`, with the first of both keyrings. Without one, the inputs stay as they are.
    #[cfg_attr(
        not(feature = "sealed"),
        allow(
            unused,
            clippy::unused_async,
            clippy::needless_pass_by_ref_mut,
            reason = "there are no keys"
        )
    )]
    pub(super) async fn reveal(&self, other: &Self, inputs: &mut [Value; 2]) -> Result<bool> {
        #[cfg(feature = "sealed")]
        if let Some(keyring) = self.0.as_ref().or(other.0.as_ref()) {
            return Box::pin(keyring.reveal(inputs)).await;
        }
        Ok(false)
    }
}
