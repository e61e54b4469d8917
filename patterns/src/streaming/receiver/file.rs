use std::{
    fs::{self, File, OpenOptions, TryLockError},
    io::{self, Read, Seek, SeekFrom},
    path::{Path, PathBuf},
};

use postrider_core::Escaped;
use serde::{Deserialize, Serialize};
use tokio::{io::AsyncWriteExt, task::spawn_blocking};
use uuid::Uuid;

use super::{
    Incoming,
    incoming::{Begin, End, Piece},
    temporary_files,
};
use crate::streaming::{ContentHash, StreamError, integrity::Hasher, wire::Open};

/// Number of bytes after which the state is saved.
const CHECKPOINT: u64 = 8 * 1024 * 1024;

const STATE_LIMIT: u64 = 4 * 1024;

/// A saved stream.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Saved {
    /// Path of the file.
    pub path: PathBuf,
    /// Length in bytes.
    pub length: u64,
    /// Hash that was verified.
    pub hash: ContentHash,
}

impl Incoming {
    /// Saves the stream to a file. The file appears at `path` after the hash was verified, and replaces an existing
    /// one.
    ///
    /// The data is first written to a temporary file `.postrider-…` in the same directory, with permissions for the
    /// current user only. The file and directory are synced.
    ///
    /// If the sender can resume the transfer, the temporary file remains after an interruption. Saving the same stream
    /// to the same path continues there. [`StreamReceiver::sweep`](crate::StreamReceiver::sweep) removes old files.
    /// After other errors, or if the future is dropped, the file is removed.
    ///
    /// # Errors
    ///
    /// [`StreamError::Io`] if the file cannot be written, [`StreamError::Busy`] if another transfer saves the same
    /// stream there, and errors of the stream.
    pub async fn save_to(mut self, path: impl Into<PathBuf>) -> Result<Saved, StreamError> {
        let (id, open, end) = (self.id(), (**self.open()).clone(), self.end().clone());
        let (mut part, begin) = PartFile::open(path.into(), id, open, end).await?;
        self.begin(begin);
        match part.fill(&mut self).await {
            Ok(()) => {}
            Err(error) => {
                part.abandon(error.is_resumable()).await;
                return Err(error);
            }
        }
        let (path, close) = (part.target.clone(), self.close());
        part.finish().await?;
        match close {
            Some(close) => Ok(Saved { path, length: close.length, hash: close.hash }),
            None => Err(StreamError::Interrupted("the stream has ended".to_owned())),
        }
    }
}

/// The content is hashed again before it is used.
#[derive(Debug, Serialize, Deserialize)]
struct State {
    chunk_size: u32,
    length: Option<u64>,
    chunks: u64,
    blake3: String,
}

struct PartFile {
    target: PathBuf,
    part: PathBuf,
    state: PathBuf,
    open: Open,
    end: End,
    file: Option<tokio::fs::File>,
    written: u64,
    saved_until: u64,
    /// Number and hash of the complete chunks.
    prefix: Option<(u64, ContentHash)>,
}

impl PartFile {
    async fn open(
        target: PathBuf,
        id: Uuid,
        open: Open,
        end: End,
    ) -> Result<(Self, Begin), StreamError> {
        let shown = target.display().to_string();
        let (part, state) = temporary_files::paths_for(&target, id).ok_or_else(|| {
            let error = io::Error::new(
                io::ErrorKind::InvalidInput,
                "the path is not a file name, or reserved for temporary files",
            );
            StreamError::io(format!("saving to '{shown}'"), error)
        })?;
        let opening = spawn_blocking(move || {
            check_target(&target)?;
            check_leftover(&part)?;
            check_leftover(&state)?;
            let mut file = lock(&part)?;
            let Some(mut file) = file.take() else { return Ok(None) };
            let begin = resume(&mut file, &state, &open)?;
            let written = begin.chunks * u64::from(open.chunk_size);
            let prefix = Some((begin.chunks, begin.hasher.current()));
            let file = Some(tokio::fs::File::from_std(file));
            let saved_until = written;
            let part = Self { target, part, state, open, end, file, written, saved_until, prefix };
            Ok(Some((part, begin)))
        });
        let opened = opening.await.unwrap_or_else(|error| Err(io::Error::other(error)));
        match opened {
            Ok(Some(opened)) => Ok(opened),
            Ok(None) => Err(StreamError::Busy(shown)),
            Err(error) => Err(StreamError::io(format!("saving to '{shown}'"), error)),
        }
    }

