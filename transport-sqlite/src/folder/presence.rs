//! Shows which sessions have a process.
//!
//! Each session locks a file of its own, and the system unlocks it when the process ends. Unlike a lease in a table, this needs
//! no clock, and no write that a long transaction or a full disk could prevent. A copy of the database has no such files, so
//! its sessions end without any effect on the original.

use std::{
    fs::{self, File, TryLockError},
    io,
    path::PathBuf,
    time::{Duration, SystemTime},
};

use postrider_core::Escaped;

use super::Folder;

/// The locked file of a session. Dropping it deletes the file.
#[derive(Debug)]
pub(crate) struct Presence {
    pub(crate) session: i64,
    path: PathBuf,
    file: File,
    beats: u32,
}

/// What the file of a session shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sign {
    /// With a value that changes while the process runs.
    Locked(Option<SystemTime>),
    Unlocked,
    Missing,
}

impl Folder {
    fn lock_file(&self, session: i64) -> PathBuf {
        self.0.join(format!("{session:016x}.lock"))
    }

    pub(crate) fn enter(&self, session: i64) -> io::Result<Presence> {
        self.create()?;
        let path = self.lock_file(session);
        let file = File::create(&path)?;
        file.lock()?;
        Ok(Presence { session, path, file, beats: 0 })
    }

    pub(crate) fn sign_of(&self, session: i64) -> Sign {
        let file = match File::open(self.lock_file(session)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Sign::Missing,
            file => file,
        };
        match file.map(|file| file.try_lock_shared()) {
            Ok(Ok(())) => Sign::Unlocked,
            // A file of another user may be unreadable, but its time still changes.
            Ok(Err(TryLockError::WouldBlock | TryLockError::Error(_))) | Err(_) => Sign::Locked(
                fs::metadata(self.lock_file(session)).and_then(|it| it.modified()).ok(),
            ),
        }
    }

    /// Deletes the file of a session whose process has ended.
    pub(crate) fn forget(&self, session: i64) {
        let _gone_already = fs::remove_file(self.lock_file(session));
    }
}

impl Presence {
    /// Changes the time of the file. It is a counter, in steps that coarse file systems keep.
    pub(crate) fn beat(&mut self) {
        self.beats = self.beats.wrapping_add(1);
        let time = SystemTime::UNIX_EPOCH
            + Duration::from_secs(1 << 30)
            + Duration::from_secs(2) * (self.beats % 4_096);
        if let Err(error) = self.file.set_modified(time) {
            tracing::debug!(error = %Escaped(&error), "sign of life not written");
        }
    }
}

impl Drop for Presence {
    fn drop(&mut self) {
        let _gone_already = fs::remove_file(&self.path);
    }
}
