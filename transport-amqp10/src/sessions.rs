//! Pools of sessions for the links of publishers and consumers.
//!
//! An error of one link can end its whole session, so links share sessions only if there are many. RabbitMQ allows 64
//! for each connection. Free sessions are reused, because a new one costs a round trip and may be ignored on the
//! channel of an ended one.
//!
//! On a node without a majority, RabbitMQ blocks a session for about a minute when a link consumes from a quorum queue,
//! leaves it, or first publishes to it. That session outlives its connection, and its consumers take messages again when
//! the node returns. Each [`Role`] therefore has its own pool.

use std::{
    fmt,
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use fe2o3_amqp::session::{Error as SessionError, SessionHandle};
use futures_util::future::BoxFuture;
use postrider_amqp::{connection_lost, no_answer};
use postrider_core::{Error, Result};
use tokio::{
    sync::{mpsc, oneshot},
    time::timeout,
};
use tokio_util::sync::CancellationToken;

use crate::error::broker_error;

const MAX_WAITING: usize = 16;

/// Timeout for attaching a link. RabbitMQ answers after about a minute if the queue is unavailable, and the session does
/// nothing else until then.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(120);

const END_TIMEOUT: Duration = Duration::from_secs(2);

type Attach = Box<dyn for<'a> FnOnce(&'a mut SessionHandle<()>) -> BoxFuture<'a, ()> + Send>;

struct Session {
    attaches: mpsc::Sender<Attach>,
    links: AtomicUsize,
    /// The number of links that the broker has yet to answer, including those whose callers have given up.
    attaching: Arc<AtomicUsize>,
    /// Whether a link could not be detached.
    is_unusable: AtomicBool,
    end: Arc<SessionEnd>,
}

#[derive(Default)]
struct SessionEnd {
    ended: CancellationToken,
    cause: OnceLock<SessionError>,
}

impl Session {
    fn start(handle: SessionHandle<()>) -> Arc<Self> {
        let (attaches, waiting) = mpsc::channel(MAX_WAITING);
        let end = Arc::new(SessionEnd::default());
        tokio::spawn(run(handle, waiting, end.clone()));
        Arc::new(Self {
            attaches,
            links: AtomicUsize::new(0),
            attaching: Arc::default(),
            is_unusable: AtomicBool::new(false),
            end,
        })
    }

    /// Sessions that wait for the broker come last.
    fn load(&self) -> (bool, usize) {
        (self.attaching.load(Ordering::Acquire) > 0, self.links.load(Ordering::Acquire))
    }

    fn is_usable(&self) -> bool {
        !self.end.ended.is_cancelled() && !self.is_unusable.load(Ordering::Acquire)
    }
}

/// Counts in [`Session::attaching`] until it is dropped.
struct Attaching(Arc<AtomicUsize>);

impl Attaching {
    fn count(count: &Arc<AtomicUsize>) -> Self {
        count.fetch_add(1, Ordering::AcqRel);
        Self(count.clone())
    }
}

impl Drop for Attaching {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

async fn run(
    mut handle: SessionHandle<()>,
    mut waiting: mpsc::Receiver<Attach>,
    end: Arc<SessionEnd>,
) {
    loop {
        tokio::select! {
            biased;
            ended = handle.on_end() => {
                if let Err(error) = ended {
                    let _first = end.cause.set(error);
                }
                break;
            }
            attach = waiting.recv() => match attach {
                Some(attach) => {
                    let _late = timeout(ATTACH_TIMEOUT, attach(&mut handle)).await;
                }
                None => {
                    let _late = timeout(END_TIMEOUT, handle.end()).await;
                    break;
                }
            },
        }
    }
    end.ended.cancel();
}

/// What a link does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    Consumer,
    /// Its queue is on the node of the connection, so it never waits for other nodes.
    ExclusiveConsumer,
    Publisher,
    /// The broker may refuse it, which can end the session.
    Probe,
}

impl Role {
    /// Above this, links share sessions. Consumers and publishers leave 24 of 64 sessions to the management.
    const fn max_unshared(self) -> usize {
        match self {
            Self::Consumer => 26,
            Self::ExclusiveConsumer => 4,
            Self::Publisher => 10,
            Self::Probe => 32,
        }
    }
}