    fn failed(&self, error: io::Error) -> StreamError {
        StreamError::io(format!("writing '{}'", self.part.display()), error)
    }

    async fn fill(&mut self, incoming: &mut Incoming) -> Result<(), StreamError> {
        while let Some(piece) = incoming.next().await? {
            let written = self.write(piece).await;
            written.map_err(|error| self.failed(error))?;
        }
        Ok(())
    }

    async fn write(&mut self, Piece { body, prefix }: Piece) -> io::Result<()> {
        let Some(file) = &mut self.file else { return Err(io::ErrorKind::NotConnected.into()) };
        file.write_all(&body).await?;
        self.written += body.len() as u64;
        let chunk_size = u64::from(self.open.chunk_size);
        // A short last chunk is received again after resuming.
        if self.written.is_multiple_of(chunk_size) {
            self.prefix = Some((self.written / chunk_size, prefix));
            if self.open.resumable && self.written - self.saved_until >= CHECKPOINT {
                file.flush().await?;
                // The transfer continues, but cannot be resumed from here.
                if let Err(error) = self.save_state().await {
                    tracing::warn!(
                        path = %Escaped(&self.state.display()), error = %Escaped(&error),
                        "state of the transfer not saved"
                    );
                    self.saved_until = self.written;
                }
            }
        }
        Ok(())
    }

    async fn save_state(&mut self) -> io::Result<()> {
        let (Some(file), Some((chunks, hash))) = (&mut self.file, self.prefix) else {
            return Ok(());
        };
        file.flush().await?;
        let Open { chunk_size, length, .. } = self.open;
        let state = State { chunk_size, length, chunks, blake3: hash.to_string() };
        let path = self.state.clone();
        let writing = spawn_blocking(move || {
            let body = serde_json::to_vec(&state)?;
            // A partly written state is invalid JSON, and ignored when it is read.
            let mut file = private().truncate(true).open(path)?;
            io::Write::write_all(&mut file, &body)
        });
        writing.await.unwrap_or_else(|error| Err(io::Error::other(error)))?;
        self.saved_until = self.written;
        Ok(())
    }

    async fn finish(mut self) -> Result<(), StreamError> {
        let finished = self.put_in_place().await;
        if let Err(error) = finished {
            let error = self.failed(error);
            self.abandon(false).await;
            return Err(error);
        }
        Ok(())
    }

    async fn put_in_place(&mut self) -> io::Result<()> {
        let Some(file) = &mut self.file else { return Err(io::ErrorKind::NotConnected.into()) };
        file.flush().await?;
        file.sync_all().await?;
        let (part, state, target) = (self.part.clone(), self.state.clone(), self.target.clone());
        let renaming = spawn_blocking(move || {
            fs::rename(part, &target)?;
            // The file is complete, so an old state file does no harm.
            if let Err(error) = remove_if_there(&state) {
                tracing::warn!(
                    path = %Escaped(&state.display()), error = %Escaped(&error),
                    "temporary file not removed"
                );
            }
            sync_directory(&target)
        });
        renaming.await.unwrap_or_else(|error| Err(io::Error::other(error)))?;
        // Another transfer may have the lock now.
        self.file = None;
        Ok(())
    }

    async fn abandon(mut self, resumable: bool) {
        if resumable && self.open.resumable && self.save_state().await.is_ok() {
            self.file = None;
        }
    }
}

impl Drop for PartFile {
    fn drop(&mut self) {
        // The file was moved, or kept to be resumed.
        if self.file.is_none() || (self.open.resumable && self.end.is_stopped()) {
            return;
        }
        for path in [&self.part, &self.state] {
            if let Err(error) = remove_if_there(path) {
                tracing::warn!(
                    path = %Escaped(&path.display()), error = %Escaped(&error),
                    "temporary file not removed"
                );
            }
        }
    }
}

fn check_target(target: &Path) -> io::Result<()> {
    if target.is_dir() {
        return Err(io::Error::new(io::ErrorKind::IsADirectory, "the path is a directory"));
    }
    let parent = target.parent().filter(|parent| !parent.as_os_str().is_empty());
    if !parent.unwrap_or(Path::new(".")).is_dir() {
        let message = "the directory does not exist";
        return Err(io::Error::new(io::ErrorKind::NotFound, message));
    }
    match fs::symlink_metadata(target) {
        // A special file must not be replaced by a regular one.
        Ok(there) if !there.is_file() && !there.is_symlink() => {
            let message = "the path is a pipe, socket or device";
            Err(io::Error::new(io::ErrorKind::InvalidInput, message))
        }
        _ => Ok(()),
    }
}

