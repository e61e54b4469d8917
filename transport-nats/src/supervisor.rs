//! The thread that opens sessions, one after the other.
//!
//! Each session has a runtime of its own. Handlers that block the runtime of the program therefore lose neither their
//! messages nor the lease, and no task or socket outlives its session.

use std::{sync::Arc, thread, time::Duration};

use async_nats::ServerAddr;
use futures_util::future::join_all;
use postrider_core::{
    Error, ErrorKind, Escaped, Result, TransportEvent,
    connection::{Pacing, is_refusal, jittered},
    sync::lock,
};
use tokio::{
    runtime::Builder,
    sync::oneshot,
    time::{Instant, sleep, timeout},
};

use crate::{
    buffer::{Command, flush},
    client::{Client, Status},
    handover,
    link::{Link, NO_QUORUM, REQUEST_TIMEOUT, is_about_limit, unavailable},
    options::Options,
    recovery::{inherit, remember, restore, succeed},
    removal::clear_owner,
    revival::{Revival, delete_unwritable_streams},
    session::Session,
    upkeep,
    url::Url,
};

/// Between attempts to restore resources, or to start a runtime.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// How long publishers wait for restored queues and consumers.
const GRACE_PERIOD: Duration = Duration::from_secs(3);

/// A server outside the majority accepts connections, and then answers no request.
const TIME_FOR_ONE_OF_SEVERAL: Duration = Duration::from_secs(4);

/// Of a session's start, with some to spare.
const ROUND_TRIPS: u32 = 100;

const CLOSE_TIMEOUT: Duration = Duration::from_millis(2_500);

/// Closes the connection when it is dropped.
#[derive(Debug)]
pub(crate) struct Handle(pub(crate) Arc<Client>);

impl Drop for Handle {
    fn drop(&mut self) {
        self.0.shutdown.cancel();
    }
}

/// Returns after the first session is open, with the server's `max_payload`.
pub(crate) async fn start(url: Url, options: Options) -> Result<(Handle, usize)> {
    let (sender, opened) = oneshot::channel();
    let handle = Handle(Arc::new(Client::new(url.redacted.clone(), options)));
    let (client, env) = (handle.0.clone(), &handle.0.options.env);
    let supervisor = Supervisor {
        next_server: env.random() as usize % url.servers.len(),
        first: Some((sender, env.deadline(REQUEST_TIMEOUT))),
        pacing: Pacing::new(client.options.max_reconnect_pause),
        pause: None,
        client,
        servers: url.servers.clone(),
        url,
        last: None,
        epoch: 0,
        failures: 0,
        has_reached_server: false,
        may_be_electing: false,
        error_of_server: None,
        revival: Revival::default(),
    };
    let failed =
        || Error::new(ErrorKind::Internal, "connect", "the thread of the connection has failed");
    let logs = tracing::dispatcher::get_default(Clone::clone);
    let run = move || match logs.is::<tracing::subscriber::NoSubscriber>() {
        true => supervisor.run(),
        false => tracing::dispatcher::with_default(&logs, || supervisor.run()),
    };
    thread::Builder::new()
        .name("postrider-nats".to_owned())
        .spawn(run)
        .map_err(|error| failed().with_source(error))?;
    let max_payload = opened
        .await
        .map_err(|_| failed())?
        .map_err(|error| error.with_context("url", &*handle.0.url))?;
    Ok((handle, max_payload))
}

struct Supervisor {
    client: Arc<Client>,
    url: Url,
    /// Includes the announced ones.
    servers: Vec<ServerAddr>,
    /// The caller that waits for the first session, and its deadline.
    first: Option<(oneshot::Sender<Result<usize>>, Instant)>,
    last: Option<Arc<Session>>,
    next_server: usize,
    epoch: u64,
    pacing: Pacing,
    /// Before the next attempt.
    pause: Option<Duration>,
    /// The failed attempts since the last session, one for each server.
    failures: usize,
    /// In this attempt.
    has_reached_server: bool,
    /// Whether a server has accepted a connection before the first session, and then failed without a limit as the reason.
    may_be_electing: bool,
    /// The error that says more than that of a dead server. Before the first session, it is the last one of a server that
    /// answers. Later, it is a refusal in this round of the servers.
    error_of_server: Option<Error>,
    revival: Revival,
}

impl Drop for Supervisor {
    fn drop(&mut self) {
        self.client.shutdown.cancel();
        self.client.buffers().iter().for_each(|it| it.stop(None));
        self.client.status.send_replace(Status::Closed);
    }
}

impl Supervisor {
    fn run(mut self) {
        while !self.client.shutdown.is_cancelled() {
            match Builder::new_current_thread().enable_all().build() {
                Ok(runtime) => {
                    runtime.block_on(self.run_session());
                    // It would wait for a slow lookup of a host otherwise.
                    runtime.shutdown_background();
                }
                Err(error) => {
                    self.failed(unavailable(format!("cannot start a runtime: {error}")));
                    thread::sleep(RETRY_PAUSE);
                }
            }
        }
    }

