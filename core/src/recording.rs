//! Lets a broker in a database commit a message together with its record in a store.
//!
//! For the crates of this workspace. It is not a stable API.

use std::fmt;

use bytes::Bytes;

use crate::{Envelope, Result};

/// Equal for a broker and a store only if they have the same database, login and schema.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct DatabaseId(pub u64);

/// Without the number, which may depend on a password.
impl fmt::Debug for DatabaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("DatabaseId").finish_non_exhaustive()
    }
}

/// An item that does not exist yet. It has no due time, no owner and no lane.
#[derive(Debug)]
pub struct NewItem {
    pub kind: String,
    pub key: String,
    pub data: Bytes,
    pub index_keys: [Option<Vec<u8>>; 5],
}

/// What a [recording publisher](crate::Transport::recording_publisher) stores with its messages.
pub trait Recording: fmt::Debug + Send + Sync {
    fn database(&self) -> DatabaseId;

    /// # Errors
    ///
    /// If the record cannot be encoded. The message is not sent then.
    fn record(&self, envelope: &Envelope) -> Result<NewItem>;
}
