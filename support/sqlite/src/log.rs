//! Moves the write-ahead log into the database.

use std::{thread, time::Duration};

use rusqlite::Connection;

/// The size in bytes to which a log shrinks. It is twice the usual one, because a log that grows again is slower.
pub(crate) const MAX_BYTES: u64 = 32 << 20;

/// How often, and with which pause, a checkpoint is repeated while other connections hinder it.
const ATTEMPTS: u32 = 50;
const PAUSE: Duration = Duration::from_millis(10);

/// The result of a checkpoint, in pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Checkpoint {
    pub(crate) in_log: i64,
    pub(crate) moved: i64,
}

/// Moves the pages that no reader needs, without waiting. Returns `None` if another connection is doing so.
///
/// If it leaves any page, the database is damaged without its log.
pub(crate) fn checkpoint(connection: &Connection) -> rusqlite::Result<Option<Checkpoint>> {
    connection.query_row("pragma wal_checkpoint(passive)", [], |row| {
        let pages = Checkpoint { in_log: row.get(1)?, moved: row.get(2)? };
        Ok((!row.get::<_, bool>(0)?).then_some(pages))
    })
}

/// Moves all commits so far. Returns false if a long reader prevents that.
pub(crate) fn move_all(connection: &Connection) -> rusqlite::Result<bool> {
    let mut first = None;
    for _ in 0..ATTEMPTS {
        if let Some(Checkpoint { in_log, moved }) = checkpoint(connection)? {
            // Others may keep writing. A log only becomes shorter after all of it was moved.
            let needed = *first.get_or_insert(in_log);
            if moved >= needed || in_log < needed {
                return Ok(true);
            }
        }
        thread::sleep(PAUSE);
    }
    Ok(false)
}
