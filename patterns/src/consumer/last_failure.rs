use std::{
    fmt::Display,
    sync::{Arc, Mutex, PoisonError},
};

use chrono::{DateTime, Utc};
use postrider_core::Message;

use crate::{
    error::{HandlerError, truncate},
    message::headers,
};

/// Snapshots travel in messages, and an error can quote a whole body.
const MAX_BYTES: usize = 1_000;

type Failure = (DateTime<Utc>, String);

/// The time and text of the latest failure of a loop. Clones share it.
#[derive(Debug, Clone, Default)]
pub(crate) struct LastFailure(Arc<Mutex<Option<Failure>>>);

impl LastFailure {
    pub(crate) fn set(&self, at: DateTime<Utc>, error: impl Display) {
        let text = brief(error);
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some((at, text));
    }

    /// Keeps only the code for a command to an entity. The text can have its data, and no erasure reaches the reports of a service.
    pub(crate) fn set_for(&self, message: &Message, at: DateTime<Utc>, error: &HandlerError) {
        if message.headers.get(headers::ENTITY_TYPE).is_none() || error.is_outage() {
            return self.set(at, error);
        }
        let name = message.message_type.as_deref().unwrap_or_default();
        self.set(
            at,
            format_args!("{}: the command '{name}' failed; see its task or the log", error.code()),
        );
    }

    pub(crate) fn get(&self) -> Option<(DateTime<Utc>, String)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// Returns the text of an error, cut to the length that a snapshot allows.
pub(crate) fn brief(error: impl Display) -> String {
    truncate(&error.to_string(), MAX_BYTES).into_owned()
}
