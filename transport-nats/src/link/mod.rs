//! One connection to one server, and requests to JetStream.
//!
//! The client library never reconnects here. It would send buffered messages and acknowledgements on the new connection,
//! after their verdict.

use std::{
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use async_nats::{
    ConnectError, ConnectErrorKind, Event, HeaderMap, Message, Request, RequestErrorKind,
    ServerAddr, ServerError, Subject, Subscriber,
};
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use chrono::{DateTime, Utc};
use futures_util::{FutureExt, StreamExt, stream::FuturesUnordered};
use postrider_core::{Env, Error, ErrorKind, Result};
use serde_json::Value;
use tokio::{
    sync::broadcast,
    task::unconstrained,
    time::{Instant, sleep, sleep_until},
};
use tokio_util::sync::CancellationToken;

use crate::{clock::Clock, lock::lock, names::Names, url::Url};

/// Earlier servers accept settings for delays and times to live, and ignore them.
const MIN_VERSION: (i64, i64) = (2, 15);

/// Windows and prefetches limit the channels of the library, which drops messages if one is full.
const UNLIMITED: usize = 1 << 28;

/// Longer than two elections of a leader.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// The values of `err_code`.
pub(crate) mod code {
    pub(crate) const NO_PEERS: u64 = 10_005;
    pub(crate) const NO_CONSUMER: u64 = 10_014;
    pub(crate) const NO_MESSAGE: u64 = 10_037;
    pub(crate) const NO_STREAM: u64 = 10_059;
    pub(crate) const STREAM_EXISTS: u64 = 10_058;
    pub(crate) const NOT_CLUSTERED: u64 = 10_074;
    pub(crate) const NO_JETSTREAM: [u64; 2] = [10_039, 10_076];
    pub(crate) const TOO_LARGE: [u64; 2] = [10_054, 10_097];
    pub(crate) const WRONG_SEQUENCE: [u64; 2] = [10_071, 10_164];
    /// No leader, no replica, too many requests, or an equal message in progress.
    pub(crate) const PASSING: [u64; 5] = [10_008, 10_118, 10_119, 10_167, 10_158];
}

/// The end of a connection.
#[derive(Debug, Default)]
pub(crate) struct Loss {
    cause: OnceLock<String>,
    signal: CancellationToken,
    pub(crate) lease_end: Mutex<Option<Instant>>,
}

impl Loss {
    pub(crate) fn set(&self, cause: impl Into<String>) {
        self.cause.get_or_init(|| cause.into());
        self.signal.cancel();
    }

    pub(crate) fn is_set(&self) -> bool {
        self.cause.get().is_some()
    }

    /// Whether other clients may have taken over. A process that was frozen can get here before any timer.
    pub(crate) fn is_due(&self) -> bool {
        if lock(&self.lease_end).is_some_and(|end| !end.into_std().elapsed().is_zero()) {
            self.set("the lease of the connection was not renewed in time");
        }
        self.is_set()
    }

    /// Returns the cause.
    pub(crate) async fn wait(&self) -> String {
        self.signal.cancelled().await;
        self.cause.get().cloned().unwrap_or_default()
    }
}

#[derive(Debug)]
pub(crate) struct Link {
    nats: async_nats::Client,
    /// The ID of the connection in its lease and records.
    pub(crate) id: String,
    pub(crate) env: Env,
    pub(crate) names: Names,
    pub(crate) clock: Clock,
    pub(crate) node: String,
    pub(crate) is_cluster: bool,
    pub(crate) loss: Arc<Loss>,
    /// The subjects that the user may not publish to, in lower case. The server answers no such request.
    pub(crate) denials: broadcast::Sender<String>,
}

/// The JSON that answers a request.
#[derive(Debug)]
pub(crate) struct Answer(Value);

impl Answer {
    pub(crate) fn parse(body: &[u8]) -> Option<Self> {
        serde_json::from_slice(body).ok().map(Self)
    }

    /// Zero without an error.
    pub(crate) fn code(&self) -> u64 {
        self.0["error"]["err_code"].as_u64().unwrap_or(0)
    }

    pub(crate) fn refusal(&self) -> Option<&str> {
        self.0["error"]["description"].as_str()
    }

    pub(crate) fn value(self) -> Result<Value> {
        let Some(why) = self.refusal() else { return Ok(self.0) };
        let kind = match self.code() {
            code::NO_STREAM | code::NO_CONSUMER => ErrorKind::NotFound,
            code if code::NO_JETSTREAM.contains(&code) => ErrorKind::Unsupported,
            _ => ErrorKind::Rejected,
        };
        Err(Error::new(kind, "JetStream", why.to_owned()))
    }

    /// Returns `None` for the error `missing`.
    pub(crate) fn unless(self, missing: u64) -> Result<Option<Value>> {
        if self.code() == missing { Ok(None) } else { self.value().map(Some) }
    }
}

/// A message in a stream.
#[derive(Debug)]
pub(crate) struct Stored {
    pub(crate) subject: String,
    pub(crate) sequence: u64,
    pub(crate) time: DateTime<Utc>,
    pub(crate) headers: Bytes,
    pub(crate) body: Bytes,
}

pub(crate) fn unavailable(why: impl Into<String>) -> Error {
    Error::new(ErrorKind::Unavailable, "JetStream", why.into())
}

fn denied(subject: &str) -> Error {
    Error::new(
        ErrorKind::Unauthorized,
        "JetStream",
        format!("the user may not publish to {subject}"),
    )
}

pub(crate) fn count(value: &Value) -> u64 {
    value.as_u64().unwrap_or(0)
}

/// Whether the server has refused or ended a connection because of a limit on connections or subscriptions.
pub(crate) fn is_about_limit(text: &str) -> bool {
    let text = text.to_lowercase();
    text.contains("maximum ") && text.contains(" exceeded")
}

fn not_connected(node: &str, error: &ConnectError) -> Error {
    let (kind, advice) = match error.kind() {
        ConnectErrorKind::Authentication | ConnectErrorKind::AuthorizationViolation => {
            (ErrorKind::Unauthorized, "Check the credentials")
        }
        kind if kind == ConnectErrorKind::Tls
            || error.to_string().to_lowercase().contains("certificate") =>
        {
            (ErrorKind::Unauthorized, "Check the certificates, and that the server has TLS")
        }
        _ if is_about_limit(&error.to_string()) => {
            (ErrorKind::Unavailable, "Raise that limit, or stop other clients")
        }
        _ if error.to_string().contains("corrupt message") => {
            (ErrorKind::Unavailable, "Does the server expect `tls=first`?")
        }
        _ => (ErrorKind::Unavailable, "Is NATS running?"),
    };
    Error::new(kind, "connect", format!("cannot connect to {node}: {error}. {advice}"))
}

fn handle_event(event: Event, loss: &Loss, denials: &broadcast::Sender<String>) {
    match event {
        Event::Disconnected | Event::Closed => loss.set("the connection to NATS has ended"),
        Event::ServerError(ServerError::Other(text))
            if text.to_lowercase().contains("violation for publish") =>
        {
            let _no_request =
                denials.send(text.split('"').nth(1).unwrap_or_default().to_lowercase());
        }
        Event::ServerError(error) => loss.set(error.to_string()),
        _ => {}
    }
}

impl Link {
    pub(crate) async fn connect(url: &Url, server: &ServerAddr, env: &Env) -> Result<Self> {
        let (loss, denials) = (Arc::new(Loss::default()), broadcast::Sender::new(64));
        let (listeners, has_tried) = ((loss.clone(), denials.clone()), AtomicBool::new(false));
        let pause = move |_| {
            if has_tried.swap(true, Ordering::Relaxed) { Duration::MAX } else { Duration::ZERO }
        };
        let options = (url.options().await?)
            .connection_timeout(url.heartbeat.max(Duration::from_secs(5)))
            .client_capacity(UNLIMITED)
            .subscription_capacity(UNLIMITED)
            .ignore_discovered_servers()
            .skip_subject_validation(true)
            .reconnect_delay_callback(pause)
            .event_callback(move |event| {
                handle_event(event, &listeners.0, &listeners.1);
                async {}
            });
        let node = format!("{}:{}", server.host(), server.port());
        let nats = options.connect(server).await.map_err(|error| not_connected(&node, &error))?;
        let (info, (major, minor)) = (nats.server_info(), MIN_VERSION);
        let refuse = |why: String| Err(Error::new(ErrorKind::Unsupported, "connect", why));
        if !nats.is_server_compatible(major, minor, 0) {
            return refuse(format!(
                "{node} is NATS {}; Postrider needs {major}.{minor} or later",
                info.version
            ));
        }
        if !info.jetstream {
            return refuse(format!(
                "{node} has no JetStream; start it with `nats-server --jetstream`"
            ));
        }
        Ok(Self {
            nats,
            id: env.new_id().simple().to_string(),
            env: env.clone(),
            names: Names::new(&url.namespace),
            clock: Clock::new(env.clone()),
            node,
            is_cluster: info.cluster.is_some(),
            loss,
            denials,
        })
    }

    pub(crate) fn max_payload(&self) -> usize {
        self.nats.max_payload()
    }

    pub(crate) fn new_inbox(&self) -> String {
        self.nats.new_inbox()
    }

    pub(crate) async fn subscribe(&self, subject: String) -> Result<Subscriber> {
        self.nats.subscribe(subject).await.map_err(|error| unavailable(error.to_string()))
    }

    /// Fails if the user may not publish to inboxes. Replies would get no verdict, and consumers could not stop.
    pub(crate) async fn check_inboxes(&self) -> Result<()> {
        let inbox = format!("{}.0", self.new_inbox());
        let (mut echo, mut denials) =
            (self.subscribe(inbox.clone()).await?, self.denials.subscribe());
        self.send(inbox.into(), Bytes::new());
        tokio::select! {
            _ = echo.next() => Ok(()),
            Ok(_) = denials.recv() => Err(denied("_INBOX.>")),
            () = sleep(REQUEST_TIMEOUT) => Err(unavailable("the server does not answer")),
        }
    }

    /// Sends a message without waiting. It is lost with the connection.
    pub(crate) fn send(&self, subject: Subject, body: Bytes) {
        let _lost = unconstrained(self.nats.publish(subject, body)).now_or_never();
    }

    /// As [`send`](Self::send), with a subject for the answer.
    pub(crate) fn send_request(
        &self,
        subject: Subject,
        reply: Subject,
        headers: HeaderMap,
        body: Bytes,
    ) {
        let sending = self.nats.publish_with_reply_and_headers(subject, reply, headers, body);
        let _lost = unconstrained(sending).now_or_never();
    }

    /// Sends a request once.
    pub(crate) async fn request(
        &self,
        subject: Subject,
        body: Bytes,
        limit: Duration,
    ) -> Result<Message, RequestErrorKind> {
        let request = Request::new().payload(body).timeout(Some(limit));
        self.nats.send_request(subject, request).await.map_err(|error| error.kind())
    }

    /// Sends a request again after each `patience`, because a leader that has failed never answers. Takes the first answer.
    pub(crate) async fn ask(
        &self,
        subject: &str,
        headers: HeaderMap,
        body: Bytes,
        patience: Duration,
    ) -> Result<Answer> {
        let attempt = || {
            let request =
                Request::new().payload(body.clone()).headers(headers.clone()).timeout(None);
            self.nats.send_request(subject.to_owned(), request)
        };
        let (mut attempts, mut denials) =
            (FuturesUnordered::from_iter([attempt()]), self.denials.subscribe());
        let (deadline, mut next) =
            (self.env.deadline(REQUEST_TIMEOUT), self.env.deadline(patience));
        while next < deadline {
            if self.loss.is_due() {
                return Err(unavailable("the connection is lost"));
            }
            tokio::select! {
                biased;
                Some(reply) = attempts.next() => match reply.ok().and_then(|it| Answer::parse(&it.payload)) {
                    Some(answer) if !code::PASSING.contains(&answer.code()) => return Ok(answer),
                    _ => next = next.min(self.env.deadline(Duration::from_millis(200))),
                },
                Ok(denial) = denials.recv() => if denial.eq_ignore_ascii_case(subject) {
                    return Err(denied(subject));
                },
                () = sleep_until(next) => {
                    attempts.push(attempt());
                    next = self.env.deadline(patience);
                }
            }
        }
        Err(unavailable(format!("no answer to {subject}. Does a majority of the servers run?")))
    }

    /// Calls `$JS.API.{path}`.
    pub(crate) async fn api(&self, path: String, body: Value) -> Result<Answer> {
        // A second request could take effect after the stream has been deleted or created again.
        let is_lookup = path.contains(".INFO.")
            || path == "STREAM.NAMES"
            || path.starts_with("STREAM.MSG.GET.");
        let patience = Duration::from_secs(if is_lookup { 1 } else { 6 });
        let body = if body.is_null() { Bytes::new() } else { body.to_string().into() };
        self.ask(&format!("$JS.API.{path}"), HeaderMap::new(), body, patience).await
    }

    /// Reads one message from the leader of a stream, which has all confirmed ones.
    pub(crate) async fn get(&self, stream: &str, query: Value) -> Result<Option<Stored>> {
        let found =
            self.api(format!("STREAM.MSG.GET.{stream}"), query).await?.unless(code::NO_MESSAGE);
        Ok(found.map_err(|error| error.with_context("stream", stream))?.map(|found| {
            let text = |field: &str| found["message"][field].as_str().unwrap_or_default();
            let [headers, body] = ["hdrs", "data"]
                .map(|it| BASE64_STANDARD.decode(text(it)).unwrap_or_default().into());
            let (sequence, time) =
                (count(&found["message"]["seq"]), text("time").parse().unwrap_or_default());
            Stored { subject: text("subject").to_owned(), sequence, time, headers, body }
        }))
    }

    /// Reads the first message from the sequence number `from` on.
    pub(crate) async fn next(&self, stream: &str, from: u64) -> Result<Option<Stored>> {
        self.get(stream, serde_json::json!({ "seq": from, "next_by_subj": ">" })).await
    }

    pub(crate) async fn last(&self, stream: &str, subject: &str) -> Result<Option<Stored>> {
        self.get(stream, serde_json::json!({ "last_by_subj": subject })).await
    }

    /// Replaces the message of a subject that has the sequence number `expected`, and returns the new number. `None`
    /// means that another write came first, which may have been an earlier attempt of this one.
    pub(crate) async fn replace(
        &self,
        subject: &str,
        expected: u64,
        mut headers: HeaderMap,
        body: Bytes,
    ) -> Result<Option<u64>> {
        headers.insert("Nats-Expected-Last-Subject-Sequence", expected.to_string());
        let answer = self.ask(subject, headers, body, Duration::from_secs(1)).await?;
        if code::WRONG_SEQUENCE.contains(&answer.code()) {
            sleep(Duration::from_millis(self.env.random() % 20)).await;
            return Ok(None);
        }
        Ok(Some(count(&answer.value()?["seq"])))
    }
}
