//! Moves the write-ahead log into the database.

use std::{cell::RefCell, thread, time::Duration};

use rusqlite::{Connection, ErrorCode, InterruptHandle};

/// The size in bytes to which a log shrinks. It is twice the usual one, because a log that grows again is slower.
pub(crate) const MAX_BYTES: u64 = 32 << 20;

/// How often, and with which pause, a checkpoint is repeated while other connections hinder it.
const ATTEMPTS: u32 = 50;
const PAUSE: Duration = Duration::from_millis(10);

thread_local! {
    /// Set during [`move_all_or_nothing`]. A busy handler is a plain function, and has no other way to its connection.
    static WHOLE_MOVE: RefCell<Option<InterruptHandle>> = const { RefCell::new(None) };
}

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

/// Moves all commits. If another connection prevents that, it writes nothing and returns false.
///
/// A full checkpoint calls the busy handler before it writes. If the handler gives up, SQLite goes on to move a part of the log,
/// but looks for an interruption before each page. So the handler must call [`interrupt_whole_move`].
pub(crate) fn move_all_or_nothing(connection: &Connection) -> rusqlite::Result<bool> {
    WHOLE_MOVE.set(Some(connection.get_interrupt_handle()));
    let is_busy = connection.query_row("pragma wal_checkpoint(full)", [], |row| row.get(0));
    WHOLE_MOVE.set(None);
    match is_busy {
        Err(error) if error.sqlite_error_code() == Some(ErrorCode::OperationInterrupted) => {
            Ok(false)
        }
        is_busy => is_busy.map(|is_busy: bool| !is_busy),
    }
}

/// Interrupts the [`move_all_or_nothing`] of this thread. Returns whether there is one.
pub(crate) fn interrupt_whole_move() -> bool {
    WHOLE_MOVE
        .with_borrow(|connection| connection.as_ref().map(InterruptHandle::interrupt).is_some())
}
