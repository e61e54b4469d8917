//! What [`Context::completion`](super::Context::completion) needs from the patterns and middleware of higher layers.

use std::sync::{Arc, atomic::AtomicBool};

use async_trait::async_trait;
use bytes::Bytes;
use postrider_core::Headers;

use crate::{
    codec::{Body, Codec, Limits},
    error::HandlerError,
    store::Changes,
};

/// Where the idempotency key of a message is committed.
pub(crate) enum KeySource {
    /// The context belongs to no delivery.
    Test,
    /// Several handlers receive the message. None of them can commit its key, because the others would be skipped.
    Shared,
    Durable(Arc<dyn DurableKey>),
}

/// Where the result of a stored task is committed.
pub(crate) struct TaskResult {
    pub(crate) codec: Codec,
    pub(crate) run: Arc<dyn StoredRun>,
    /// Set by middleware that skips the task.
    pub(crate) is_duplicate: Arc<AtomicBool>,
}

/// An idempotency key that its handler can commit together with its effects.
#[async_trait]
pub(crate) trait DurableKey: Send + Sync {
    /// Reads the key. Returns `None` if the message has none.
    async fn read(&self) -> Result<Option<CompleteKey>, HandlerError>;
}

/// One attempt of a stored task. Its key is the task's record.
#[async_trait]
pub(crate) trait StoredRun: DurableKey {
    fn checkpoint(&self) -> Option<Bytes>;

    async fn save_checkpoint(&self, data: Bytes) -> Result<(), HandlerError>;

    /// The last commit with its result has failed, and the handler runs again.
    fn note_conflict(&self);

    /// `progress` belongs into each message that takes the place of this one.
    fn note_failure(&self, error: &HandlerError, progress: Option<&str>);
}

/// Returns the changes that complete a key with an encoded reply, or `None` if another handler has claimed it.
pub(crate) type CompleteKey =
    Box<dyn Fn(Option<(Body, Headers)>) -> Result<Option<Changes>, HandlerError> + Send + Sync>;

/// The format of a request and its reply, on the side of the server.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Format {
    /// `None` for RPC.
    pub(crate) bus: Option<Bus>,
    pub(crate) codec: Codec,
    pub(crate) limits: Limits,
    pub(crate) version: u32,
    /// Set for a command with an entity.
    pub(crate) entity_type: Option<&'static str>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Bus {
    Commands,
    Queries,
}
