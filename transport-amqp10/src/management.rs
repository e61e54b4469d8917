//! RabbitMQ's management over AMQP 1.0: HTTP-like requests and responses over a pair of links. See "Managing RabbitMQ over
//! AMQP 1.0" in RabbitMQ's documentation.
//!
//! The links have their own session, because the broker ends it after an invalid or forbidden request. The next request
//! begins a new one.

use std::{
    collections::{HashMap, VecDeque},
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use fe2o3_amqp::{Receiver, Sender, link::CreditMode, session::SessionHandle};
use fe2o3_amqp_types::{
    definitions::{Fields, ReceiverSettleMode, SenderSettleMode},
    messaging::{Data, Source, Target},
    primitives::{Symbol, Value},
};
use postrider_amqp::{Call, Connection, connection_lost, no_answer, wait_until};
use postrider_core::{Env, Error, ErrorKind, Escaped, HeaderValue, Headers, Result};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::{timeout, timeout_at},
};

use crate::{
    codec::{Cursor, HeaderDecoder, Problem, Section, Writer},
    connection::Amqp10Connection,
    error::{receive_error, receiver_error, send_error, sender_error},
    wire::{DeliveryNumber, Inbox, MANAGEMENT_LINK, MANAGEMENT_RECEIVER},
};

const ADDRESS: &str = "/management";

/// The credit that the broker grants for requests.
const MAX_PENDING: usize = 8;

const MAX_QUEUED: usize = 64;

/// Under a resource alarm, requests fail after this time, because the broker does not read them.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(1);

/// Link credit for responses.
const CREDIT: u32 = 100;

/// Property fields with the response status and the request ID.
const SUBJECT: usize = 3;
const CORRELATION_ID: usize = 5;

#[derive(Debug)]
pub(crate) struct Response {
    pub(crate) status: u16,
    /// `None` if there is no body. Arguments that cannot be represented are left out.
    pub(crate) body: Option<HeaderValue>,
}

impl Response {
    /// The response may contain names and arguments from other clients.
    fn decode(payload: &Bytes) -> Result<(u64, Self), Problem> {
        let mut response = Self { status: 0, body: None };
        let mut id = None;
        let mut cursor = Cursor::new(payload);
        while !cursor.rest().is_empty() {
            match Section::read(&mut cursor)? {
                (Section::Properties, properties, _) => {
                    for (index, field) in properties.fields()?.enumerate().take(6) {
                        let field = field?;
                        match index {
                            SUBJECT => {
                                let status = field.as_text().transpose()?;
                                response.status =
                                    status.and_then(|it| it.parse().ok()).unwrap_or(0);
                            }
                            CORRELATION_ID => id = field.as_unsigned(),
                            _ => {}
                        }
                    }
                }
                (Section::Value, value, _) => {
                    response.body = HeaderDecoder::new(payload, usize::MAX).header("", value);
                }
                _ => {}
            }
        }
        Ok((id.ok_or(Problem::Truncated)?, response))
    }
}

#[derive(Debug)]
struct Request {
    method: &'static str,
    path: String,
    body: Option<Headers>,
    call: Call,
    response: oneshot::Sender<Result<Response>>,
    /// Whether the request is sent again because its session ended.
    is_retry: bool,
}

impl Request {
    fn encode(&self, id: u64) -> Vec<u8> {
        let mut writer = Writer::with_capacity(512);
        writer.section(Section::Properties);
        writer.list(|writer| {
            writer.ulong(id);
            writer.null();
            writer.string(&self.path);
            writer.string(self.method);
            writer.string("$me");
            5
        });
        writer.section(Section::Value);
        writer.optional(self.body.as_ref(), Writer::headers);
        writer.into_bytes()
    }

    /// Whether the request can be sent twice. A purge cannot.
    fn is_idempotent(&self) -> bool {
        !(self.method == "DELETE" && self.path.ends_with("/messages"))
    }
}

