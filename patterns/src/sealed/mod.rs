//! Encrypts single fields under a key for each person, so that one erasure reaches every copy. Requires the feature `sealed`.
//!
//! A [`Sealed`] field holds only ciphertext. Queues, dead letters, journals, events and the console carry it without a key.
//!
//! | key | protects | is kept |
//! |---|---|---|
//! | a [root key](Keys) | the keys of the subjects | in a file, or behind a callback |
//! | the key of a [subject](Subject), such as a customer | its sealed values | in the [store](KeyStore), wrapped by a root key |
//!
//! Both use AES-256-GCM. The client of the crate `postrider` has the methods of a [`Keyring`], after `with_keys`.
//!
//! # Example
//!
//! ```
//! # use postrider_patterns::sealed::{Keyring, Keys};
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let store = postrider::store("memory:").await?;
//! let keyring = Keyring::new(&Keys::from_text(&Keys::new_line()?)?, &store);
//!
//! let email = keyring.subject("customer/7").seal(&"ann@example.org".to_owned()).await?;
//! assert_eq!(keyring.unseal(&email).await?.as_deref(), Some("ann@example.org"));
//!
//! keyring.subject("customer/7").erase().await?;
//! assert_eq!(keyring.unseal(&email).await?, None);
//! # Ok(())
//! # }
//! ```

mod cache;
mod cipher;
mod comparison;
mod key_store;
mod keyring;
mod record;
mod root_keys;
mod subject;
mod survey;
#[cfg(test)]
mod tests;
mod transaction;
mod unique;
mod value;

#[doc(hidden)]
pub use self::transaction::KeyTransaction;
pub use self::{
    key_store::{KeyCounts, KeyState, KeyStore},
    keyring::Keyring,
    root_keys::Keys,
    subject::Subject,
    value::Sealed,
};
pub(crate) use self::{survey::Survey, unique::Opened};
