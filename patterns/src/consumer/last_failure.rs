use std::{
    fmt::Display,
    sync::{Arc, Mutex, PoisonError},
};

use chrono::{DateTime, Utc};

use crate::error::truncate;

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

    pub(crate) fn get(&self) -> Option<(DateTime<Utc>, String)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// Returns the text of an error, cut to the length that a snapshot allows.
pub(crate) fn brief(error: impl Display) -> String {
    truncate(&error.to_string(), MAX_BYTES).into_owned()
}