#[derive(Debug)]
pub(crate) struct Management {
    requests: mpsc::Sender<Request>,
    blocked: watch::Receiver<Option<Arc<str>>>,
}

impl Management {
    /// The task ends with the connection.
    pub(crate) fn start(connection: &Arc<Amqp10Connection>) -> Self {
        let (sender, requests) = mpsc::channel(MAX_QUEUED);
        tokio::spawn(run(Arc::downgrade(connection), requests));
        Self { requests: sender, blocked: connection.status().blocked() }
    }

    /// The response may report a refusal.
    pub(crate) async fn call(
        &self,
        call: Call,
        method: &'static str,
        path: String,
        body: Option<Headers>,
    ) -> Result<Response> {
        let operation = call.operation;
        let (sender, response) = oneshot::channel();
        let request = Request { method, path, body, call, response: sender, is_retry: false };
        let response = async {
            self.requests.send(request).await.map_err(|_| connection_lost(operation))?;
            response.await.unwrap_or_else(|_| Err(connection_lost(operation)))
        };
        tokio::select! {
            biased;
            response = response => response,
            () = stays_blocked(self.blocked.clone()) => {
                let why = "the broker does not manage queues during a resource alarm";
                Err(Error::new(ErrorKind::Unavailable, operation, why))
            }
        }
    }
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

async fn run(connection: Weak<Amqp10Connection>, mut requests: mpsc::Receiver<Request>) {
    let mut retries = VecDeque::new();
    loop {
        let next = match retries.pop_front() {
            Some(request) => Some(request),
            None => requests.recv().await,
        };
        let Some((request, connection)) = next.zip(connection.upgrade()) else { return };
        match Links::attach(&connection, request.call).await {
            Ok(mut links) => {
                let mut sent = links.send(request).await;
                while sent.is_ok()
                    && let Some(request) = retries.pop_front()
                {
                    sent = links.send(request).await;
                }
                let error = match sent {
                    Ok(()) => links.serve(&connection, &mut requests).await,
                    Err(error) => error,
                };
                let mut failed = VecDeque::from(links.fail(&error, connection.is_lost()));
                failed.append(&mut retries);
                retries = failed;
            }
            Err(error) => drop(request.response.send(Err(error))),
        }
        if connection.is_lost() {
            return;
        }
    }
}

struct Links {
    sender: Sender,
    receiver: Receiver,
    inbox: Inbox,
    /// Dropping it ends the session.
    _session: SessionHandle<()>,
    env: Env,
    next_id: u64,
    pending: HashMap<u64, Request>,
    /// The number of responses until the credit is renewed.
    until_credit: u32,
}

impl Links {
    async fn attach(connection: &Amqp10Connection, call: Call) -> Result<Self> {
        let operation = call.operation;
        let mut session = connection.begin(call).await?;
        let inbox = connection.inbox(MANAGEMENT_RECEIVER);
        let properties: Fields =
            [(Symbol::from("paired"), Value::Bool(true))].into_iter().collect();
        let source = || Source::builder().address(ADDRESS).build();
        let target = || Target::builder().address(ADDRESS).build();
        let attached = async {
            let sender = Sender::builder()
                .name(MANAGEMENT_LINK)
                .source(source())
                .target(target())
                .sender_settle_mode(SenderSettleMode::Settled)
                .receiver_settle_mode(ReceiverSettleMode::First)
                .properties(properties.clone())
                .attach(&mut session)
                .await
                .map_err(|error| sender_error(operation, &error))?;
            let mut receiver = Receiver::builder()
                .name(MANAGEMENT_RECEIVER)
                .source(source())
                .target(target())
                .sender_settle_mode(SenderSettleMode::Settled)
                .receiver_settle_mode(ReceiverSettleMode::First)
                .credit_mode(CreditMode::Manual)
                .properties(properties.clone())
                .attach(&mut session)
                .await
                .map_err(|error| receiver_error(operation, &error))?;
            // Without credit, the broker ends the session at the first request.
            receiver.set_credit(CREDIT).await.map_err(|_| connection_lost(operation))?;
            Ok((sender, receiver))
        };
        let (sender, receiver) = connection.wait_for(call, attached).await??;
        Ok(Self {
            sender,
            receiver,
            inbox,
            _session: session,
            env: connection.env().clone(),
            next_id: 0,
            pending: HashMap::new(),
            until_credit: CREDIT / 2,
        })
    }

