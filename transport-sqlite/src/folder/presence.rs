//! Shows which sessions have a process.
//!
//! Each session locks a file of its own, and the system unlocks it when the process ends. Unlike a lease in a table, this needs
//! no clock, and no write that a long transaction or a full disk could prevent. A copy of the database has no such files, so
//! its sessions end without any effect on the original.

use std::{
    fs::{self, File, FileTimes, TryLockError},
    io,
    path::PathBuf,
    time::SystemTime,
};

use postrider_core::{Env, Escaped};
use postrider_sqlite::give_to_owner_of;

use super::Folder;

/// The locked file of a session. Dropping it deletes the file.
#[derive(Debug)]
pub(crate) struct Presence {
    pub(crate) session: i64,
    path: PathBuf,
    file: File,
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
        self.path.join(format!("{session:016x}.lock"))
    }

    pub(crate) fn enter(&self, session: i64) -> io::Result<Presence> {
        self.create()?;
        let path = self.lock_file(session);
        let file = File::create(&path)?;
        file.lock()?;
        give_to_owner_of(&self.database, &path);
        Ok(Presence { session, path, file })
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
    /// Gives the file the current time. That also keeps cleaners of old files away.
    pub(crate) fn beat(&self) {
        let now = SystemTime::from(Env::system().timestamp());
        if let Err(error) =
            self.file.set_times(FileTimes::new().set_modified(now).set_accessed(now))
        {
            tracing::debug!(error = %Escaped(&error), "sign of life not written");
        }
    }
}

impl Drop for Presence {
    fn drop(&mut self) {
        let _gone_already = fs::remove_file(&self.path);
    }
}
