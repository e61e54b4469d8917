//! The folder beside the file. Its contents matter only while processes run.

mod presence;

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use postrider_sqlite::{Bell, give_to_owner_of};

pub(crate) use self::presence::{Presence, Sign};

#[derive(Debug, Clone)]
pub(crate) struct Folder {
    path: PathBuf,
    database: PathBuf,
}

impl Folder {
    /// `file` must be canonical, so that all processes find the same folder.
    pub(crate) fn of(file: &Path) -> Self {
        let mut name = file.as_os_str().to_owned();
        name.push("-broker");
        Self { path: name.into(), database: file.to_owned() }
    }

    pub(crate) fn bell(&self) -> Bell {
        Bell::at(self.path.join("bell"))
    }

    /// Each user who can write beside the file must be able to write here, whoever has created the folder.
    fn create(&self) -> io::Result<()> {
        match fs::create_dir(&self.path) {
            Ok(()) => {
                let _not_everywhere = fs::metadata(self.path.with_file_name(""))
                    .and_then(|parent| fs::set_permissions(&self.path, parent.permissions()));
            }
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            // An existing folder may have been left to root.
            Err(_) if belongs_to_root(&self.path) => {}
            Err(_) => return Ok(()),
        }
        give_to_owner_of(&self.database, &self.path);
        Ok(())
    }
}

#[cfg(unix)]
fn belongs_to_root(path: &Path) -> bool {
    use std::os::unix::fs::MetadataExt;
    fs::symlink_metadata(path).is_ok_and(|it| it.uid() == 0)
}

#[cfg(not(unix))]
fn belongs_to_root(_: &Path) -> bool {
    false
}