/// Opening special files may block forever.
fn check_leftover(path: &Path) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Ok(there) if !there.is_file() => Err(io::Error::other(format!(
            "'{}' is not a temporary file of a transfer; remove it",
            path.display()
        ))),
        _ => Ok(()),
    }
}

fn remove_if_there(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// Options for a file with permissions for the current user only.
fn private() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.write(true).create(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    options
}

/// Returns `None` if another transfer has the lock.
fn lock(path: &Path) -> io::Result<Option<File>> {
    loop {
        let file = private().read(true).truncate(false).open(path)?;
        match file.try_lock() {
            Ok(()) if is_at(&file, path)? => return Ok(Some(file)),
            // The previous transfer has moved or removed the file.
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Ok(None),
            Err(TryLockError::Error(error)) => return Err(error),
        }
    }
}

#[cfg(unix)]
fn is_at(file: &File, path: &Path) -> io::Result<bool> {
    use std::os::unix::fs::MetadataExt;
    let open = file.metadata()?;
    match fs::symlink_metadata(path) {
        // Do not write through a link.
        Ok(there) if there.is_symlink() => {
            Err(io::Error::other("the temporary file is a symbolic link"))
        }
        Ok(there) => Ok((open.dev(), open.ino()) == (there.dev(), there.ino())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

/// Open files cannot be moved on these systems.
#[cfg(not(unix))]
fn is_at(_file: &File, path: &Path) -> io::Result<bool> {
    path.try_exists()
}

/// Continues with the valid content of an earlier transfer.
fn resume(file: &mut File, state: &Path, open: &Open) -> io::Result<Begin> {
    let begin = match read_state(state, open) {
        Some(state) => rehash(file, &state)?,
        None => Begin::default(),
    };
    let length = begin.chunks * u64::from(open.chunk_size);
    file.set_len(length)?;
    file.seek(SeekFrom::Start(length))?;
    Ok(begin)
}

fn read_state(path: &Path, open: &Open) -> Option<State> {
    let mut text = Vec::new();
    File::open(path).ok()?.take(STATE_LIMIT).read_to_end(&mut text).ok()?;
    let state: State = serde_json::from_slice(&text).ok()?;
    (state.chunk_size == open.chunk_size && state.length == open.length).then_some(state)
}

/// Starts from the beginning if the hash differs from the saved one.
fn rehash(file: &File, state: &State) -> io::Result<Begin> {
    let Some(length) = state.chunks.checked_mul(state.chunk_size.into()) else {
        return Ok(Begin::default());
    };
    if file.metadata()?.len() < length {
        return Ok(Begin::default());
    }
    let (mut hasher, mut buffer) = (Hasher::default(), vec![0; 256 * 1024]);
    let mut rest = file.take(length);
    loop {
        let size = rest.read(&mut buffer)?;
        if size == 0 {
            break;
        }
        hasher.update(&buffer[..size]);
    }
    let known = state.blake3.parse() == Ok(hasher.current());
    Ok(if known { Begin { chunks: state.chunks, hasher } } else { Begin::default() })
}

#[cfg(unix)]
fn sync_directory(target: &Path) -> io::Result<()> {
    let parent = target.parent().filter(|parent| !parent.as_os_str().is_empty());
    File::open(parent.unwrap_or(Path::new(".")))?.sync_all()
}

/// Directories cannot be synced on these systems.
#[cfg(not(unix))]
fn sync_directory(_target: &Path) -> io::Result<()> {
    Ok(())
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn does_not_write_through_a_link() {
        let directory = tempfile::tempdir().unwrap();
        let (part, other) = (directory.path().join("part"), directory.path().join("other"));
        fs::write(&other, "precious").unwrap();
        std::os::unix::fs::symlink(&other, &part).unwrap();
        assert!(lock(&part).is_err());
        assert_eq!(fs::read(&other).unwrap(), b"precious");
    }

    #[test]
    fn locks_a_temporary_file() {
        let directory = tempfile::tempdir().unwrap();
        let part = directory.path().join("part");
        let first = lock(&part).unwrap();
        assert!(first.is_some());
        assert!(lock(&part).unwrap().is_none());
        drop(first);
        assert!(lock(&part).unwrap().is_some());
    }
}
