use std::{
    fs::{self, File, TryLockError},
    io,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use postrider_core::{Error, ErrorKind, Escaped, Result};
use tokio::task::spawn_blocking;
use uuid::Uuid;

use crate::message::derived_id;

/// Finished files cannot have a name with this prefix.
const PREFIX: &str = ".postrider-";
const PART: &str = ".part";
const STATE: &str = ".part-state";

/// Returns the paths of the content and the state. `None` if `target` has no file name, or a reserved one.
pub(super) fn paths_for(target: &Path, id: Uuid) -> Option<(PathBuf, PathBuf)> {
    let name = target.file_name()?.as_encoded_bytes();
    if is_temporary(name) {
        return None;
    }
    let target_hash = derived_id([name]).simple();
    let named = |suffix| target.with_file_name(format!("{PREFIX}{id}-{target_hash}{suffix}"));
    Some((named(PART), named(STATE)))
}

/// Ignores case, as some file systems do.
pub(super) fn is_temporary(name: &[u8]) -> bool {
    name.get(..PREFIX.len()).is_some_and(|start| start.eq_ignore_ascii_case(PREFIX.as_bytes()))
}

pub(super) async fn sweep(directory: PathBuf, age: Duration, now: SystemTime) -> Result<()> {
    let shown = directory.display().to_string();
    let swept = spawn_blocking(move || sweep_now(&directory, age, now)).await;
    let swept = swept.unwrap_or_else(|error| Err(io::Error::other(error)));
    let removed = swept.map_err(|error| {
        Error::new(ErrorKind::Invalid, "start", "old temporary files cannot be removed")
            .with_context("directory", shown.clone())
            .with_source(error)
    })?;
    if removed > 0 {
        tracing::info!(directory = %Escaped(&shown), removed, "old temporary files removed");
    }
    Ok(())
}

fn sweep_now(directory: &Path, age: Duration, now: SystemTime) -> io::Result<usize> {
    let mut removed = 0;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let old = || {
            let modified = entry.metadata()?.modified()?;
            io::Result::Ok(now.duration_since(modified).is_ok_and(|since| since >= age))
        };
        if !is_temporary(entry.file_name().as_encoded_bytes()) || !entry.file_type()?.is_file() {
            continue;
        }
        // Another receiver may remove it at the same time.
        let gone = old().and_then(|old| if old { remove(&entry.path()) } else { Ok(false) });
        match gone {
            Ok(gone) => removed += usize::from(gone),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(removed)
}

/// Does nothing if a transfer is writing the file.
fn remove(path: &Path) -> io::Result<bool> {
    let file = File::open(path)?;
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => return Ok(false),
        Err(TryLockError::Error(error)) => return Err(error),
    }
    fs::remove_file(path)?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn removes_old_temporary_files_that_are_not_in_use() {
        let directory = tempfile::tempdir().unwrap();
        let id = Uuid::from_u128(7);
        let (part, state) = paths_for(&directory.path().join("film.mp4"), id).unwrap();
        assert_eq!(paths_for(&part, id), None, "a finished file has no such name");
        let others = ["film.mp4", "film.mp4.part", ".hidden.part", "x.part-state"];
        let others = others.map(|name| directory.path().join(name));
        let (busy, _) = paths_for(&directory.path().join("busy"), id).unwrap();
        let (young, _) = paths_for(&directory.path().join("young"), id).unwrap();
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000);
        let touch = |path: &Path, age: u64| {
            let file = File::create(path).unwrap();
            file.set_modified(now - Duration::from_secs(age)).unwrap();
            file
        };
        for path in others.iter().chain([&part, &state]) {
            touch(path, 3_600);
        }
        let held = touch(&busy, 3_600);
        held.lock().unwrap();
        touch(&young, 3_599);

        let hour = Duration::from_secs(3_600);
        sweep(directory.path().to_owned(), hour, now).await.unwrap();
        assert!(!part.exists() && !state.exists());
        assert!(others.iter().chain([&busy, &young]).all(|path| path.exists()));
        let missing = sweep(directory.path().join("missing"), hour, now).await;
        assert_eq!(missing.unwrap_err().kind(), ErrorKind::Invalid);
    }
}
