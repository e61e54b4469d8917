//! Writes keys and payloads to files that only their owner can read.

use std::{
    fs::File,
    io::{self, Write},
    path::Path,
};

/// Fails if the file exists.
pub(super) fn create(path: impl AsRef<Path>, text: &str) -> io::Result<()> {
    let mut options = File::options();
    // Never follows a link that another user has put into a shared folder.
    options.write(true).create_new(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    let mut file = options.open(path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()
}
