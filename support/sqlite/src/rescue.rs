//! Saves the commits of a log that was deleted while the database was open. A rescue saves all of them, or changes nothing.
//!
//! It copies the database through an open connection, and renames the copy over the file. No reader can hinder that, and
//! a kill leaves either file. Connections that stay open keep the old file, so they cannot damage the new one later.
//!
//! If the disk has no space for a copy, the log is moved into the file instead. That must wait until no reader needs older
//! pages, and a kill can interrupt it.

use std::{
    fs::{self, File},
    io::{self, Read},
    path::{Path, PathBuf},
};

use postrider_core::Escaped;
use rusqlite::{
    Connection,
    backup::{Backup, StepResult},
};

use crate::{
    SECOND, connection,
    file::{Log, OpenFile},
    identity::{beside, identity},
    log, now,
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
                        %path,
                        "commits of the deleted log saved; restart each program that has the file open"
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

/// Returns false if the database was replaced meanwhile, as by the rescue of another process.
fn save(file: &OpenFile, connection: &Connection) -> Result<bool, String> {
    let is_needed = || match file.log() {
        Log::Unaffected => Ok(false),
        Log::Orphaned => Ok(true),
        Log::Outdated => Err(OUTDATED.to_owned()),
    };
    if !is_needed()? {
        return Ok(false);
    }
    Reserve::of(file.path()).spend_if_full();
    // It waits for the rescue of another process.
    let folder = Folder::enter(file.path());
    if !is_needed()? {
        return Ok(false);
    }
    // Later commits would be confirmed to their programs, and be missing in the copy.
    file.exclude_writers();
    let not_copied = match folder.as_ref().map(|it| replace(file, connection, &it.copy())) {
        Ok(Ok(())) => return Ok(true),
        Ok(Err(error)) => error.to_string(),
        Err(error) => error.to_string(),
    };
    if !is_needed()? {
        return Ok(false);
    }
    move_in_place(file, connection, folder.as_ref().ok()).map(|()| true).map_err(|error| {
        format!("cannot copy the file ({not_copied}), or move the log into it ({error})")
    })
}

fn replace(file: &OpenFile, connection: &Connection, copy: &Path) -> io::Result<()> {
    let path = file.path();
    check_space(path, size(connection)?)?;
    let created = File::create_new(copy)?;
    created.set_permissions(fs::metadata(path)?.permissions())?;
    give_to_owner_of(path, copy);
    copy_pages(connection, copy)?;
    created.sync_all()?;
    // Closing it later would end the locks of the first connection to the new file.
    drop(created);
    if file.log() != Log::Orphaned {
        return Err(io::Error::other(OUTDATED));
    }
    // First, because the new file must not share them with the connections to the old one.
    for suffix in ["-wal", "-shm"] {
        remove(&beside(path, suffix))?;
    }
    fs::rename(copy, path)?;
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

fn move_in_place(
    file: &OpenFile,
    connection: &Connection,
    folder: Option<&Folder>,
) -> io::Result<()> {
    // SQLite overwrites the old pages before it appends the new ones.
    let growth = size(connection)?.saturating_sub(fs::metadata(file.path())?.len());
    check_space(file.path(), growth)?;
    if let Some(probe) = folder.map(Folder::copy) {
        // Unlike the free space of the disk, this shows a quota too.
        remove(&probe)?;
        io::copy(&mut io::repeat(1).take(growth), &mut File::create_new(&probe)?)?;
        remove(&probe)?;
    }
    file.admit_writers();
    let moved = log::move_all_or_nothing(connection);
    if !matches!(moved, Ok(true)) {
        file.exclude_writers();
    }
    match moved.map_err(io::Error::other)? {
        true => Ok(()),
        false => Err(io::Error::other("another connection has a transaction open; end it")),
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

/// Waits for the rescue of another process, which a new log would spoil. Deletes the copy of one that was killed.
pub(crate) fn wait_for_others(database: &Path) {
    if Folder::path_of(database).is_dir() {
        drop(Folder::enter(database));
    }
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
