//! Opens connections, and changes their settings.

use std::{path::Path, thread, time::Duration};

use postrider_core::{Error, ErrorKind, Result};
use rusqlite::{Connection, OptionalExtension, config::DbConfig};

use crate::{access::explain_opening, error::explain, log};

/// The maximum wait for a lock of another process, in milliseconds.
const MAX_LOCK_WAIT: i32 = 5_000;

/// The maximum wait for other connections before the log is emptied, in milliseconds.
const MAX_READER_WAIT: i32 = 50;

/// Opens a connection with the settings that all connections share.
pub fn open(path: &Path) -> Result<Connection> {
    let failed = |error| explain_opening(path, &error);
    let mut connection = Connection::open(path).map_err(failed)?;
    connection.busy_handler(Some(wait_for_lock as fn(i32) -> bool)).map_err(failed)?;
    let mode = enable_log(&connection).map_err(failed)?;
    if mode != "wal" {
        let reason = format!(
            "SQLite cannot use a write-ahead log here (journal mode '{mode}'); use a file on a local disk"
        );
        return Err(Error::new(ErrorKind::Unsupported, "open", reason)
            .with_context("path", path.display().to_string()));
    }
    connection.pragma_update(None, "synchronous", "full").map_err(failed)?;
    // On macOS, a plain flush leaves the data in the cache of the drive.
    set(&connection, "pragma fullfsync = on").map_err(failed)?;
    connection.set_prepared_statement_cache_capacity(128);
    // Otherwise SQLite compiles some statements again for each new value.
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_QPSG, true).map_err(failed)?;
    Ok(connection)
}

/// Adds the settings of the connection that writes.
pub fn prepare_for_writing(connection: &Connection) -> Result<()> {
    let settings = [
        // Otherwise a savepoint writes the pages that it keeps to a temporary file.
        "pragma temp_store = memory",
        // In KiB. A larger cache is slower, because most commits visit all its pages.
        "pragma cache_size = -4096",
        // In pages. A checkpoint copies each page once, however many commits have changed it.
        "pragma wal_autocheckpoint = 4000",
        &format!("pragma journal_size_limit = {}", log::MAX_BYTES),
    ];
    let applied = settings.into_iter().try_for_each(|sql| set(connection, sql));
    applied.and(overwrite_free_pages(connection, true)).map_err(|error| explain("open", &error))
}

/// Free pages would keep copies of messages and rows that no erasure finds. Overwriting them needs space in the log, which a full
/// disk lacks. Deleted data within other pages is always overwritten.
pub fn overwrite_free_pages(connection: &Connection, is_on: bool) -> rusqlite::Result<()> {
    set(connection, if is_on { "pragma secure_delete = on" } else { "pragma secure_delete = fast" })
}

/// Runs a pragma. Some return their value, which `execute_batch` refuses with rusqlite's feature `extra_check`.
pub fn set(connection: &Connection, pragma: &str) -> rusqlite::Result<()> {
    connection.query_row(pragma, [], |_| Ok(())).optional().map(drop)
}

/// Moves the log into the file and empties it, unless another connection keeps using it.
pub fn clear_log(connection: &mut Connection) {
    if !truncate_log(connection) {
        tracing::debug!(
            "log not emptied; erased events stay in it until later writes replace them"
        );
    }
}

/// Returns whether it has emptied the log.
pub(crate) fn truncate_log(connection: &mut Connection) -> bool {
    // All writes wait meanwhile, and a backup may read for minutes.
    let wait_briefly = |attempt| attempt < MAX_READER_WAIT && wait_for_lock(attempt);
    let cleared = connection.busy_handler(Some(wait_briefly as fn(i32) -> bool)).and_then(|()| {
        let sql = "pragma wal_checkpoint(truncate)";
        let is_busy = connection.query_row(sql, [], |row| row.get::<_, bool>(0));
        connection.busy_handler(Some(wait_for_lock as fn(i32) -> bool)).and(is_busy)
    });
    matches!(cleared, Ok(false))
}

/// Returns the new journal mode.
fn enable_log(connection: &Connection) -> rusqlite::Result<String> {
    let mut attempt = 0;
    loop {
        match connection.query_row("pragma journal_mode = wal", [], |row| row.get(0)) {
            // SQLite does not call the handler when two processes create the log at the same time.
            Err(error) if is_locked(&error) && wait_for_lock(attempt) => attempt += 1,
            result => return result,
        }
    }
}

/// Whether another connection holds a lock that the statement needs.
#[must_use]
pub fn is_locked(error: &rusqlite::Error) -> bool {
    error.sqlite_error_code() == Some(rusqlite::ErrorCode::DatabaseBusy)
}

/// SQLite's own handler waits up to 100 ms between attempts, and rarely finds the file unlocked while another process
/// writes continuously.
#[must_use]
pub fn wait_for_lock(attempt: i32) -> bool {
    thread::sleep(Duration::from_millis(1));
    attempt < MAX_LOCK_WAIT
}