    /// Sends requests and receives responses until the session ends. Returns the reason.
    async fn serve(
        &mut self,
        connection: &Amqp10Connection,
        requests: &mut mpsc::Receiver<Request>,
    ) -> Error {
        loop {
            let deadline = self.pending.values().map(|request| request.call.deadline).min();
            tokio::select! {
                biased;
                () = connection.status().lost() => return connection_lost("manage"),
                received = self.receiver.recv::<Data>() => match received {
                    Ok(delivery) => {
                        self.respond(*delivery.delivery_id());
                        self.until_credit -= 1;
                        if self.until_credit == 0 {
                            self.until_credit = CREDIT / 2;
                            if self.receiver.set_credit(CREDIT).await.is_err() {
                                return connection_lost("manage");
                            }
                        }
                    }
                    Err(error) => return receive_error("manage", &error),
                },
                request = requests.recv(), if self.pending.len() < MAX_PENDING => match request {
                    Some(request) => {
                        if let Err(error) = self.send(request).await {
                            return error;
                        }
                    }
                    None => return connection_lost("manage"),
                },
                () = wait_until(deadline) => self.expire(),
            }
        }
    }

    /// Sends a request. An error ends the session.
    async fn send(&mut self, request: Request) -> Result<()> {
        if request.response.is_closed() {
            return Ok(());
        }
        let id = self.next_id;
        self.next_id += 1;
        let message = Data::from(request.encode(id));
        let deadline = request.call.deadline;
        self.pending.insert(id, request);
        match timeout_at(deadline, self.sender.send(message)).await {
            Ok(sent) => sent.map(drop).map_err(|error| send_error("manage", &error)),
            // The broker grants no credit during a resource alarm.
            Err(_) => {
                self.expire();
                Ok(())
            }
        }
    }

    fn respond(&mut self, delivery: DeliveryNumber) {
        let Some(payload) = self.inbox.take(delivery) else { return };
        match Response::decode(&payload) {
            Ok((id, response)) => {
                if let Some(request) = self.pending.remove(&id) {
                    let _cancelled = request.response.send(Ok(response));
                }
            }
            Err(problem) => tracing::warn!(
                problem = %Escaped(&problem),
                "cannot decode a management response"
            ),
        }
    }

    fn expire(&mut self) {
        let now = self.env.now();
        for (_, request) in self.pending.extract_if(|_, request| request.call.deadline <= now) {
            let _cancelled = request.response.send(Err(no_answer(request.call.operation)));
        }
    }

    /// Returns the requests to send again, in order.
    fn fail(&mut self, cause: &Error, is_lost: bool) -> Vec<Request> {
        let mut pending: Vec<_> = self.pending.drain().collect();
        pending.sort_unstable_by_key(|(id, _)| *id);
        let mut retries = Vec::new();
        for (_, mut request) in pending {
            let is_unauthorized = cause.kind() == ErrorKind::Unauthorized;
            if !is_lost && !is_unauthorized && !request.is_retry && request.is_idempotent() {
                tracing::warn!(
                    cause = %Escaped(&cause), path = request.path,
                    "management session ended; retrying the request"
                );
                request.is_retry = true;
                retries.push(request);
                continue;
            }
            let kind =
                if is_unauthorized { ErrorKind::Unauthorized } else { ErrorKind::Unavailable };
            let error = Error::new(kind, request.call.operation, cause.message().to_owned());
            let error = cause
                .context()
                .fold(error, |error, (name, value)| error.with_context(name, value.to_owned()));
            let _cancelled = request.response.send(Err(error));
        }
        retries
    }
}
