//! The state of a transport that outlives its sessions.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use postrider_core::{
    ConnectionState, Error, ErrorKind, Health, Result, Target, Topology,
    connection::{History, MissingResources},
    flush::Unconfirmed,
    sync::lock,
};
use tokio::{
    sync::watch,
    time::{Instant, timeout_at},
};
use tokio_util::sync::CancellationToken;

use crate::{
    buffer::{Buffer, flush},
    options::Options,
    reports::Reports,
    session::Session,
};

/// How long the health lists a stream that has vanished.
pub(crate) const VANISHED_TIME: Duration = Duration::from_secs(3_600);

#[derive(Debug)]
pub(crate) enum Status {
    Up(Arc<Session>),
    Down,
    Closed,
}

/// A temporary queue of a lost connection.
#[derive(Debug, Clone)]
pub(crate) struct LostQueue {
    pub(crate) topology: Topology,
    /// Whether it ends with its last consumer.
    pub(crate) needs_consumer: bool,
}

#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) url: String,
    pub(crate) options: Options,
    pub(crate) reports: Arc<Reports>,
    pub(crate) status: watch::Sender<Status>,
    pub(crate) shutdown: CancellationToken,
    pub(crate) is_closing: AtomicBool,
    pub(crate) lost_queues: Mutex<BTreeMap<String, LostQueue>>,
    /// Those that a restored catalog lacks, by their queue or exchange.
    pub(crate) lost_bindings: Mutex<HashMap<Target, Topology>>,
    pub(crate) history: Mutex<History>,
    pub(crate) missing: Mutex<MissingResources>,
    /// With the end of their report.
    pub(crate) vanished: Mutex<BTreeMap<String, Instant>>,
    pub(crate) unconfirmed: Unconfirmed,
    buffers: Mutex<Vec<Arc<Buffer>>>,
}

fn closed(operation: &'static str) -> Error {
    Error::new(ErrorKind::Closed, operation, "the transport is closed")
}

impl Client {
    pub(crate) fn new(url: String, options: Options) -> Self {
        let (shutdown, is_closing, lost_queues, vanished, buffers) = Default::default();
        let reports = Arc::new(Reports::new(options.env.clone()));
        let status = watch::Sender::new(Status::Down);
        let history = Mutex::new(History::new(url.clone(), options.refusal_timeout));
        let missing = Mutex::new(MissingResources::new(url.clone(), reports.events.clone()));
        Self {
            url,
            options,
            reports,
            status,
            shutdown,
            is_closing,
            lost_queues,
            lost_bindings: Mutex::default(),
            history,
            missing,
            vanished,
            unconfirmed: Unconfirmed::default(),
            buffers,
        }
    }

    pub(crate) fn add_buffer(&self, buffer: Arc<Buffer>) -> Result<()> {
        let mut buffers = lock(&self.buffers);
        if self.is_closing.load(Relaxed) {
            return Err(closed("consume"));
        }
        buffers.retain(|it| !it.is_stopped());
        buffers.push(buffer);
        Ok(())
    }

    pub(crate) fn buffers(&self) -> Vec<Arc<Buffer>> {
        lock(&self.buffers).iter().filter(|it| !it.is_stopped()).cloned().collect()
    }

    /// Keeps what the program removes from being restored.
    pub(crate) fn forget(&self, unwanted: &Topology) {
        lock(&self.lost_queues).retain(|name, _| unwanted.queues.iter().all(|it| it.name != *name));
        let stays = |name: &str| unwanted.exchanges.iter().all(|it| it.name != name);
        for lost in lock(&self.lost_bindings).values_mut() {
            lost.exchanges.retain(|it| stays(&it.name));
            lost.bindings.retain(|it| {
                stays(&it.exchange)
                    && !matches!(&it.target, Target::Exchange(name) if !stays(name))
                    && !unwanted.bindings.contains(it)
            });
        }
    }

    pub(crate) fn check_open(&self, operation: &'static str) -> Result<()> {
        if self.shutdown.is_cancelled() { Err(closed(operation)) } else { Ok(()) }
    }

    pub(crate) fn current_session(&self) -> Option<Arc<Session>> {
        match &*self.status.borrow() {
            Status::Up(session) if !session.link.loss.is_set() => Some(session.clone()),
            _ => None,
        }
    }

    /// Waits while the connection is lost.
    pub(crate) async fn session(
        &self,
        operation: &'static str,
        deadline: Instant,
    ) -> Result<Arc<Session>> {
        let mut status = self.status.subscribe();
        loop {
            self.check_open(operation)?;
            if let Some(session) = self.current_session() {
                return Ok(session);
            }
            if timeout_at(deadline, status.changed()).await.is_err() {
                let why = "the connection to NATS is lost; reconnecting";
                let error = Error::new(ErrorKind::Unavailable, operation, why);
                let error = lock(&self.history).explain(error);
                return Err(self.name_limit(error));
            }
        }
    }

    /// Runs an operation in a task of the session, so that a caller that stops waiting leaves nothing half done. Repeats it
    /// if the connection is lost.
    pub(crate) async fn run<A, T, F>(
        &self,
        operation: &'static str,
        argument: A,
        work: impl Fn(Arc<Session>, A) -> F,
    ) -> Result<T>
    where
        A: Clone,
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        let deadline = self.options.env.deadline(self.options.operation_timeout);
        loop {
            let session = self.session(operation, deadline).await?;
            match timeout_at(
                deadline,
                session.runtime.spawn(work(session.clone(), argument.clone())),
            )
            .await
            {
                Ok(Ok(Ok(value))) => return Ok(value),
                Ok(_) if session.link.loss.is_set() => {}
                Ok(Ok(failed)) => return failed,
                Ok(Err(panic)) => {
                    return Err(Error::new(ErrorKind::Internal, operation, panic.to_string()));
                }
                Err(_) => {
                    let why = "NATS has not answered in time";
                    return Err(self.name_limit(Error::new(ErrorKind::TimedOut, operation, why)));
                }
            }
        }
    }

    pub(crate) async fn flush_pending(&self, deadline: Duration) -> Result<()> {
        // Also those of a session that is just being lost, whose settlements are not reported yet.
        let feeds = match &*self.status.borrow() {
            Status::Up(session) => session.feeds(),
            _ => Vec::new(),
        };
        let stopped = feeds.iter().filter(|it| it.is_stopped.load(Relaxed));
        let ends = stopped.map(|it| (it.queue.clone(), flush(&it.commands)));
        self.unconfirmed.flush(ends.collect(), deadline).await
    }

    fn name_limit(&self, error: Error) -> Error {
        lock(&self.history).name_limit(error, self.options.env.now())
    }

    pub(crate) fn health(&self) -> Health {
        let consumers = self.buffers().iter().filter_map(|it| it.health()).collect();
        let mut health = Health::new(ConnectionState::Reconnecting, consumers);
        match &*self.status.borrow() {
            Status::Closed => return Health::new(ConnectionState::Closed, Vec::new()),
            Status::Up(session) if !session.link.loss.is_set() => {
                health.state = ConnectionState::Connected;
            }
            Status::Up(_) | Status::Down => {}
        }
        let now = self.options.env.now();
        health.vanished =
            lock(&self.vanished).iter().filter(|it| now < *it.1).map(|it| it.0.clone()).collect();
        health.obstacle = self.reports.obstacle();
        health.missing = lock(&self.missing).list();
        lock(&self.history).add_to(health)
    }
}
