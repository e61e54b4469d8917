//! The position from which a long task continues. No I/O.

use bytes::Bytes;
use postrider_core::Message;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::record::Record;
use crate::message::derived_id;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Checkpoint {
    pub(super) data: Bytes,
    /// The hash of the body. The position means nothing for another payload.
    body: Uuid,
    /// The failures before the attempt that has moved the position, until that attempt fails or another one starts.
    pub(super) failures: Option<u32>,
}

fn hash(message: &Message) -> Uuid {
    derived_id([&*message.body])
}

impl Record {
    /// Returns `None` if the record has this position. Otherwise a task that always crashes there would never fail.
    pub(super) fn with_checkpoint(
        &self,
        data: &Bytes,
        message: &Message,
        failures: u32,
    ) -> Option<Self> {
        if self.checkpoint.as_ref().is_some_and(|it| it.data == data) {
            return None;
        }
        let checkpoint =
            Checkpoint { data: data.clone(), body: hash(message), failures: Some(failures) };
        Some(Self { checkpoint: Some(Box::new(checkpoint)), ..self.clone() })
    }

    /// Returns the failures before an attempt that has made progress, and was then interrupted.
    pub(super) fn failures_before_progress(&self) -> Option<u32> {
        self.checkpoint.as_ref()?.failures.filter(|_| !self.status.is_finished())
    }

    /// Lets the next interruption count, unless the position moves again.
    pub(super) fn without_progress(mut self) -> Self {
        self.checkpoint.iter_mut().for_each(|it| it.failures = None);
        self
    }

    pub(super) fn checkpoint_for(&self, message: &Message) -> Option<Box<Checkpoint>> {
        let own = self.checkpoint.clone().filter(|it| it.body == hash(message))?;
        Some(Box::new(Checkpoint { failures: None, ..*own }))
    }
}
