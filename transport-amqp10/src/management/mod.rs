//! RabbitMQ's management over AMQP 1.0: HTTP-like requests and responses over a pair of links. See "Managing RabbitMQ over
//! AMQP 1.0" in RabbitMQ's documentation.
//!
//! A session handles one request at a time, and holds that about an unavailable queue for a minute or longer. Requests
//! therefore share a pool of sessions, which grows if they are all busy.

mod links;
mod message;
mod overflow;

use std::{
    fmt,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use postrider_amqp::{Call, Connection, Connector, connection_lost, no_answer};
use postrider_core::{Error, ErrorKind, Escaped, Result};
use tokio::{
    sync::{Mutex, OwnedSemaphorePermit, Semaphore, mpsc, watch},
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use self::{links::Links, overflow::Lookups};
pub(crate) use self::{
    message::{Request, Response},
    overflow::Place,
};
use crate::connection::Amqp10Connection;

/// RabbitMQ allows 64 sessions for each connection, and publishers and consumers need the others.
const MAX_SESSIONS: usize = 24;

/// How long a request waits for a busy session before another one is begun.
const BUSY_TIMEOUT: Duration = Duration::from_millis(20);

/// The pause after the broker refused another session.
const FULL_PAUSE: Duration = Duration::from_secs(1);

/// Under a resource alarm, requests fail after this time, because the broker does not read them.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(1);

struct Session {
    links: Links,
    _room: OwnedSemaphorePermit,
}

pub(crate) struct Management {
    connection: Weak<Amqp10Connection>,
    /// Locked by the request that has waited longest.
    idle: Mutex<mpsc::UnboundedReceiver<Session>>,
    to_idle: mpsc::UnboundedSender<Session>,
    /// A permit for each session that can still be begun.
    room: Arc<Semaphore>,
    lookups: Arc<Lookups>,
    begun: AtomicU64,
}

impl fmt::Debug for Management {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Management").field("sessions", &self.sessions()).finish_non_exhaustive()
    }
}

impl Management {
    /// `overflow` opens another connection for lookups.
    pub(crate) fn start(
        connection: &Arc<Amqp10Connection>,
        overflow: Option<Arc<dyn Connector>>,
    ) -> Self {
        let (to_idle, idle) = mpsc::unbounded_channel();
        Self {
            connection: Arc::downgrade(connection),
            idle: Mutex::new(idle),
            to_idle,
            room: Arc::new(Semaphore::new(MAX_SESSIONS)),
            lookups: Lookups::new(overflow, connection.env().clone()),
            begun: AtomicU64::new(0),
        }
    }

    fn sessions(&self) -> usize {
        MAX_SESSIONS - self.room.available_permits()
    }

    /// Ends all idle sessions but one.
    pub(crate) fn end_spare(&self) {
        let Ok(mut idle) = self.idle.try_lock() else { return };
        while idle.len() > 1 && idle.try_recv().is_ok() {}
    }

    fn connection(&self, call: Call) -> Result<Arc<Amqp10Connection>> {
        self.connection.upgrade().ok_or_else(|| connection_lost(call.operation))
    }

    /// Waits until a lookup of a queue that may be unavailable can be sent. Cancellation safe.
    pub(crate) async fn place_for_lookup(&self, call: Call) -> Result<Place> {
        let connection = self.connection(call)?;
        connection.wait_for(call, self.lookups.place(connection.clone())).await
    }

    /// Runs `requests`, but fails under a resource alarm.
    pub(crate) async fn unless_blocked<T>(
        &self,
        call: Call,
        requests: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let blocked = self.connection(call)?.status().blocked();
        tokio::select! {
            biased;
            outcome = requests => outcome,
            () = stays_blocked(blocked) => {
                let why = "the broker does not manage queues during a resource alarm";
                Err(Error::new(ErrorKind::Unavailable, call.operation, why))
            }
        }
    }

    /// The response may report a refusal. If the call is cancelled or times out, a request that was sent stays in effect,
    /// and `kept` is dropped only after its answer.
    pub(crate) async fn call(
        &self,
        request: Request,
        kept: impl Send + 'static,
    ) -> Result<Response> {
        let call = request.call;
        let connection = self.connection(call)?;
        let abandoned = CancellationToken::new();
        let _on_return = abandoned.clone().drop_guard();
        // In a task, because the session is busy until the broker answers.
        let task = tokio::spawn({
            let connection = connection.clone();
            async move {
                let _kept = kept;
                tokio::select! {
                    biased;
                    response = connection.management()?.send(&connection, &request, &abandoned) => response,
                    () = connection.status().lost() => Err(connection_lost(call.operation)),
                }
            }
        });
        let response = self.unless_blocked(call, connection.wait_for(call, task)).await?;
        response.unwrap_or_else(|_| Err(connection_lost(call.operation)))
    }

    /// Sends the request once more if its session ends.
    async fn send(
        &self,
        connection: &Amqp10Connection,
        request: &Request,
        abandoned: &CancellationToken,
    ) -> Result<Response> {
        let call = request.call;
        let mut may_retry = request.is_idempotent();
        loop {
            let mut session = self.session(connection, call, abandoned).await?;
            let outcome = match abandoned.is_cancelled() {
                true => Ok(Err(no_answer(call.operation))),
                false => session.links.exchange(request).await.map(Ok),
            };
            let error = match outcome {
                Ok(response) => {
                    let _never_closed = self.to_idle.send(session);
                    return response;
                }
                Err(error) if error.kind() == ErrorKind::Unauthorized => return Err(error),
                Err(error) => error,
            };
            if !std::mem::take(&mut may_retry) || connection.is_lost() {
                return Err(as_unavailable(call, &error));
            }
            tracing::warn!(
                cause = %Escaped(&error), path = request.path,
                "management session ended; retrying the request"
            );
        }
    }

    /// Returns an idle session, or begins one.
    async fn session(
        &self,
        connection: &Amqp10Connection,
        call: Call,
        abandoned: &CancellationToken,
    ) -> Result<Session> {
        let mut pause = BUSY_TIMEOUT;
        loop {
            let next = abandoned.run_until_cancelled(self.idle_or_room(pause)).await;
            let room = match next.ok_or_else(|| no_answer(call.operation))? {
                Next::Idle(session) if session.links.has_ended() => continue,
                Next::Idle(session) => return Ok(*session),
                Next::Room(room) => room,
            };
            let number = self.begun.fetch_add(1, Ordering::Relaxed);
            match Links::attach(connection, call, number).await {
                Ok(links) => return Ok(Session { links, _room: room }),
                // The session limit of the broker is lower than expected.
                Err(_) if self.sessions() > 1 && !connection.is_lost() => pause = FULL_PAUSE,
                Err(error) => return Err(error),
            }
        }
    }

    /// Waits for an idle session, and after `pause` also for the permission to begin one. Cancellation safe.
    async fn idle_or_room(&self, pause: Duration) -> Next {
        let mut idle = self.idle.lock().await;
        let room = async {
            if self.sessions() > 0 {
                sleep(pause).await;
            }
            self.room.clone().acquire_owned().await
        };
        tokio::select! {
            biased;
            Some(session) = idle.recv() => Next::Idle(Box::new(session)),
            Ok(room) = room => Next::Room(room),
        }
    }
}

enum Next {
    Idle(Box<Session>),
    Room(OwnedSemaphorePermit),
}

/// The condition with which a session ends says nothing about the queue or exchange.
fn as_unavailable(call: Call, cause: &Error) -> Error {
    let error = Error::new(ErrorKind::Unavailable, call.operation, cause.message().to_owned());
    cause.context().fold(error, |error, (name, value)| error.with_context(name, value.to_owned()))
}

/// Waits until the broker has been blocked for [`BLOCKED_TIMEOUT`].
async fn stays_blocked(mut blocked: watch::Receiver<Option<Arc<str>>>) {
    loop {
        if blocked.wait_for(Option::is_some).await.is_err() {
            // The connection is lost, so the request fails.
            std::future::pending::<()>().await;
        }
        if timeout(BLOCKED_TIMEOUT, blocked.wait_for(Option::is_none)).await.is_err() {
            return;
        }
    }
}
