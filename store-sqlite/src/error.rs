use postrider_core::{Error, ErrorKind};
use rusqlite::ErrorCode;

/// Converts an error of SQLite.
pub(crate) fn explain(operation: &'static str, error: &rusqlite::Error) -> Error {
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
            (ErrorKind::Invalid, "the file cannot be opened; does its folder exist?")
        }
        Some(ErrorCode::ReadOnly | ErrorCode::PermissionDenied) => {
            (ErrorKind::Unauthorized, "the file or its folder is read-only")
        }
        Some(ErrorCode::DatabaseCorrupt) => {
            (ErrorKind::Internal, "the file is damaged; restore a backup")
        }
        _ => (ErrorKind::Internal, "SQLite reported an error"),
    };
    Error::new(kind, operation, format!("{reason} ({error})"))
}

pub(crate) fn is_disk_full(error: &rusqlite::Error) -> bool {
    error.sqlite_error_code() == Some(ErrorCode::DiskFull)
}
