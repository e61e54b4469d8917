//! Commits a message together with its record, if the store is in the same file.

use std::sync::{Arc, OnceLock};

use postrider_core::{Envelope, Verdict, recording::NewItem};
use rusqlite::{ErrorCode, params};

use crate::broker::{Failure, Outcome, Tx};

/// The first refusal of a recording publisher. That message is sent again in another way, so the later ones get its verdict too.
pub(crate) type Refusal = Arc<OnceLock<Verdict>>;

const INSERT: &str =
    "insert into postrider_store_items (kind, key, version, data, key1, key2, key3, key4, key5)
    values (?1, ?2, 1, ?3, ?4, ?5, ?6, ?7, ?8)";

#[derive(Debug)]
pub(crate) struct Record {
    pub(crate) item: NewItem,
    pub(crate) refusal: Refusal,
}

impl Record {
    /// Stores both, or neither.
    pub(crate) fn publish(&self, tx: &mut Tx<'_>, envelope: &Envelope) -> Outcome<Verdict> {
        if let Some(earlier) = self.refusal.get() {
            return Ok(earlier.clone());
        }
        let NewItem { kind, key, data, index_keys: [key1, key2, key3, key4, key5] } = &self.item;
        let verdict =
            match tx.db.run(INSERT, params![kind, key, &data[..], key1, key2, key3, key4, key5]) {
                // A used ID, or a missing table, must not fail the other messages.
                Err(Failure::Sql(error)) if ends_only_its_statement(&error) => {
                    Verdict::Rejected(error.to_string().into())
                }
                inserted => {
                    inserted?;
                    let verdict = tx.publish(envelope)?;
                    if verdict != Verdict::Accepted {
                        let sql = "delete from postrider_store_items where kind = ?1 and key = ?2";
                        tx.db.run(sql, [kind, key])?;
                    }
                    verdict
                }
            };
        self.note(&verdict);
        Ok(verdict)
    }

    pub(crate) fn note(&self, verdict: &Verdict) {
        if matches!(verdict, Verdict::Rejected(_) | Verdict::Unroutable) {
            self.refusal.get_or_init(|| verdict.clone());
        }
    }
}

fn ends_only_its_statement(error: &rusqlite::Error) -> bool {
    matches!(error.sqlite_error_code(), Some(ErrorCode::ConstraintViolation | ErrorCode::Unknown))
}
