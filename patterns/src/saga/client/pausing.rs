//! Pauses and resumes a saga.

use postrider_core::Result;

use super::SagaClient;
use crate::{
    saga::{engine::Command, format::journal::whole_millis},
    store::Changes,
};

impl SagaClient {
    /// Pauses a saga until it is [resumed](Self::resume) or cancelled. Does nothing if it is paused already.
    ///
    /// Within a second, it begins no further step, attempt or undo. Attempts in progress end, and their results are stored.
    /// Its tasks and children go on, and the time of its sleeps passes. Its status is `Stuck`. This needs no running instance.
    ///
    /// # Errors
    ///
    /// See [`SagaClient`].
    pub async fn pause(&self, saga_id: &str) -> Result<()> {
        let now = whole_millis(self.now());
        self.change(saga_id, Command::Pause, |open, progress| {
            open.info.holds.paused_at.get_or_insert(now);
            open.info.reassess(progress);
            open.wakes_stuck = false;
            Ok(Changes::new())
        })
        .await
    }

    /// Continues a [paused](Self::pause) saga.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`](postrider_core::ErrorKind::Invalid) if the saga is not paused. Otherwise see [`SagaClient`].
    pub async fn resume(&self, saga_id: &str) -> Result<()> {
        self.change(saga_id, Command::Resume, |open, progress| {
            open.info.holds.paused_at = None;
            open.set_progressing(progress);
            open.wakes_stuck = true;
            Ok(Changes::new())
        })
        .await
    }
}
