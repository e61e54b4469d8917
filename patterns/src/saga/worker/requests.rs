//! Requests of clients in any language to start a saga from a list of steps.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use postrider_core::{
    Address, Binding, DeliveryInfo, Envelope, ErrorKind, Escaped, Exchange, Message,
    PublisherOptions, Result, Topology, Transport,
};
use serde::Deserialize;
use serde_json::json;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::instance::Instance;
use crate::{
    background::Backoff,
    codec::{Codec, CodecError, FiniteJson, Limits},
    consumer::{
        DeadLetterWriter, Disposition, HandlerRunner, Process, Received, Retries, RetryMode,
        RetryPolicy, Runner, Running, Settings,
    },
    error::{ErrorClass, HandlerError, codes},
    io::{declare, keep_bound},
    message::{Naming, Route, RouteKind, dead_letter_topology, dead_lettering_queue},
    middleware::Defaults,
    saga::{
        client::Start,
        format::ReplyAddress,
        steps::{SagaStep, StepSaga},
    },
    store::Changes,
};

const ROUTING_KEYS: &str = "saga.*";

const FIRST_DELAY: Duration = Duration::from_millis(100);
const MAX_DELAY: Duration = Duration::from_secs(30);

#[derive(Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
enum Request {
    ExecuteSaga { saga: NewSaga },
    SagaStatus { saga_id: String },
}

#[derive(Deserialize)]
struct NewSaga {
    saga_id: String,
    steps: Vec<SagaStep>,
}

fn decode(message: &Message) -> Result<Request, CodecError> {
    /// serde buffers a [`Request`], where `FiniteJson` cannot check it.
    #[derive(Deserialize)]
    struct Numbers {
        #[serde(rename = "saga")]
        _saga: Steps,
    }
    #[derive(Deserialize)]
    struct Steps {
        #[serde(rename = "steps")]
        _steps: Vec<Params>,
    }
    #[derive(Deserialize)]
    struct Params {
        #[serde(rename = "action_data")]
        _action: Option<FiniteJson>,
        #[serde(rename = "compensate_data")]
        _compensation: Option<FiniteJson>,
    }
    let (body, limits) = (&message.body, Limits::default());
    let codec = Codec::of(message.content_type.as_deref(), body)?;
    let request = codec.read_own(body, limits)?;
    if matches!(request, Request::ExecuteSaga { .. }) && codec == Codec::MessagePack {
        codec.read_own::<Numbers>(body, limits)?;
    }
    Ok(request)
}

/// Declares the queue of requests, and starts to consume it.
pub(super) async fn consume(
    instance: &Arc<Instance>,
    transport: &Arc<dyn Transport>,
) -> Result<Running> {
    let defaults = Defaults::of(transport);
    let naming = &defaults.naming;
    let queue = naming.saga_queue();
    let topology = topology(naming, &queue);
    declare(&**transport, naming, &topology).await?;
    let (watch, ended) =
        (defaults.watch(transport, &naming.saga_exchange()), CancellationToken::new());
    let rebinding = ended.clone().drop_guard();
    keep_bound(transport, watch, topology, defaults.check_interval(), &ended).await;
    let publisher = transport.publisher(PublisherOptions::default()).await?;
    let dead_letters =
        DeadLetterWriter::new(transport, publisher, naming, &queue, &Arc::default()).may_drop();
    // Requests wait in the process while the store is unavailable. An unexpected error may concern only one request.
    let policy = RetryPolicy::default()
        .with_immediate(0)
        .with_delayed(u32::MAX)
        .with_delay(FIRST_DELAY, 2.0, MAX_DELAY)
        .with_class(ErrorClass::Internal, Retries::new(0, 10));
    let env = instance.env.clone();
    let process = RequestProcessor {
        instance: Arc::clone(instance),
        handler_runner: HandlerRunner::new(policy, env, RetryMode::InProcess, None),
        _rebinding: rebinding,
    };
    let mut runner = Runner::new(process, dead_letters, Settings::default());
    runner.control.stop = instance.stop.child_token();
    runner.control.abort = instance.abort.child_token();
    runner.start(transport, &queue).await
}

