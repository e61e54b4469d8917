//! Records the source of the new store, and decides whether a repeat keeps or replaces its rows.

use postrider::{Changes, Store, store::ItemChange, transport_sqlite::snapshot::Snapshot};
use serde::{Deserialize, Serialize};

use super::{
    OnDifference,
    rows::{self, Digest},
};
use crate::Result;

/// The item with the empty key is the marker.
pub(super) const KIND: &str = "postrider.move";

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Marker {
    /// The canonical path.
    file: String,
    /// The rows of the store in the file.
    pub(super) rows: Digest,
    /// Whether the command has reported success, after which the user may have deleted the file.
    pub(super) is_finished: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    Keep,
    Copy,
}

impl Marker {
    /// Returns that of an earlier attempt.
    pub(super) async fn read(store: &dyn Store) -> Result<Option<Self>> {
        let Some(item) = store.item(KIND, "").await? else { return Ok(None) };
        let reason = "this store was filled by the `postrider move` of 0.1.4, which has not recorded what it has copied, so \
                      that move cannot be continued. If it has succeeded, nothing is left to do. Otherwise move the file to \
                      an empty database and broker";
        Ok(Some(serde_json::from_slice(&item.data).map_err(|_| reason)?))
    }

    pub(super) fn of(file: &Snapshot) -> Result<Self> {
        let rows = rows::digest_of_file(file.connection())?;
        Ok(Self { file: file.path().display().to_string(), rows, is_finished: false })
    }

    pub(super) fn encode(&self) -> Result<Vec<u8>> {
        Ok(serde_json::to_vec(self)?)
    }

    pub(super) async fn write(&self, store: &dyn Store) -> Result<()> {
        Ok(store.commit(Changes::new().item(ItemChange::put(KIND, "", self.encode()?))).await?)
    }

    /// Decides what becomes of the rows that were `found` in the new store.
    pub(super) fn follow(
        &mut self,
        earlier: Option<&Self>,
        found: &Digest,
        on_difference: OnDifference,
    ) -> Result<Step> {
        if let Some(Self { file, rows, .. }) = earlier
            && *file != self.file
            && (on_difference == OnDifference::Restart || *rows != self.rows)
        {
            return Err(format!(
                "this store was filled from '{file}', and its work would be lost. Use another database, or add `?schema=` to \
                 its URL. If this is the same file, give it that path again"
            )
            .into());
        }
        let (is_intact, is_file_same, is_unfinished) = match earlier {
            None if found.is_empty() => return Ok(Step::Copy),
            None => {
                let reason = "the new store is not empty, and its data would be mixed with that of the file. Use another \
                              database, or add `?schema=` to its URL";
                return Err(reason.into());
            }
            Some(it) => {
                (it.rows == *found, it.rows == self.rows, !it.is_finished && it.file == self.file)
            }
        };
        if *found == self.rows || (is_file_same && on_difference == OnDifference::Skip) {
            self.is_finished = !is_unfinished;
            return Ok(Step::Keep);
        }
        let is_replaceable = is_intact || found.is_empty();
        if (is_intact && is_unfinished)
            || (is_replaceable && on_difference == OnDifference::Restart)
        {
            return Ok(Step::Copy);
        }
        let reason = match (is_intact, is_file_same) {
            (true, _) => {
                "the program has run on the file since its store was copied. To replace that copy, add --restart"
            }
            _ if is_replaceable => {
                "the new store was emptied after it was copied. To copy it again, add --restart"
            }
            (false, true) => {
                "the new store has changed since it was copied. If your program has run on it, add --skip-copied. To begin \
                 again, use an empty database and broker"
            }
            (false, false) => {
                "the new store has changed since it was copied, and the program has run on the file since, so each has data \
                 that the other lacks. To begin again from the file, use an empty database and broker"
            }
        };
        Err(reason.into())
    }
}
