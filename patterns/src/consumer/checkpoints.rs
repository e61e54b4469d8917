//! The methods with which a long stored task continues after an interruption.

use serde::{Serialize, de::DeserializeOwned};

use super::{Context, KeySource, StoredRun};
use crate::{
    codec::{Codec, Limits},
    error::{HandlerError, StdHandlerError, codes},
};

const MAX_BYTES: usize = 64 * 1024;
const CODEC: Codec = Codec::Json;

impl Context {
    /// Returns what this or an earlier attempt of a [stored](crate::SubmitOptions::stored) task has last
    /// [saved](Self::save_checkpoint). A redrive keeps that, unless it has edited the body.
    ///
    /// # Errors
    ///
    /// - [`Invalid`](crate::ErrorClass::Invalid) with the code [`UNDECODABLE`](codes::UNDECODABLE) if the checkpoint is no `T`
    /// - [`Unsupported`](crate::ErrorClass::Unsupported) unless the task is stored and its worker has the store
    pub fn checkpoint<T: DeserializeOwned>(&self) -> Result<Option<T>, StdHandlerError> {
        let Some(data) = self.stored_run()?.and_then(StoredRun::checkpoint) else {
            return Ok(None);
        };
        CODEC.read(&data, Limits::default()).map(Some).map_err(|error| {
            let error = HandlerError::invalid(format!("cannot decode the checkpoint: {error}"));
            error.with_code(codes::UNDECODABLE).into_std()
        })
    }

    /// Stores how far a [stored](crate::SubmitOptions::stored) task has come, as at most 64 KiB of JSON. Call it after each
    /// piece of work, and return its error unchanged. The piece that a crash interrupts runs again.
    ///
    /// If an attempt has saved a new value, its crash uses up neither a retry nor the delivery limit. This waits during an outage
    /// of the store. With a context for tests, it does nothing. Not cancellation safe, but idempotent.
    ///
    /// # Errors
    ///
    /// - one that [postpones](HandlerError::postpone) the task: after saving if the worker is stopping, and instead of saving if
    ///   another worker has taken over
    /// - [`Cancelled`](crate::ErrorClass::Cancelled) if the task was cancelled or has been completed
    /// - [`Invalid`](crate::ErrorClass::Invalid) if the value is too large or cannot be encoded
    /// - [`Unsupported`](crate::ErrorClass::Unsupported) unless the task is stored and its worker has the store
    pub async fn save_checkpoint(
        &self,
        value: &(impl Serialize + Sync),
    ) -> Result<(), StdHandlerError> {
        let limits = Limits::default().with_max_body_bytes(MAX_BYTES);
        let data = CODEC.encode_within(value, limits).map_err(|error| {
            HandlerError::invalid(format!("cannot encode the checkpoint: {error}")).into_std()
        })?;
        let Some(run) = self.stored_run()? else { return Ok(()) };
        let is_new = run.checkpoint().as_ref() != Some(&data);
        self.outside_timeout(run.save_checkpoint(data)).await.map_err(HandlerError::into_std)?;
        if is_new {
            self.forget_sends();
        }
        Ok(())
    }

    /// Returns `None` in a test.
    fn stored_run(&self) -> Result<Option<&dyn StoredRun>, StdHandlerError> {
        match self.task_result() {
            Some(task) => Ok(Some(&*task.run)),
            None if matches!(self.key_source(), Some(KeySource::Test)) => Ok(None),
            None => {
                let why = "only a stored task has checkpoints; add `stored` to its type, and give its worker the store";
                Err(HandlerError::unsupported(why).into_std())
            }
        }
    }
}
