//! The thread that opens sessions, one after the other.
//!
//! Each session has a runtime of its own. Handlers that block the runtime of the program therefore lose neither their
//! messages nor the lease, and no task or socket outlives its session.

use std::{sync::Arc, thread, time::Duration};

use futures_util::future::join_all;
use postrider_core::{Error, ErrorKind, Escaped, Result, TransportEvent};
use tokio::{
    runtime::Builder,
    sync::oneshot,
    time::{Instant, sleep, timeout},
};

use crate::{
    buffer::{Command, flush},
    client::{Client, Status},
    link::{Link, REQUEST_TIMEOUT, unavailable},
    options::Options,
    recovery::{remember, restore, succeed},
    removal::clear_owner,
    revival::Revival,
    session::Session,
    upkeep,
    url::Url,
};

const FIRST_PAUSE: Duration = Duration::from_millis(50);

/// A session that ends earlier counts as a failed attempt.
const STABLE_AFTER: Duration = Duration::from_secs(1);

/// How long publishers wait for restored queues and consumers.
const GRACE_PERIOD: Duration = Duration::from_secs(3);

/// A server outside the majority accepts connections, and then answers no request.
const TIME_FOR_ONE_OF_SEVERAL: Duration = Duration::from_secs(4);

const CLOSE_TIMEOUT: Duration = Duration::from_millis(2_500);

const REFUSAL_TIMEOUT: Duration = Duration::from_secs(60);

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
        client,
        url,
        last: None,
        epoch: 0,
        failures: 0,
        has_reached_server: false,
        error_of_server: None,
        refused_since: None,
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
    /// The caller that waits for the first session, and its deadline.
    first: Option<(oneshot::Sender<Result<usize>>, Instant)>,
    last: Option<Arc<Session>>,
    next_server: usize,
    epoch: u64,
    failures: usize,
    /// In this attempt.
    has_reached_server: bool,
    /// Before the first session, the last error of a server that accepts connections. It says more than that of a dead one.
    error_of_server: Option<Error>,
    refused_since: Option<Instant>,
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
                    thread::sleep(STABLE_AFTER);
                }
            }
        }
    }

    async fn run_session(&mut self) {
        let client = self.client.clone();
        let session = match client.shutdown.run_until_cancelled(Box::pin(self.open())).await {
            Some(Ok(session)) => session,
            Some(Err(error)) => return self.failed(error),
            None => return,
        };
        let (link, opened) = (&session.link, session.link.env.now());
        tokio::select! {
            biased;
            cause = link.loss.wait() => {
                tracing::warn!(cause = %Escaped(&cause), url = client.url, "connection lost; reconnecting");
                session.feeds().iter().for_each(|it| it.doubt_settlements());
                client.status.send_replace(Status::Down { error: None, is_refused: false });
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
        self.failures = if link.env.now() < opened + STABLE_AFTER { self.failures + 1 } else { 0 };
        self.last = Some(session);
    }

    async fn open(&mut self) -> Result<Arc<Session>> {
        let (client, servers) = (&self.client, self.url.servers.len());
        let (env, rounds) = (&client.options.env, (self.failures / servers).min(16) as u32);
        if rounds > 0 && self.failures.is_multiple_of(servers) {
            let pause = (FIRST_PAUSE * (1 << rounds))
                .min(client.options.max_reconnect_pause)
                .max(FIRST_PAUSE);
            sleep(pause.mul_f64(0.5 + env.random_unit() / 2.0)).await;
        }
        self.next_server = (self.next_server + 1) % servers;
        let link =
            Arc::new(Link::connect(&self.url, &self.url.servers[self.next_server], env).await?);
        self.has_reached_server = true;
        let opening = async {
            let session = loop {
                tokio::select! {
                    session = Session::open(link.clone(), &self.url, client.reports.clone()) => break session?,
                    () = self.revival.delete_lost_streams(&link, self.url.heartbeat) => {}
                }
            };
            if let Some(lost) = &self.last {
                succeed(client, &session, lost).await?;
            }
            upkeep::start(&session).await.map(|()| session)
        };
        tokio::select! {
            session = opening => session,
            cause = link.loss.wait() => {
                let is_refusal = cause.to_lowercase().contains("violation");
                Err(Error::new(if is_refusal { ErrorKind::Unauthorized } else { ErrorKind::Unavailable }, "connect", cause))
            }
            () = sleep(TIME_FOR_ONE_OF_SEVERAL * (rounds + 1)), if servers > 1 => {
                Err(unavailable(format!("{} does not answer. Does a majority of the servers run?", link.node)))
            }
        }
    }

    fn failed(&mut self, error: Error) {
        let (client, now) = (&self.client, self.client.options.env.now());
        // A shared stream that has just been deleted is created by the next attempt.
        let is_outage = matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::NotFound);
        self.failures += 1;
        if let Some((_, deadline)) = &self.first {
            let has_reached_server = std::mem::take(&mut self.has_reached_server);
            let earlier = self.error_of_server.take().filter(|_| is_outage && !has_reached_server);
            let is_of_server = has_reached_server || earlier.is_some();
            // A cluster that accepts connections may be electing its leaders.
            let has_hope =
                self.failures < self.url.servers.len() || (is_of_server && now < *deadline);
            let error = earlier.unwrap_or(error);
            if let Some((caller, _)) = self.first.take_if(|_| !(is_outage && has_hope)) {
                client.shutdown.cancel();
                let _cancelled = caller.send(Err(error));
            } else if is_of_server {
                self.error_of_server = Some(error);
            }
            return;
        }
        tracing::warn!(error = %Escaped(&error), url = client.url, "cannot reconnect; retrying");
        self.refused_since = (!is_outage).then(|| self.refused_since.unwrap_or(now));
        let is_refused = self.refused_since.is_some_and(|since| now >= since + REFUSAL_TIMEOUT);
        let before =
            client.status.send_replace(Status::Down { error: Some(error.to_string()), is_refused });
        if is_refused && !matches!(before, Status::Down { is_refused: true, .. }) {
            client.reports.events.send(TransportEvent::Refused { cause: error.to_string() });
        }
    }

    /// Never returns.
    async fn serve(&mut self, session: &Arc<Session>) {
        let (client, node) = (&self.client, &session.link.node);
        (self.epoch, self.refused_since) = (self.epoch + 1, None);
        let mut restoring = Box::pin(restore(client, session));
        let outcome = timeout(GRACE_PERIOD, &mut restoring).await;
        client.status.send_replace(Status::Up(session.clone()));
        if let Some((caller, _)) = self.first.take() {
            let _cancelled = caller.send(Ok(session.link.max_payload()));
        }
        let mut is_complete = match outcome {
            Ok(is_complete) => is_complete,
            Err(_) => restoring.await,
        };
        if let Some(last) = self.last.take() {
            if last.link.node != *node {
                client.reports.events.send(TransportEvent::NodeChanged { node: node.clone() });
            }
            tracing::info!(url = client.url, node, "connection restored");
            client.reports.events.send(TransportEvent::Restored { epoch: self.epoch });
        }
        while !is_complete {
            sleep(STABLE_AFTER).await;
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
