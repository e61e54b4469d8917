//! Pool of sessions for the links of publishers and consumers.
//!
//! An error of one link can end its whole session, so links share sessions only if there are many. RabbitMQ allows 64
//! for each connection. Free sessions are reused, because a new one costs a round trip and may be ignored on the
//! channel of an ended one.
//!
//! On a node without a majority, RabbitMQ blocks a session for about a minute when a link consumes from a quorum queue,
//! leaves it, or first publishes to it. That session outlives its connection, and its consumers take messages again when
//! the node returns. Links therefore prefer to share sessions within their [`Role`].

use std::{
    collections::VecDeque,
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

/// If this many sessions have links, further links share them.
const MAX_UNSHARED: usize = 32;

/// The limit for all roles together. It leaves enough sessions for management requests.
const MAX_SESSIONS: usize = 40;

/// A consumer that ends sooner is expected to come back; see [`Role::RepeatedConsumer`].
const SHORT_VISIT: Duration = Duration::from_secs(10);

/// The number of queues that are remembered for [`Role::RepeatedConsumer`].
const MAX_LEFT_QUEUES: usize = 32;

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

    fn is_free(&self) -> bool {
        self.load() == (false, 0)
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
    /// Consumes from a quorum queue that the connection has read briefly before, so it probably comes and goes.
    RepeatedConsumer,
    Publisher,
}

impl Role {
    /// The sessions that a role can have, even if others came first.
    const fn reserve(self) -> usize {
        match self {
            Self::Consumer | Self::Publisher => 6,
            Self::RepeatedConsumer => 2,
        }
    }
}

#[derive(Default)]
pub(crate) struct Sessions(Mutex<Pool>);

#[derive(Default)]
struct Pool {
    sessions: Vec<(Role, Arc<Session>)>,
    /// The latest comes last.
    left_queues: VecDeque<Arc<str>>,
}

impl Pool {
    fn of(&self, role: Role) -> impl Iterator<Item = &Arc<Session>> {
        self.sessions.iter().filter(move |(of, _)| *of == role).map(|(_, session)| session)
    }

    /// Gives `role` a free session that another role has above its reserve.
    fn take_over(&mut self, role: Role) -> Option<SessionSlot> {
        let is_spare = |(of, session): &(Role, Arc<Session>)| {
            session.is_free() && self.of(*of).count() > of.reserve()
        };
        let index = self.sessions.iter().position(is_spare)?;
        let (of, session) = &mut self.sessions[index];
        *of = role;
        Some(SessionSlot::take(session))
    }
}

impl fmt::Debug for Sessions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Sessions").field(&self.lock().sessions.len()).finish()
    }
}

impl Sessions {
    fn lock(&self) -> MutexGuard<'_, Pool> {
        let mut pool = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        pool.sessions.retain(|(_, session)| session.is_usable());
        pool
    }

    /// Returns `None` if a session must be begun.
    pub(crate) fn available(&self, role: Role) -> Option<SessionSlot> {
        let mut pool = self.lock();
        let free = pool.of(role).find(|session| session.is_free()).map(SessionSlot::take);
        free.or_else(|| pool.take_over(role)).or_else(|| {
            let used = pool.sessions.iter().filter(|(_, session)| !session.is_free()).count();
            let is_full = pool.sessions.len() >= MAX_SESSIONS
                || (used >= MAX_UNSHARED && pool.of(role).count() >= role.reserve());
            if !is_full {
                return None;
            }
            // Waiting behind a link of an unavailable queue is worse than sharing with another role.
            let rank = |(of, session): &&(Role, Arc<Session>)| {
                let (is_waiting, links) = session.load();
                (is_waiting, *of != role, links)
            };
            pool.sessions.iter().min_by_key(rank).map(|(_, session)| SessionSlot::take(session))
        })
    }

    /// Returns a slot in a free session, else in the least used one of `role`, else in that of another role.
    pub(crate) fn shared(&self, role: Role) -> Option<SessionSlot> {
        let pool = self.lock();
        let rank = |(of, session): &&(Role, Arc<Session>)| {
            (!session.is_free(), *of != role, session.load())
        };
        pool.sessions.iter().min_by_key(rank).map(|(_, session)| SessionSlot::take(session))
    }

    pub(crate) fn add(&self, role: Role, handle: SessionHandle<()>) -> SessionSlot {
        let session = Session::start(handle);
        let slot = SessionSlot::take(&session);
        self.lock().sessions.push((role, session));
        slot
    }

    pub(crate) fn consumer_role(&self, queue: &str) -> Role {
        let was_left = self.lock().left_queues.iter().any(|left| **left == *queue);
        if was_left { Role::RepeatedConsumer } else { Role::Consumer }
    }

    /// Records that the application has dropped a consumer of this quorum queue after `lifetime`.
    pub(crate) fn leave(&self, queue: Arc<str>, lifetime: Duration) {
        let left = &mut self.lock().left_queues;
        left.retain(|other| *other != queue);
        if lifetime >= SHORT_VISIT {
            return;
        }
        if left.len() == MAX_LEFT_QUEUES {
            left.pop_front();
        }
        left.push_back(queue);
    }

    /// Ends the sessions without a link, except the first `kept` of them.
    pub(crate) fn end_free(&self, kept: usize) {
        let mut free = 0..;
        self.lock().sessions.retain(|(_, session)| !session.is_free() || free.next() < Some(kept));
    }

    /// Each session ends after its last link.
    pub(crate) fn clear(&self) {
        self.lock().sessions.clear();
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
