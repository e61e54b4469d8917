//! An operator's JSON for the payload of a task.

use postrider_core::{Error, ErrorKind, Result};

use super::payload::WholeBody;
use crate::{
    codec::{Codec, Limits, ReadableBody},
    dead_letters::merged_with,
};

/// A new payload for [`Tasks::edit`](super::Tasks::edit), or some of its fields. Numbers keep all their digits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PayloadEdit {
    json: String,
    is_merge: bool,
}

impl PayloadEdit {
    /// Replaces the whole payload.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if `json` is invalid, too large, or nested too deeply.
    pub fn replace(json: &str) -> Result<Self> {
        Ok(Self { json: Limits::default().check_json(json, 1)?.get().to_owned(), is_merge: false })
    }

    /// Changes or adds the fields of the object `json`, and keeps all others. Objects are merged at any depth. Any other value,
    /// also a list or null, replaces the old one.
    ///
    /// # Errors
    ///
    /// As [`replace`](Self::replace).
    pub fn merge(json: &str) -> Result<Self> {
        Ok(Self { is_merge: true, ..Self::replace(json)? })
    }

    /// Returns the whole new payload.
    pub(super) fn apply(&self, old: Option<&WholeBody>) -> Result<String> {
        if !self.is_merge {
            return Ok(self.json.clone());
        }
        let readable = old.and_then(|old| Some((old.payload(), old.codec()?)));
        let Some((ReadableBody::Json(old), codec)) = readable else {
            let why = "the store does not have all of the payload as JSON, so a merge would lose fields; replace it instead";
            return Err(Error::new(ErrorKind::Unsupported, "change", why));
        };
        merged_with(&old, &self.json, codec)
    }

    /// Whether the edit keeps fields that are in MessagePack. Their type may read JSON differently.
    pub(super) fn keeps_message_pack(&self, old: Option<&WholeBody>) -> bool {
        self.is_merge && old.and_then(WholeBody::codec) == Some(Codec::MessagePack)
    }
}
