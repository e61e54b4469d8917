//! The folder beside the file. Its contents matter only while processes run.

mod bell;
mod presence;
mod reserve;

use std::{
    fs, io,
    path::{Path, PathBuf},
};

pub(crate) use self::{
    bell::{Bell, Listener},
    presence::{Presence, Sign},
    reserve::Reserve,
};

#[derive(Debug, Clone)]
pub(crate) struct Folder(PathBuf);

impl Folder {
    /// `file` must be canonical, so that all processes find the same folder.
    pub(crate) fn of(file: &Path) -> Self {
        let mut name = file.as_os_str().to_owned();
        name.push("-broker");
        Self(name.into())
    }

    fn create(&self) -> io::Result<()> {
        match fs::create_dir(&self.0) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            // Each user who can write beside the file must be able to write here.
            created => created.map(|()| {
                let _not_everywhere = fs::metadata(self.0.with_file_name(""))
                    .and_then(|parent| fs::set_permissions(&self.0, parent.permissions()));
            }),
        }
    }
}
