//! Locks that back up those of SQLite, and the descriptors that hold them.
//!
//! SQLite uses POSIX locks, and a process loses all of those on a file when it closes any descriptor of it, as `fs::copy` does.
//! Another process would then delete the log when it ends, or write at the same time. The locks here belong to a descriptor
//! instead of a process. Only Linux has them; elsewhere, [`Locks::take`] returns `None`.

pub(crate) use self::system::Locks;

#[cfg(all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64")))]
mod system {
    use std::{
        fs::{self, File},
        ops::Range,
        os::unix::fs::FileExt,
        path::Path,
        process,
        sync::Mutex,
    };

    use nix::{
        errno::Errno,
        fcntl::{FcntlArg, fcntl},
        libc::{self, F_RDLCK, F_UNLCK, F_WRLCK},
    };

    use crate::{identity::identity, lock};

    /// The bytes of the database that SQLite locks, and those of them that each connection shares.
    const ALL_OF_DATABASE: Range<i64> = 0x4000_0000..0x4000_0200;
    const IN_USE: Range<i64> = 0x4000_0002..0x4000_0200;

    /// The bytes of the index (`-shm`) that SQLite locks to write or checkpoint, and to show that the index is in use.
    const WRITER: Range<i64> = 120..121;
    const CHECKPOINTER: Range<i64> = 121..122;
    const INDEX_IN_USE: Range<i64> = 128..129;

    /// The place of `nBackfillAttempted` in the index; see <https://sqlite.org/walformat.html>.
    const CHECKPOINT_MARK: u64 = 128;

    /// A byte of the index that SQLite never locks. Its own lock for writing would conflict with a second one.
    const GATE: Range<i64> = 1_000..1_001;

    /// Descriptors that cannot be closed yet, because a connection of the user would lose its locks.
    static UNUSED: Mutex<Vec<Locks>> = Mutex::new(Vec::new());

    #[derive(Debug)]
    pub(crate) struct Locks {
        database: File,
        index: Option<File>,
        /// The connections of this process share the gate. SQLite keeps them apart without the system's locks.
        writers: usize,
    }

    impl Locks {
        /// A connection must have the database open. Pass the result to [`release`](Self::release), and never drop it.
        pub(crate) fn take(database: &Path, index: &Path) -> Option<Self> {
            let open = |path| File::options().read(true).write(true).open(path).ok();
            let reused = lock(&UNUSED).extract_if(.., |it| is_at(&it.database, database)).next();
            let mut locks = match reused {
                Some(locks) => locks,
                None => Self { database: open(database)?, index: None, writers: 0 },
            };
            if !locks.index.as_ref().is_some_and(|it| is_at(it, index)) {
                locks.index = open(index);
            }
            locks.mark_use(F_RDLCK);
            Some(locks)
        }

        fn mark_use(&self, kind: i32) {
            // Without them, SQLite's own locks still hold.
            let _unsupported = set(&self.database, kind, IN_USE);
            let _unsupported = self.index.as_ref().map(|it| set(it, kind, INDEX_IN_USE));
        }

        /// Calls `close` for the last connection of Postrider, which can then delete the log.
        pub(crate) fn release(self, close: impl FnOnce()) {
            self.mark_use(F_UNLCK);
            self.admit_writers();
            close();
            let mut unused = lock(&UNUSED);
            unused.push(self);
            // The lock shows that no connection has the database open, and keeps new ones out until the descriptors are closed.
            for Self { database, index, .. } in
                unused.extract_if(.., |it| set(&it.database, F_WRLCK, ALL_OF_DATABASE).is_ok())
            {
                drop(index);
                drop(database);
            }
        }

        /// Returns false if another process is writing. Otherwise, call [`end_writing`](Self::end_writing) later.
        pub(crate) fn begin_writing(&mut self) -> bool {
            let gate = self.index.as_ref().filter(|_| self.writers == 0);
            let is_taken = gate.is_some_and(|it| set(it, F_WRLCK, GATE) == Err(Errno::EAGAIN));
            self.writers += usize::from(!is_taken);
            !is_taken
        }

