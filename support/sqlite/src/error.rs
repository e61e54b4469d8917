use postrider_core::{Error, ErrorKind};
use rusqlite::{ErrorCode, ffi};

/// SQLite's codes for a file that was deleted or renamed while it was open. It uses them only in a few cases.
const GONE: i32 = ffi::SQLITE_READONLY_DBMOVED;
const GONE_DURING_COMMIT: i32 = ffi::SQLITE_IOERR_VNODE;

/// Converts an error of SQLite.
#[must_use]
pub fn explain(operation: &'static str, error: &rusqlite::Error) -> Error {
    if is_gone(error) {
        let is_unknown = extended_code(error) == Some(GONE_DURING_COMMIT);
        let kind = if is_unknown { ErrorKind::Unknown } else { ErrorKind::Closed };
        return Error::new(kind, operation, error.to_string()).with_outage_mark(true);
    }
    let (kind, reason) = match error.sqlite_error_code() {
        Some(ErrorCode::DatabaseBusy | ErrorCode::DatabaseLocked) => {
            (ErrorKind::Unavailable, "another process or connection keeps the file locked")
        }
        Some(ErrorCode::DiskFull) => (ErrorKind::Unavailable, "the disk is full"),
        Some(ErrorCode::OperationAborted) => (
            ErrorKind::Unavailable,
            "the transaction ended early; its function must not commit or roll back, nor ignore an error that does",
        ),
        Some(ErrorCode::ConstraintViolation) => {
            (ErrorKind::Internal, "a constraint or trigger refused the changes")
        }
        Some(ErrorCode::SystemIoFailure) if operation == "commit" => {
            (ErrorKind::Unknown, "the disk reported an error, so the changes may be stored or not")
        }
        Some(ErrorCode::SystemIoFailure) => (ErrorKind::Unavailable, "the disk reported an error"),
        Some(ErrorCode::NotADatabase) => (ErrorKind::Invalid, "the file is not an SQLite database"),
        Some(ErrorCode::CannotOpen) => {
            (ErrorKind::Invalid, "the file cannot be opened; check its folder and its permissions")
        }
        Some(ErrorCode::ReadOnly | ErrorCode::PermissionDenied) => {
            (ErrorKind::Unauthorized, "the file or its folder is read-only")
        }
        Some(ErrorCode::DatabaseCorrupt) => {
            (ErrorKind::Internal, "the file is damaged; restore a backup")
        }
        _ => (ErrorKind::Internal, "SQLite reported an error"),
    };
    Error::new(kind, operation, format!("{reason} ({error})")).with_outage_mark(is_outage(error))
}

/// Whether the file or its disk is the cause, and not the values or the function of a transaction.
fn is_outage(error: &rusqlite::Error) -> bool {
    use ErrorCode::{ConstraintViolation, OperationAborted, TooBig, TypeMismatch};
    error.sqlite_error_code().is_some_and(|code| {
        !matches!(code, ConstraintViolation | OperationAborted | TooBig | TypeMismatch)
    })
}

/// Whether the file could not grow.
#[must_use]
pub fn is_disk_full(error: &rusqlite::Error) -> bool {
    error.sqlite_error_code() == Some(ErrorCode::DiskFull)
}

/// Whether the database was deleted or replaced, so that only a restart helps.
#[must_use]
pub fn is_gone(error: &rusqlite::Error) -> bool {
    matches!(extended_code(error), Some(GONE | GONE_DURING_COMMIT))
}

fn extended_code(error: &rusqlite::Error) -> Option<i32> {
    error.sqlite_error().map(|it| it.extended_code)
}

pub(crate) fn gone(cause: &str) -> rusqlite::Error {
    failure(GONE, cause.to_owned())
}

pub(crate) fn gone_during_commit(cause: &rusqlite::Error) -> rusqlite::Error {
    failure(GONE_DURING_COMMIT, format!("the changes may be stored or not, because {cause}"))
}

pub(crate) fn locked(holder: Option<String>) -> rusqlite::Error {
    let by = holder.map(|it| format!(" by {it}")).unwrap_or_default();
    failure(ffi::SQLITE_BUSY, format!("database is locked{by}"))
}

fn failure(code: i32, message: String) -> rusqlite::Error {
    rusqlite::Error::SqliteFailure(ffi::Error::new(code), Some(message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_content_of_a_transaction_is_no_outage() {
        for (code, kind, is_outage) in [
            (ffi::SQLITE_BUSY, ErrorKind::Unavailable, true),
            (ffi::SQLITE_FULL, ErrorKind::Unavailable, true),
            (ffi::SQLITE_IOERR, ErrorKind::Unknown, true),
            (GONE, ErrorKind::Closed, true),
            (GONE_DURING_COMMIT, ErrorKind::Unknown, true),
            (ffi::SQLITE_READONLY, ErrorKind::Unauthorized, true),
            (ffi::SQLITE_CANTOPEN, ErrorKind::Invalid, true),
            (ffi::SQLITE_NOTADB, ErrorKind::Invalid, true),
            (ffi::SQLITE_CORRUPT, ErrorKind::Internal, true),
            (ffi::SQLITE_CONSTRAINT, ErrorKind::Internal, false),
            (ffi::SQLITE_ABORT, ErrorKind::Unavailable, false),
            (ffi::SQLITE_TOOBIG, ErrorKind::Internal, false),
        ] {
            let failure = rusqlite::Error::SqliteFailure(ffi::Error::new(code), None);
            let error = explain("commit", &failure);
            assert_eq!((error.kind(), error.outage_mark()), (kind, Some(is_outage)), "{error}");
        }
    }
}
