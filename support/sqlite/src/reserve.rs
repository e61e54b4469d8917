//! Space that is set aside, because SQLite needs some even to delete a message.
//!
//! When the disk is full, the file of the reserve is emptied. That gives the log room, and signals all processes to accept only
//! the messages that fit into the free pages of the database.

use std::{
    fs::{self, File, OpenOptions},
    io,
    path::{Path, PathBuf},
};

use postrider_core::Env;

use crate::{identity::beside, owner::give_to_owner_of};

/// Twice the usual size of the log. A checkpoint may have to append those pages to the database.
const BYTES: u64 = 32 << 20;

/// More than a start needs for the index of the log and its first commits.
const PROBE_BYTES: usize = 256 << 10;

/// The file `reserve` in the folder of the broker. Only a transport fills it.
#[derive(Debug)]
pub struct Reserve {
    database: PathBuf,
    path: PathBuf,
}

impl Reserve {
    /// `database` must be canonical.
    #[must_use]
    pub fn of(database: &Path) -> Self {
        Self { database: database.to_owned(), path: beside(database, "-broker").join("reserve") }
    }

    /// Whether a process has found the disk full since the reserve was last filled.
    #[must_use]
    pub fn is_spent(&self) -> bool {
        fs::metadata(&self.path).is_ok_and(|it| it.len() == 0)
    }

    fn is_filled(&self) -> bool {
        fs::metadata(&self.path).is_ok_and(|it| it.len() > 0)
    }

    fn temporary_path(&self) -> PathBuf {
        self.path.with_extension(format!("{:016x}", Env::system().random()))
    }

    /// Frees the space if even a small file does not fit. Unlike the free space of the disk, that shows a quota too.
    pub fn spend_if_full(&self) {
        if !self.is_filled() {
            return;
        }
        let probe = self.temporary_path();
        let failure = fs::write(&probe, vec![1; PROBE_BYTES]).err().map(|it| it.kind());
        let _never_created = fs::remove_file(&probe);
        if matches!(failure, Some(io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)) {
            self.spend();
        }
    }

    /// Frees the space.
    pub fn spend(&self) {
        // Unlike emptying a file, replacing it needs no permission for the file.
        if OpenOptions::new().write(true).open(&self.path).and_then(|it| it.set_len(0)).is_err() {
            let _none = fs::remove_file(&self.path).and_then(|()| File::create(&self.path));
        }
    }

    /// Sets the space aside, unless it is so already, or the disk has less than twice as much.
    pub fn fill(&self) {
        if self.is_filled() {
            return;
        }
        let new = self.temporary_path();
        let filled = allocate(&new).and_then(|()| {
            give_to_owner_of(&self.database, &new);
            fs::rename(&new, &self.path)
        });
        if filled.is_err() {
            let _never_created = fs::remove_file(&new);
        }
    }
}

#[cfg(any(target_os = "linux", target_os = "macos"))]
fn allocate(path: &Path) -> io::Result<()> {
    use rustix::fs::{FallocateFlags, fallocate, fstatvfs};
    let file = File::create(path)?;
    // A failed attempt would take the last space from other writers for a moment.
    let disk = fstatvfs(&file)?;
    if disk.f_bavail.saturating_mul(disk.f_frsize) < 2 * BYTES {
        return Err(io::ErrorKind::StorageFull.into());
    }
    fallocate(&file, FallocateFlags::empty(), 0, BYTES).or_else(|_unsupported| file.set_len(BYTES))
}

#[cfg(not(any(target_os = "linux", target_os = "macos")))]
fn allocate(path: &Path) -> io::Result<()> {
    let file = File::create(path)?;
    file.set_len(2 * BYTES).and_then(|()| file.set_len(BYTES))
}