        pub(crate) fn end_writing(&mut self) {
            self.writers -= 1;
            if let Some(index) = self.index.as_ref().filter(|_| self.writers == 0) {
                let _was_not_locked = set(index, F_UNLCK, GATE);
            }
        }

        /// Keeps all connections of all processes from commits and checkpoints. Returns false while one is in progress.
        pub(crate) fn exclude_writers(&self) -> bool {
            let locked = |index| set(index, F_WRLCK, WRITER.start..CHECKPOINTER.end).is_ok();
            self.index.as_ref().is_some_and(locked)
        }

        fn admit_writers(&self) {
            if let Some(index) = &self.index {
                let _was_not_locked = set(index, F_UNLCK, WRITER.start..CHECKPOINTER.end);
            }
        }

        /// Returns a value that a checkpoint changes before it writes to the database.
        pub(crate) fn checkpoint_mark(&self) -> Option<[u8; 4]> {
            let mut mark = [0; 4];
            self.index.as_ref()?.read_exact_at(&mut mark, CHECKPOINT_MARK).ok().map(|()| mark)
        }

        /// Describes the process that is writing.
        pub(crate) fn writer(&self) -> Option<String> {
            let index = self.index.as_ref()?;
            let id = [WRITER, CHECKPOINTER].into_iter().find_map(|bytes| holder(index, bytes))?;
            Some(match u32::try_from(id) {
                Ok(id) if id == process::id() => format!("a transaction of this process ({id})"),
                Ok(id @ 1..) => describe(id),
                _ => "a process in another container".to_owned(),
            })
        }
    }

    fn is_at(file: &File, path: &Path) -> bool {
        let both = file.metadata().ok().zip(fs::metadata(path).ok());
        both.is_some_and(|(open, named)| identity(&open) == identity(&named))
    }

    const fn request(kind: i32, bytes: Range<i64>) -> libc::flock {
        libc::flock {
            l_type: kind as i16,
            l_whence: libc::SEEK_SET as i16,
            l_start: bytes.start,
            l_len: bytes.end - bytes.start,
            l_pid: 0,
        }
    }

    fn set(file: &File, kind: i32, bytes: Range<i64>) -> nix::Result<()> {
        fcntl(file, FcntlArg::F_OFD_SETLK(&request(kind, bytes))).map(drop)
    }

    /// Returns the ID of the process that has locked the bytes, or 0 if this process cannot see it.
    fn holder(file: &File, bytes: Range<i64>) -> Option<i32> {
        let mut found = request(F_RDLCK, bytes);
        fcntl(file, FcntlArg::F_OFD_GETLK(&mut found)).ok()?;
        (i32::from(found.l_type) != F_UNLCK).then_some(found.l_pid)
    }

    fn describe(id: u32) -> String {
        // It begins as `ID (NAME) STATE`.
        let stat = fs::read_to_string(format!("/proc/{id}/stat")).unwrap_or_default();
        match stat.split_once('(').and_then(|(_, rest)| rest.rsplit_once(") ")) {
            Some((name, state)) if state.starts_with(['T', 't']) => {
                format!("process {id} ({name}), which is suspended; continue or kill it")
            }
            Some((name, _)) => format!("process {id} ({name})"),
            None => format!("process {id}"),
        }
    }
}

#[cfg(not(all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64"))))]
mod system {
    use std::path::Path;

    #[derive(Debug)]
    pub(crate) enum Locks {}

    impl Locks {
        pub(crate) fn take(_: &Path, _: &Path) -> Option<Self> {
            None
        }

        pub(crate) fn release(self, _: impl FnOnce()) {
            match self {}
        }

        pub(crate) fn begin_writing(&mut self) -> bool {
            match *self {}
        }

        pub(crate) fn end_writing(&mut self) {
            match *self {}
        }

        pub(crate) fn exclude_writers(&self) -> bool {
            match *self {}
        }

        pub(crate) fn checkpoint_mark(&self) -> Option<[u8; 4]> {
            match *self {}
        }

        pub(crate) fn writer(&self) -> Option<String> {
            match *self {}
        }
    }
}