    async fn run_session(&mut self) {
        let client = self.client.clone();
        let session = match client.shutdown.run_until_cancelled(Box::pin(self.open())).await {
            Some(Ok(session)) => session,
            // A shared stream has just been deleted. That is no refusal, because the next attempt creates it.
            Some(Err(error))
                if error.kind() == ErrorKind::NotFound
                    && (self.first.is_none() || !self.url.is_provisioned) =>
            {
                return self.failed(unavailable(error.to_string()));
            }
            Some(Err(error)) => return self.failed(error),
            None => return,
        };
        let (link, opened) = (&session.link, session.link.env.now());
        tokio::select! {
            biased;
            cause = link.loss.wait() => {
                tracing::warn!(cause = %Escaped(&cause), url = client.url, "connection lost; reconnecting");
                session.feeds().iter().for_each(|it| it.doubt_settlements());
                if is_about_limit(&cause) {
                    lock(&client.history).reached_limit(cause.clone(), link.env.now());
                }
                client.status.send_replace(Status::Down);
                client.reports.events.send(TransportEvent::Lost { cause });
                remember(&client, &session);
            }
            () = client.shutdown.cancelled() => {
                let _late = timeout(CLOSE_TIMEOUT, close(&session)).await;
                link.loss.set("the transport is closed");
            }
            () = self.serve(&session) => {}
        }
        session.router.clear();
        self.servers = self.url.with_announced(&link.main().info());
        self.pause = self.pacing.after_loss(link.env.now() - opened);
        self.last = Some(session);
    }

    async fn open(&mut self) -> Result<Arc<Session>> {
        let (client, servers) = (&self.client, self.servers.len());
        let (env, rounds) = (&client.options.env, (self.failures / servers).min(16) as u32);
        if let Some(pause) = self.pause.take() {
            sleep(jittered(env, pause)).await;
        }
        self.next_server = (self.next_server + 1) % servers;
        let link = Link::connect(&self.url, &self.servers[self.next_server], env).await?;
        self.has_reached_server = true;
        let opening = async {
            let session = loop {
                tokio::select! {
                    session = Session::open(link.clone(), client.reports.clone()) => break session?,
                    () = self.revival.delete_lost_streams(&link, self.url.heartbeat) => {}
                }
            };
            if session.lease.refusal().is_some() && delete_unwritable_streams(&link).await? {
                return Err(unavailable(
                    "the servers have no memory storage; moving two streams to files",
                ));
            }
            if let Some(lost) = &self.last {
                succeed(client, &session, lost).await?;
            }
            upkeep::start(&session).await.map(|()| session)
        };
        tokio::select! {
            biased;
            cause = link.loss.wait() => {
                let is_denied = cause.to_lowercase().contains("violation");
                Err(Error::new(if is_denied { ErrorKind::Unauthorized } else { ErrorKind::Unavailable }, "connect", cause))
            }
            session = opening => session,
            () = sleep(TIME_FOR_ONE_OF_SEVERAL * (rounds + 1) + link.round_trip * ROUND_TRIPS), if servers > 1 => {
                Err(unavailable(format!("{} does not answer. {NO_QUORUM}", link.main().node)))
            }
        }
    }

    fn failed(&mut self, error: Error) {
        let (client, now) = (&self.client, self.client.options.env.now());
        self.failures += 1;
        let ends_round = self.failures.is_multiple_of(self.servers.len());
        self.pause = ends_round.then(|| self.pacing.after_failure());
        if let Some((_, deadline)) = &self.first {
            let is_outage = error.kind() == ErrorKind::Unavailable;
            let has_reached_server = std::mem::take(&mut self.has_reached_server);
            let is_limit = is_about_limit(error.message());
            self.may_be_electing |= has_reached_server && !is_limit;
            let is_answer = !is_outage || has_reached_server || is_limit;
            let earlier = self.error_of_server.take().filter(|_| !is_answer);
            let is_of_server = is_answer || earlier.is_some();
            // A cluster that accepts connections may be electing its leaders.
            let has_hope =
                self.failures < self.servers.len() || (self.may_be_electing && now < *deadline);
            let error = earlier.unwrap_or(error);
            if let Some((caller, _)) = self.first.take_if(|_| !(is_outage && has_hope)) {
                client.shutdown.cancel();
                let _cancelled = caller.send(Err(error));
            } else if is_of_server {
                self.error_of_server = Some(error);
            }
            return;
        }
        // A dead server must not hide that the others refuse the client.
        let error = self.error_of_server.take().unwrap_or(error);
        if !ends_round {
            tracing::debug!(error = %Escaped(&error), "cannot reconnect; trying the next server");
            self.error_of_server = Some(error).filter(is_refusal);
        } else if let Some(event) = lock(&client.history).failed(&error, now) {
            client.reports.events.send(event);
        }
    }

    /// Never returns.
    async fn serve(&mut self, session: &Arc<Session>) {
        let (client, node) = (&self.client, &session.link.main().node.clone());
        session.spawn(|it| handover::watch(client.clone(), it));
        (self.epoch, self.failures, self.error_of_server) = (self.epoch + 1, 0, None);
        let changed = lock(&client.history).connected(Some(node));
        let lost = self.last.clone();
        let mut restoring = Box::pin(async {
            if let Some(lost) = lost {
                inherit(session, &lost).await;
            }
            restore(client, session).await
        });
        let outcome = timeout(GRACE_PERIOD, &mut restoring).await;
        client.status.send_replace(Status::Up(session.clone()));
        if let Some((caller, _)) = self.first.take() {
            let _cancelled = caller.send(Ok(session.link.max_payload()));
        }
        let mut is_complete = match outcome {
            Ok(is_complete) => is_complete,
            Err(_) => restoring.await,
        };
        if self.last.take().is_some() {
            if let Some(event) = changed {
                client.reports.events.send(event);
            }
            tracing::info!(url = client.url, node, "connection restored");
            client.reports.events.send(TransportEvent::Restored { epoch: self.epoch });
        }
        while !is_complete {
            sleep(RETRY_PAUSE).await;
            is_complete = restore(client, session).await;
        }
        std::future::pending::<()>().await;
    }
}

/// Returns all messages to their queues, and deletes the records of the session.
async fn close(session: &Session) -> Result<()> {
    let feeds = session.feeds();
    feeds.iter().for_each(|it| it.send(Command::Abort));
    join_all(feeds.iter().map(|it| flush(&it.commands))).await;
    clear_owner(session, &session.link.id).await
}