#[derive(Default)]
pub(crate) struct Sessions(Mutex<Vec<(Role, Arc<Session>)>>);

impl fmt::Debug for Sessions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Sessions").field(&self.lock().len()).finish()
    }
}

impl Sessions {
    fn lock(&self) -> MutexGuard<'_, Vec<(Role, Arc<Session>)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns `None` if a session must be begun.
    pub(crate) fn available(&self, role: Role) -> Option<SessionSlot> {
        let mut sessions = self.lock();
        sessions.retain(|(_, session)| session.is_usable());
        let pool = sessions.iter().filter(|(of, _)| *of == role).map(|(_, session)| session);
        let is_full = pool.clone().count() >= role.max_unshared();
        let least = pool.min_by_key(|session| session.load())?;
        (is_full || least.load() == (false, 0)).then(|| SessionSlot::take(least))
    }

    /// Returns a slot in the session with the fewest links, in the pool of another role if its own is empty.
    pub(crate) fn shared(&self, role: Role) -> Option<SessionSlot> {
        let mut sessions = self.lock();
        sessions.retain(|(_, session)| session.is_usable());
        let fitting =
            sessions.iter().filter(|(of, _)| (*of == Role::Probe) == (role == Role::Probe));
        let (_, least) = fitting.min_by_key(|(of, session)| (*of != role, session.load()))?;
        Some(SessionSlot::take(least))
    }

    pub(crate) fn add(&self, role: Role, handle: SessionHandle<()>) -> SessionSlot {
        let session = Session::start(handle);
        let slot = SessionSlot::take(&session);
        self.lock().push((role, session));
        slot
    }

    /// Each session ends after its last link.
    pub(crate) fn clear(&self) {
        self.lock().clear();
    }
}

/// Dropping it frees the slot.
pub(crate) struct SessionSlot(Arc<Session>);

impl fmt::Debug for SessionSlot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SessionSlot").field(&self.0.links).finish()
    }
}

impl SessionSlot {
    fn take(session: &Arc<Session>) -> Self {
        session.links.fetch_add(1, Ordering::AcqRel);
        Self(session.clone())
    }

    /// Attaches a link.
    ///
    /// # Errors
    ///
    /// If the session has ended, or after a timeout.
    pub(crate) async fn attach<T: Send + 'static>(
        &self,
        operation: &'static str,
        attach: impl for<'a> FnOnce(&'a mut SessionHandle<()>) -> BoxFuture<'a, T> + Send + 'static,
    ) -> Result<T> {
        let (answer, attached) = oneshot::channel();
        let attaching = Attaching::count(&self.0.attaching);
        let request: Attach = Box::new(move |session| {
            Box::pin(async move {
                // The caller may be cancelled at any time.
                if !answer.is_closed() {
                    let link = attach(session).await;
                    drop(attaching);
                    let _cancelled = answer.send(link);
                }
            })
        });
        if self.0.attaches.send(request).await.is_err() {
            return Err(self.cause(operation));
        }
        attached.await.map_err(|_| match self.0.end.ended.is_cancelled() {
            true => self.cause(operation),
            false => no_answer(operation),
        })
    }

    #[cfg(test)]
    pub(crate) fn is_shared(&self) -> bool {
        self.0.links.load(Ordering::Acquire) > 1
    }

    /// Cancelled when the session ends.
    pub(crate) fn ended(&self) -> &CancellationToken {
        &self.0.end.ended
    }

    pub(crate) fn cause(&self, operation: &'static str) -> Error {
        match self.0.end.cause.get() {
            Some(SessionError::RemoteEndedWithError(error)) => broker_error(operation, error),
            _ => connection_lost(operation),
        }
    }

    /// Excludes the session from reuse, because a link could not be detached.
    pub(crate) fn set_unusable(&self) {
        self.0.is_unusable.store(true, Ordering::Release);
    }
}

impl Drop for SessionSlot {
    fn drop(&mut self) {
        self.0.links.fetch_sub(1, Ordering::AcqRel);
    }
}