pub(super) fn topology(naming: &Naming, queue: &str) -> Topology {
    let exchange = naming.saga_exchange();
    let binding = Binding::queue(exchange.clone(), queue.to_owned(), ROUTING_KEYS);
    let queue = dead_lettering_queue(naming, queue);
    dead_letter_topology(naming, &queue.name)
        .exchange(Exchange::topic(exchange))
        .queue(queue)
        .bind(binding)
}

pub(super) fn route(naming: &Naming) -> Route {
    Route::new(RouteKind::Message, "", &Address::exchange(naming.saga_exchange(), ROUTING_KEYS))
}

struct RequestProcessor {
    instance: Arc<Instance>,
    handler_runner: HandlerRunner,
    _rebinding: DropGuard,
}

#[async_trait]
impl Process for RequestProcessor {
    async fn process(&self, received: &Received<'_>) -> Disposition {
        self.handler_runner.judge(received, self.handle(&received.envelope.message).await, 0)
    }

    async fn dead_lettered(
        &self,
        envelope: &Arc<Envelope>,
        _info: &DeliveryInfo,
        error: &HandlerError,
    ) {
        let Ok(Some(reply)) = ReplyAddress::of(&envelope.message) else { return };
        let mut backoff = Backoff::new(FIRST_DELAY, MAX_DELAY);
        while let Err(failed) = self.send(&reply, encode_error(error)).await {
            tracing::warn!(error = %Escaped(&error), failed = %Escaped(&failed), "error reply not stored");
            if !failed.is_retryable() {
                return;
            }
            backoff.wait().await;
        }
    }

    fn handler_runner(&self) -> Option<&HandlerRunner> {
        Some(&self.handler_runner)
    }
}

impl RequestProcessor {
    /// Returns after the saga is stored.
    async fn handle(&self, message: &Message) -> Result<(), HandlerError> {
        let request = decode(message);
        let reply = ReplyAddress::of(message)?;
        match request.map_err(|error| HandlerError::undecodable(&error))? {
            Request::ExecuteSaga { saga } => self.start(saga, reply.as_ref()).await,
            Request::SagaStatus { saga_id } => match reply {
                Some(reply) => Ok(self.report(&saga_id, &reply).await?),
                None => Err(HandlerError::invalid("the request has no reply address")),
            },
        }
    }

    async fn start(&self, saga: NewSaga, reply: Option<&ReplyAddress>) -> Result<(), HandlerError> {
        let NewSaga { saga_id, steps } = saga;
        let saga = StepSaga { steps };
        saga.check()?;
        let start = Start::new(StepSaga::NAME, &saga_id, &saga)?;
        let is_new = self.instance.start_once(&start, reply).await.map_err(|error| match error
            .kind()
        {
            ErrorKind::Mismatch => HandlerError::rejected(codes::SAGA_EXISTS, error.to_string()),
            _ => error.into(),
        })?;
        let Some(reply) = reply.filter(|_| !is_new) else { return Ok(()) };
        match self.instance.client().add_reply(&saga_id, reply).await {
            // The saga has ended.
            Err(error) if error.kind() == ErrorKind::NotFound => {
                Ok(self.report(&saga_id, reply).await?)
            }
            added => Ok(added?),
        }
    }

    async fn report(&self, saga_id: &str, reply: &ReplyAddress) -> Result<()> {
        let client = self.instance.client();
        let found = client.find_with_lane(saga_id).await?;
        let is_own = found.is_some_and(|(_, lane)| !self.instance.lanes.is_foreign(&lane));
        let body = match if is_own { client.report(saga_id).await? } else { None } {
            Some(report) => report.encode(),
            None => encode_error(&HandlerError::not_found(format!("there is no saga '{saga_id}'"))),
        };
        self.send(reply, body).await
    }

    async fn send(&self, reply: &ReplyAddress, body: Bytes) -> Result<()> {
        let Instance { store, env, lanes, .. } = &*self.instance;
        store.commit(reply.send(env, body, Changes::new()).for_tenant(&lanes.tenant)).await
    }
}

/// Encodes the error reply of an RPC service.
fn encode_error(error: &HandlerError) -> Bytes {
    let message = error.reply_message("service", false);
    let code = error.code();
    json!({ "status": "error", "code": code, "message": message }).to_string().into()
}
