//! Keeps the files beside a database usable after another user, such as root, has created them.

use std::path::Path;

/// Gives `path` the owner and group of `database`, as far as this process may. SQLite does the same for its log.
#[cfg(unix)]
pub fn give_to_owner_of(database: &Path, path: &Path) {
    use std::os::unix::fs::{MetadataExt, lchown};
    let Ok(database) = database.metadata() else { return };
    let group = Some(database.gid());
    let _not_permitted =
        lchown(path, Some(database.uid()), group).or_else(|_| lchown(path, None, group));
}

/// Does nothing, because new files inherit the rights of their folder.
#[cfg(not(unix))]
pub fn give_to_owner_of(_database: &Path, _path: &Path) {}
