//! Detects that the files of an open database were deleted or replaced. SQLite would go on writing to the old ones.

use std::{
    fs::{self, Metadata},
    io,
    path::{Path, PathBuf},
    time::SystemTime,
};

/// The device and the inode.
pub(crate) type Identity = (u64, u64);

#[cfg(unix)]
pub(crate) fn identity(file: &Metadata) -> Identity {
    use std::os::unix::fs::MetadataExt;
    (file.dev(), file.ino())
}

/// Elsewhere, an open file cannot be replaced.
#[cfg(not(unix))]
pub(crate) fn identity(_: &Metadata) -> Identity {
    (0, 0)
}

/// Returns the path of a file beside the database, such as that with the suffix `-wal`.
pub(crate) fn beside(database: &Path, suffix: &str) -> PathBuf {
    let mut name = database.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

/// One of the three files of a database, as it was when the database was opened.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Part {
    pub(crate) path: PathBuf,
    /// `None` if it could not be read.
    identity: Option<Identity>,
}

/// What the path of a [`Part`] leads to.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Found {
    /// With the time of its last change. Also after an error that says nothing about the file.
    Same(Option<SystemTime>),
    Other,
    Nothing,
}

impl Part {
    pub(crate) fn at(path: PathBuf) -> Self {
        Self { identity: fs::metadata(&path).ok().as_ref().map(identity), path }
    }

    pub(crate) fn find(&self) -> Found {
        let Some(known) = self.identity else { return Found::Same(None) };
        match fs::metadata(&self.path) {
            Ok(file) if identity(&file) == known => Found::Same(file.modified().ok()),
            Ok(_) => Found::Other,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Found::Nothing,
            Err(_) => Found::Same(None),
        }
    }
}
