//! Lets an idle process sleep until another one commits, instead of polling.
//!
//! A process rings by opening a file, which costs little while none listens. Only Linux can watch for that. Elsewhere, and above the
//! limits of inotify, [`Listener::start`] fails and its caller keeps polling.

use std::{fs::File, path::PathBuf};

pub use self::system::Listener;

/// A file that processes open to wake each other.
#[derive(Debug, Clone)]
pub struct Bell(PathBuf);

impl Bell {
    /// Creates no file.
    #[must_use]
    pub const fn at(path: PathBuf) -> Self {
        Self(path)
    }

    /// Wakes the armed listeners.
    pub fn ring(&self) {
        let _nobody_has_listened = File::open(&self.0);
    }

    /// Creates an empty file, unless there is one.
    pub fn create(&self) {
        #[cfg(unix)]
        if let Ok(file) = File::create_new(&self.0) {
            // Processes of other users ring it too.
            let _not_everywhere =
                file.set_permissions(std::os::unix::fs::PermissionsExt::from_mode(0o444));
        }
    }
}

#[cfg(target_os = "linux")]
mod system {
    use std::{
        fs::File,
        io::{self, Read},
        sync::{
            Arc,
            atomic::{AtomicBool, Ordering::SeqCst},
        },
        thread,
    };

    use rustix::fs::inotify::{self, CreateFlags, WatchFlags};

    use super::Bell;

    /// Waits for a [`Bell`].
    #[derive(Debug)]
    pub struct Listener {
        bell: Bell,
        shared: Arc<Shared>,
    }

    #[derive(Debug)]
    struct Shared {
        events: File,
        is_armed: AtomicBool,
        has_ended: AtomicBool,
    }

    impl Listener {
        /// Calls `wake` in a thread of its own, for the first ring after each [`arm`](Self::arm).
        pub fn start(bell: Bell, wake: impl Fn() + Send + 'static) -> io::Result<Self> {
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

        /// Whether the next ring wakes it.
        #[must_use]
        pub fn is_armed(&self) -> bool {
            self.shared.is_armed.load(SeqCst) && !self.shared.has_ended.load(SeqCst)
        }

        /// Has no effect while the file of the bell is missing.
        pub fn arm(&self) {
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
            bell.create();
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
    /// Never exists on this system.
    #[derive(Debug)]
    pub enum Listener {}

    impl Listener {
        /// Always fails.
        pub fn start(_: super::Bell, _: impl Fn()) -> std::io::Result<Self> {
            Err(std::io::ErrorKind::Unsupported.into())
        }

        /// Whether the next ring wakes it.
        #[must_use]
        pub fn is_armed(&self) -> bool {
            match *self {}
        }

        /// Cannot be called.
        pub fn arm(&self) {
            match *self {}
        }
    }
}
