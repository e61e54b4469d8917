//! Saves the commits of a log that was deleted while the database was open. A rescue saves all of them, or none.
//!
//! It copies the database through an open connection, and leaves it to the operator to put the copy in place. Another program
//! may have opened the old file without reading it yet. No lock shows that, and its first read would combine the old file with the
//! log of the new one.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use postrider_core::{Error, ErrorKind, Escaped};
use rusqlite::{
    Connection,
    backup::{Backup, StepResult},
};

use crate::{
    SECOND, connection,
    file::{Log, OpenFile},
    identity::{beside, identity},
    now,
    owner::give_to_owner_of,
    reserve::Reserve,
};

/// The time between a failed attempt and the next one, in microseconds.
const PAUSE: i64 = 2 * SECOND;

const OUTDATED: &str = "the file has changed since, or has a new log";

/// The attempts of this process to save the log of one database.
#[derive(Debug, Default)]
pub(crate) enum Rescue {
    #[default]
    NotNeeded,
    Failed {
        reason: String,
        at: i64,
    },
    Done,
}

impl Rescue {
    /// Saves the log if it was deleted. The connection must be outside of a transaction.
    pub(crate) fn attempt(&mut self, file: &OpenFile, connection: &Connection, is_closing: bool) {
        let must_pause = matches!(self, Self::Failed { at, .. } if (now() - *at).abs() < PAUSE);
        if matches!(self, Self::Done)
            || (must_pause && !is_closing)
            || file.log() == Log::Unaffected
        {
            return;
        }
        let path = Escaped(file.path().display());
        match save(file, connection) {
            Ok(is_saved) => {
                if is_saved {
                    tracing::warn!(
                        %path, advice = %Escaped(advice(file.path())),
                        "commits of the deleted log saved"
                    );
                }
                *self = Self::Done;
            }
            Err(reason) => {
                if !matches!(self, Self::Failed { reason: earlier, .. } if *earlier == reason) {
                    tracing::error!(
                        %path, reason = %Escaped(&reason),
                        "commits of the deleted log not saved; they are lost when its last process ends"
                    );
                }
                *self = Self::Failed { reason, at: now() };
            }
        }
    }
}

fn saved_copy(database: &Path) -> PathBuf {
    beside(database, "-rescued")
}

fn advice(database: &Path) -> String {
    let (copy, database) = (saved_copy(database), database.display());
    format!(
        "stop each program that has '{database}' open, delete its -wal and -shm files, and then rename '{}' to it",
        copy.display()
    )
}

/// Returns false if another process has saved the log, or the database was replaced meanwhile.
fn save(file: &OpenFile, connection: &Connection) -> Result<bool, String> {
    let is_needed = || match file.log() {
        _ if saved_copy(file.path()).exists() => Ok(false),
        Log::Unaffected => Ok(false),
        Log::Orphaned => Ok(true),
        Log::Outdated => Err(OUTDATED.to_owned()),
    };
    if file.log() == Log::Orphaned {
        // Later commits would be confirmed to their programs, and be missing in the copy.
        file.exclude_writers();
    }
    if !is_needed()? {
        return Ok(false);
    }
    Reserve::of(file.path()).spend_if_full();
    // It waits for the rescue of another process.
    let folder = Folder::enter(file.path());
    if !is_needed()? {
        return Ok(false);
    }
    let copied = folder.and_then(|folder| write_copy(file, connection, &folder.copy()));
    copied.map(|()| true).map_err(|error| format!("cannot copy the file: {error}"))
}

fn write_copy(file: &OpenFile, connection: &Connection, copy: &Path) -> io::Result<()> {
    let path = file.path();
    check_space(path, size(connection)?)?;
    let created = File::create_new(copy)?;
    created.set_permissions(fs::metadata(path)?.permissions())?;
    give_to_owner_of(path, copy);
    copy_pages(connection, copy)?;
    created.sync_all()?;
    if file.log() != Log::Orphaned {
        return Err(io::Error::other(OUTDATED));
    }
    fs::rename(copy, saved_copy(path))?;
    let _not_everywhere = path.parent().map(|folder| File::open(folder)?.sync_all());
    Ok(())
}

/// Unlike `vacuum into`, a backup needs none of the functions and collations that the tables of a user may name.
fn copy_pages(from: &Connection, to: &Path) -> io::Result<()> {
    let copied = Connection::open(to).and_then(|mut copy| {
        connection::set(&copy, "pragma journal_mode = off")?;
        Backup::new(from, &mut copy)?.step(-1)
    });
    match copied.map_err(io::Error::other)? {
        StepResult::Done => Ok(()),
        _ => Err(io::Error::other("the file is locked")),
    }
}

/// Returns the bytes of the database with all commits.
fn size(connection: &Connection) -> io::Result<u64> {
    let sql = "select page_count * page_size from pragma_page_count, pragma_page_size";
    let bytes = connection.query_row(sql, [], |row| row.get(0));
    bytes.map(i64::unsigned_abs).map_err(io::Error::other)
}

/// A failed attempt would take the last space from other writers for a moment.
fn check_space(database: &Path, bytes: u64) -> io::Result<()> {
    if free_bytes(database).is_some_and(|free| free < bytes) {
        let reason = format!("the disk is full; free {} MiB", bytes.div_ceil(1 << 20));
        return Err(io::Error::new(io::ErrorKind::StorageFull, reason));
    }
    Ok(())
}

#[cfg(any(target_os = "linux", target_os = "macos"))]
fn free_bytes(path: &Path) -> Option<u64> {
    rustix::fs::statvfs(path).ok().map(|disk| disk.f_bavail.saturating_mul(disk.f_frsize))
}

#[cfg(not(any(target_os = "linux", target_os = "macos")))]
fn free_bytes(_: &Path) -> Option<u64> {
    None
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Refuses a database that lacks the commits of a saved copy.
///
/// It waits for the rescue of another process, which a new log would spoil, and deletes the copy of one that was killed.
pub(crate) fn check_complete(database: &Path) -> postrider_core::Result<()> {
    if Folder::path_of(database).is_dir() {
        drop(Folder::enter(database));
    }
    if !saved_copy(database).exists() {
        return Ok(());
    }
    let why = format!(
        "the log of the file was deleted, and only a copy has all commits; {}. If you have restored a backup, delete that copy",
        advice(database)
    );
    Err(Error::new(ErrorKind::Closed, "open", why))
}

/// The locked folder of the copy, so that one process rescues at a time. Dropping it deletes the folder.
struct Folder {
    path: PathBuf,
    _lock: File,
}

impl Folder {
    fn path_of(database: &Path) -> PathBuf {
        beside(database, "-rescue.tmp")
    }

    fn enter(database: &Path) -> io::Result<Self> {
        let path = Self::path_of(database);
        match fs::create_dir(&path) {
            Ok(()) => give_to_owner_of(database, &path),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            Err(error) => return Err(error),
        }
        let lock = File::open(&path)?;
        lock.lock()?;
        // Under `sudo`, a link could lead to any folder.
        let (locked, named) = (lock.metadata()?, fs::symlink_metadata(&path)?);
        if !named.is_dir() || identity(&locked) != identity(&named) {
            return Err(io::Error::other(format!("'{}' is in use", path.display())));
        }
        let folder = Self { path, _lock: lock };
        remove(&folder.copy())?;
        Ok(folder)
    }

    fn copy(&self) -> PathBuf {
        self.path.join("copy")
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        let _deleted_at_the_next_start = fs::remove_dir_all(&self.path);
    }
}
