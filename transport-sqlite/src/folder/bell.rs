//! Lets an idle transport sleep until another process commits, instead of polling.
//!
//! A transport rings by opening a file, which costs little while no process listens. Only Linux can watch for that. Elsewhere, and
//! above the limits of inotify, [`Listener::start`] fails and the transport keeps polling.

use std::{fs::File, path::PathBuf};

pub(crate) use self::system::Listener;
use super::Folder;

#[derive(Debug, Clone)]
pub(crate) struct Bell(PathBuf);

impl Bell {
    pub(crate) fn of(folder: &Folder) -> Self {
        Self(folder.path.join("bell"))
    }

    pub(crate) fn ring(&self) {
        let _nobody_has_listened = File::open(&self.0);
    }
}

#[cfg(target_os = "linux")]
mod system {
    use std::{
        fs::{File, Permissions},
        io::{self, Read},
        os::unix::fs::PermissionsExt,
        sync::{
            Arc,
            atomic::{AtomicBool, Ordering::SeqCst},
        },
        thread,
    };

    use rustix::fs::inotify::{self, CreateFlags, WatchFlags};

    use super::Bell;

    pub(crate) struct Listener {
        bell: Bell,
        shared: Arc<Shared>,
    }

    struct Shared {
        events: File,
        is_armed: AtomicBool,
        has_ended: AtomicBool,
    }

    impl Listener {
        /// Calls `wake` in a thread of its own, for the first ring after each [`arm`](Self::arm).
        pub(crate) fn start(bell: Bell, wake: impl Fn() + Send + 'static) -> io::Result<Self> {
            let events = inotify::init(CreateFlags::CLOEXEC)?.into();
            let shared =
                Arc::new(Shared { events, is_armed: false.into(), has_ended: false.into() });
            let own = Arc::clone(&shared);
            thread::Builder::new().name("postrider-bell".to_owned()).spawn(move || {
                while !own.has_ended.load(SeqCst) {
                    if (&own.events)
                        .read(&mut [0; 512])
                        .is_err_and(|it| it.kind() != io::ErrorKind::Interrupted)
                    {
                        own.has_ended.store(true, SeqCst);
                    }
                    own.is_armed.store(false, SeqCst);
                    wake();
                }
            })?;
            Ok(Self { bell, shared })
        }

        pub(crate) fn is_armed(&self) -> bool {
            self.shared.is_armed.load(SeqCst) && !self.shared.has_ended.load(SeqCst)
        }

        pub(crate) fn arm(&self) {
            if let Ok(file) = File::create_new(&self.bell.0) {
                // Processes of other users ring it too.
                let _not_everywhere = file.set_permissions(Permissions::from_mode(0o444));
            }
            self.shared.is_armed.store(true, SeqCst);
            let flags = WatchFlags::OPEN | WatchFlags::DELETE_SELF | WatchFlags::ONESHOT;
            if inotify::add_watch(&self.shared.events, &self.bell.0, flags).is_err() {
                self.shared.is_armed.store(false, SeqCst);
            }
        }
    }

    impl Drop for Listener {
        fn drop(&mut self) {
            self.shared.has_ended.store(true, SeqCst);
            // The end of any watch is an event, which ends the read. The folder may be gone.
            let _stays_asleep =
                inotify::add_watch(&self.shared.events, "/", WatchFlags::DELETE_SELF)
                    .and_then(|watch| inotify::remove_watch(&self.shared.events, watch));
        }
    }

    #[cfg(test)]
    mod tests {
        use std::{sync::mpsc, time::Duration};

        use super::*;

        #[test]
        fn a_ring_wakes_an_armed_listener_and_its_drop_ends_the_thread() {
            let (folder, wait) = (tempfile::tempdir().unwrap(), Duration::from_secs(60));
            let (bell, (wake, woken)) = (Bell(folder.path().join("bell")), mpsc::channel());
            let listener = Listener::start(bell.clone(), move || wake.send(()).unwrap()).unwrap();
            listener.arm();
            assert!(listener.is_armed());
            bell.ring();
            woken.recv_timeout(wait).unwrap();
            assert!(!listener.is_armed());
            drop((folder, listener));
            let end = std::iter::repeat_with(|| woken.recv_timeout(wait)).find_map(Result::err);
            assert_eq!(end, Some(mpsc::RecvTimeoutError::Disconnected));
        }
    }
}

#[cfg(not(target_os = "linux"))]
mod system {
    pub(crate) enum Listener {}

    impl Listener {
        pub(crate) fn start(_: super::Bell, _: impl Fn()) -> std::io::Result<Self> {
            Err(std::io::ErrorKind::Unsupported.into())
        }

        pub(crate) fn is_armed(&self) -> bool {
            match *self {}
        }

        pub(crate) fn arm(&self) {
            match *self {}
        }
    }
}
