//! The file `-writers`, in which processes leave notes for each other without the lock of the database.
//!
//! It is created by the first note, and matters only while processes run. If it cannot be used, notes are lost.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Read, Seek, SeekFrom, Write},
    path::{Path, PathBuf},
    sync::Mutex,
};

use crate::{SECOND, identity::beside, lock, now, owner::give_to_owner_of};

/// The file is opened again after this time, in case it was deleted.
const REOPEN_AFTER: i64 = SECOND;

/// The place of each note, counted in numbers.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Note {
    NextTurn = 0,
    Stalls = 2,
    Signals = 256,
}

#[derive(Debug)]
pub(crate) struct Notes {
    database: PathBuf,
    path: PathBuf,
    /// With the time at which it was opened.
    file: Mutex<Option<(File, i64)>>,
}

impl Notes {
    pub(crate) fn of(database: &Path) -> Self {
        let path = beside(database, "-writers");
        Self { database: database.to_owned(), path, file: Mutex::default() }
    }

    /// Numbers that were never written are 0.
    pub(crate) fn read<const N: usize>(&self, note: Note) -> [i64; N] {
        let mut bytes = [[0; 8]; N];
        let _none =
            self.access(note as usize, false, |file| file.read(bytes.as_flattened_mut()).map(drop));
        bytes.map(i64::from_le_bytes)
    }

    pub(crate) fn write<const N: usize>(&self, note: Note, numbers: [i64; N]) {
        self.write_from(note, 0, numbers);
    }

    /// Leaves the first `skipped` numbers of the note as they are.
    pub(crate) fn write_from<const N: usize>(&self, note: Note, skipped: usize, numbers: [i64; N]) {
        let bytes = numbers.map(i64::to_le_bytes);
        let _lost =
            self.access(note as usize + skipped, true, |file| file.write_all(bytes.as_flattened()));
    }

    pub(crate) fn create(&self) {
        let _lost = self.access(0, true, |_| Ok(()));
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn delete(&self) {
        lock(&self.file).take();
        let _never_created = fs::remove_file(&self.path);
    }

    fn access(
        &self,
        place: usize,
        may_create: bool,
        run: impl FnOnce(&mut File) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut slot = lock(&self.file);
        let now = now();
        let (file, _) = match slot.take().filter(|(_, at)| (now - at).abs() < REOPEN_AFTER) {
            Some(open) => slot.insert(open),
            None => slot.insert((self.open(may_create)?, now)),
        };
        file.seek(SeekFrom::Start(8 * place as u64))?;
        run(file)
    }

    fn open(&self, may_create: bool) -> io::Result<File> {
        if may_create && let Ok(new) = options().create_new(true).open(&self.path) {
            give_to_owner_of(&self.database, &self.path);
            // Each user who can write to the database must be able to write here.
            let _not_everywhere =
                fs::metadata(&self.database).and_then(|it| new.set_permissions(it.permissions()));
            return Ok(new);
        }
        options().open(&self.path)
    }
}

fn options() -> OpenOptions {
    let mut options = File::options();
    options.read(true).write(true);
    // Under `sudo`, a link could lead to any file.
    #[cfg(any(target_os = "linux", target_os = "macos"))]
    std::os::unix::fs::OpenOptionsExt::custom_flags(
        &mut options,
        rustix::fs::OFlags::NOFOLLOW.bits().cast_signed(),
    );
    options
}
