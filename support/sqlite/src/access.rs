//! Finds out why a file cannot be opened. SQLite has one code for all causes.

use std::{fs, io, path::Path};

use postrider_core::{Error, ErrorKind};
use rusqlite::ErrorCode;

use crate::{error::explain, identity::beside};

/// As [`explain`], for an error while `path` is opened.
pub(crate) fn explain_opening(path: &Path, error: &rusqlite::Error) -> Error {
    let is_refused = matches!(
        error.sqlite_error_code(),
        Some(ErrorCode::CannotOpen | ErrorCode::ReadOnly | ErrorCode::PermissionDenied)
    );
    let explained = match is_refused.then(|| obstacle(path)).flatten() {
        Some((kind, reason)) => {
            Error::new(kind, "open", format!("{reason} ({error})")).with_outage_mark(true)
        }
        None => explain("open", error),
    };
    explained.with_context("path", path.display().to_string())
}

/// It opens no file, because closing one would end the locks of other connections.
fn obstacle(path: &Path) -> Option<(ErrorKind, String)> {
    let invalid = |reason| Some((ErrorKind::Invalid, reason));
    let denied = |what| {
        let reason = format!("this user may not {what}; change its owner or its permissions");
        Some((ErrorKind::Unauthorized, reason))
    };
    // SQLite keeps its other files beside the target of a link.
    let path = &path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let folder = path.parent().filter(|it| !it.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let name = folder.display();
    match fs::metadata(folder.join(".")).err().map(|error| error.kind()) {
        Some(io::ErrorKind::NotFound) => {
            return invalid(format!("the folder '{name}' does not exist; create it"));
        }
        Some(io::ErrorKind::NotADirectory) => return invalid(format!("'{name}' is not a folder")),
        Some(io::ErrorKind::PermissionDenied) => {
            return denied(format!("enter the folder '{name}'"));
        }
        _ if path.is_dir() => return invalid("the path is a folder; name a file in it".to_owned()),
        _ => {}
    }
    let files = ["", "-wal", "-shm"].map(|suffix| beside(path, suffix));
    let files = files.iter().map(|file| (file.as_path(), "read and write"));
    [(folder, "write to the folder")].into_iter().chain(files).find_map(|(path, action)| {
        match check_writing(path).err()?.kind() {
            io::ErrorKind::PermissionDenied => denied(format!("{action} '{}'", path.display())),
            io::ErrorKind::ReadOnlyFilesystem => {
                let reason = format!("'{}' is read-only; mount it for writing", path.display());
                Some((ErrorKind::Unauthorized, reason))
            }
            _ => None,
        }
    })
}

#[cfg(any(target_os = "linux", target_os = "macos"))]
fn check_writing(path: &Path) -> io::Result<()> {
    use rustix::fs::{Access, access};
    let read = if path.is_dir() { Access::EXEC_OK } else { Access::READ_OK };
    Ok(access(path, read | Access::WRITE_OK)?)
}

#[cfg(not(any(target_os = "linux", target_os = "macos")))]
fn check_writing(path: &Path) -> io::Result<()> {
    let is_read_only = fs::metadata(path)?.permissions().readonly() && !path.is_dir();
    if is_read_only { Err(io::ErrorKind::PermissionDenied.into()) } else { Ok(()) }
}
