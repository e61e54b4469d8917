use std::{sync::Arc, time::Duration};

use postrider_core::{
    Address, Consumer, ConsumerOptions, Delivery, Env, Envelope, Escaped, Publisher,
    PublisherOptions, Queue, Result, Topology, Transport, check_name,
};
use tokio::{sync::watch, time::timeout};
use tokio_util::sync::DropGuard;
use uuid::Uuid;

use super::{
    Outgoing, Receipt, Transfer,
    reply_queue::ReplyQueue,
    sender_task::{SenderTask, TransferPlan},
    source::Chunks,
    transfer::{Abort, ReceivedFrame, Routes},
};
use crate::{
    background::{self, spawn_boxed},
    codec::Codec,
    io::{Need, SentRoutes},
    message::{Naming, RouteKind, random_id, well_formed},
    middleware::Defaults,
    streaming::{
        Progress, StreamError,
        budget::Budget,
        codes, limits,
        wire::{self, Open, ToReceiver, ToSender},
    },
};

/// Timeout for answering a frame of a finished transfer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// Sends streams to services. Clones share one reply queue and memory limit.
#[derive(Debug, Clone)]
pub struct StreamSender {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    transport: Arc<dyn Transport>,
    publisher: Arc<dyn Publisher>,
    routes: Routes,
    budget: Budget,
    reply_to: String,
    settings: Settings,
    sent: Arc<SentRoutes>,
    _receiving: DropGuard,
}

#[derive(Debug, Clone)]
struct Settings {
    naming: Naming,
    codec: Codec,
    chunk_size: u32,
    window: u32,
    memory: u64,
    accept_timeout: Duration,
    idle_timeout: Duration,
}

impl StreamSender {
    /// Creates a sender with default options. Cancellation safe.
    ///
    /// # Errors
    ///
    /// As [`StreamSenderBuilder::connect`].
    pub async fn new(transport: &Arc<dyn Transport>) -> Result<Self> {
        Self::builder(transport).connect().await
    }

    /// Returns a builder.
    pub fn builder(transport: &Arc<dyn Transport>) -> StreamSenderBuilder {
        let Defaults { naming, codec, .. } = Defaults::of(transport);
        StreamSenderBuilder {
            transport: Arc::clone(transport),
            name: "sender".to_owned(),
            settings: Settings {
                naming,
                codec,
                chunk_size: 256 * 1024,
                window: 16,
                memory: 64 * 1024 * 1024,
                accept_timeout: Duration::from_secs(30),
                idle_timeout: Duration::from_secs(30),
            },
        }
    }

    /// Sends a payload to `service`, and waits until the receiver's handler has finished.
    ///
    /// If the future is dropped, the transfer is aborted.
    ///
    /// # Errors
    ///
    /// [`StreamError::Unavailable`] if no receiver accepts the stream, and other [`StreamError`]s. If the connection is
    /// lost before the receipt arrives, the stream may have been handled.
    pub async fn send(&self, service: &str, outgoing: Outgoing) -> Result<Receipt, StreamError> {
        self.start(service, outgoing)?.finish().await
    }

    /// Starts to send a payload and returns a handle for its progress. Otherwise like [`send`](Self::send).
    ///
    /// # Errors
    ///
    /// [`StreamError::Busy`] if this sender is already sending a stream with the same ID, and
    /// [`StreamError::Codec`] or [`StreamError::Transport`] for an invalid description or service name.
    ///
    /// # Panics
    ///
    /// Outside a tokio runtime.
    pub fn start(&self, service: &str, outgoing: Outgoing) -> Result<Transfer, StreamError> {
        let Inner { transport, publisher, routes, budget, reply_to, settings, .. } = &*self.inner;
        let env = transport.env().clone();
        let id = outgoing.id.unwrap_or_else(|| random_id(&env));
        let chunk_size = settings.chunk_size;
        let (offers, codec) = (settings.naming.stream_queue(service), settings.codec);
        check_name("send", &offers)?;
        self.inner.sent.add(RouteKind::Stream, "", &Address::queue(offers.clone()));
        let open = Open {
            chunk_size,
            length: outgoing.length,
            name: outgoing.name,
            content_type: outgoing.content_type,
            metadata: outgoing.metadata,
            resumable: outgoing.source.is_seekable(),
        };
        wire::open(id, codec, &open)?;
        let inbox = routes.open(id).ok_or_else(|| StreamError::Busy(format!("stream {id}")))?;
        let initial = Progress { length: open.length, ..Progress::default() };
        let (progress, watched) = watch::channel(initial);
        let chunks = Chunks::new(outgoing.source, chunk_size, open.length);
        let window = budget.window(settings.window, chunk_size);
        let plan = TransferPlan {
            id,
            service: service.to_owned(),
            offers,
            is_cluster: transport.capabilities().cluster,
            replies: ReplyQueue::new(transport, reply_to.clone()),
            codec,
            open,
            window,
            accept_timeout: settings.accept_timeout,
            idle_timeout: settings.idle_timeout,
        };
        let sending = SenderTask::new(plan, env, Arc::clone(publisher), chunks, inbox, progress);
        let abort = Abort::default();
        let aborted = abort.clone();
        // Keeps the reply queue open.
        let sender = self.clone();
        let task = spawn_boxed(async move {
            let share = sender.inner.budget.share(window, chunk_size);
            let Some(_share) = aborted.token().run_until_cancelled(share).await else {
                return Err(aborted.error());
            };
            sending.run(aborted).await
        });
        Ok(Transfer::new(id, watched, abort, task))
    }
}

/// Builds a [`StreamSender`].
#[derive(Debug, Clone)]
#[must_use = "call connect"]
pub struct StreamSenderBuilder {
    transport: Arc<dyn Transport>,
    name: String,
    settings: Settings,
}

impl StreamSenderBuilder {
    /// Sets the sender's name in its reply queue. Default: `sender`.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.name = name.into();
        self
    }

    /// Sets the size of chunks in bytes. A transfer can only be resumed with the same size. Default: 256 KiB.
    pub const fn chunk_size(mut self, bytes: u32) -> Self {
        self.settings.chunk_size = bytes;
        self
    }

    /// Sets the maximum number of unconfirmed chunks of a transfer, up to 1,024. The receiver may allow fewer. Default:
    /// 16.
    pub const fn window(mut self, chunks: u32) -> Self {
        self.settings.window = chunks;
        self
    }

    /// Sets the memory for unconfirmed chunks of all transfers, in bytes. Each transfer waits for its window times the
    /// chunk size. Default: 64 MiB.
    pub const fn memory(mut self, bytes: u64) -> Self {
        self.settings.memory = bytes;
        self
    }

    /// Sets how long to wait for a receiver, at most 30 days. Default: 30 seconds.
    pub const fn accept_timeout(mut self, timeout: Duration) -> Self {
        self.settings.accept_timeout = timeout;
        self
    }

    /// Sets the time without frames from the receiver after which a transfer fails: 6 seconds to 30 days. Slow
    /// receivers send keepalive frames. Default: 30 seconds.
    pub const fn idle_timeout(mut self, timeout: Duration) -> Self {
        self.settings.idle_timeout = timeout;
        self
    }

    /// Declares and consumes the reply queue. Cancellation safe.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`](postrider_core::ErrorKind::Invalid) for options out of range, and errors of
    /// [`Transport::declare`], [`Transport::publisher`] and [`Transport::consumer`].
    pub async fn connect(self) -> Result<StreamSender> {
        let Self { transport, name, mut settings } = self;
        settings.accept_timeout =
            limits::bounded("accept_timeout of a StreamSender", settings.accept_timeout);
        settings.idle_timeout =
            limits::bounded("idle_timeout of a StreamSender", settings.idle_timeout);
        Need::STREAM_SENDER.check(transport.as_ref())?;
        let max = transport.capabilities().max_message_size;
        limits::check_chunk_size("connect", settings.chunk_size, max)?;
        limits::check_window("connect", settings.window)?;
        limits::check_accept_timeout("connect", settings.accept_timeout)?;
        limits::check_idle_timeout("connect", settings.idle_timeout)?;
        let budget = Budget::new("connect", settings.memory)?;
        let id = transport.env().new_id().to_string();
        let reply_to = settings.naming.reply_queue(&name, &id);
        let replies =
            Topology::new().queue(Queue::exclusive(reply_to.clone()).replaceable().auto_delete());
        transport.declare(&replies).await?;
        let publisher = transport.publisher(PublisherOptions::default()).await?;
        let consumer = transport.consumer(&reply_to, ConsumerOptions::default()).await?;
        let (routes, env) = (Routes::default(), transport.env().clone());
        let _receiving =
            background::spawn(receive(consumer, routes.clone(), Arc::clone(&publisher), env));
        let sent = SentRoutes::of(&transport);
        let inner =
            Inner { transport, publisher, routes, budget, reply_to, settings, sent, _receiving };
        Ok(StreamSender { inner: Arc::new(inner) })
    }
}

async fn receive(mut consumer: Consumer, routes: Routes, publisher: Arc<dyn Publisher>, env: Env) {
    while let Some(delivery) = consumer.recv().await {
        match delivery {
            Ok(delivery) => {
                let Some(delivery) = well_formed(delivery) else { continue };
                hand_out(&delivery, &routes, &*publisher, &env).await;
                delivery.ack();
            }
            Err(error) => {
                tracing::error!(error = %Escaped(&error), "reply queue of the stream sender lost");
                break;
            }
        }
    }
    routes.close();
}

async fn hand_out(delivery: &Delivery, routes: &Routes, publisher: &dyn Publisher, env: &Env) {
    let message = delivery.message();
    let (Some(id), Some(from)) = (wire::stream_id(message), message.reply_to.as_deref()) else {
        tracing::debug!(?message, "message without a stream ID or reply address ignored");
        return;
    };
    let frame = match ToSender::read(message) {
        Ok(Some(frame)) => frame,
        Ok(None) => return,
        Err(error) => {
            tracing::debug!(%id, error = %Escaped(&error), "invalid frame dropped");
            return;
        }
    };
    let Some(unknown_frame) = routes.deliver(id, ReceivedFrame { from: from.to_owned(), frame })
    else {
        return;
    };
    answer(id, unknown_frame, publisher, env).await;
}

/// The receiver may have missed the last frame.
async fn answer(id: Uuid, unknown_frame: ReceivedFrame, publisher: &dyn Publisher, env: &Env) {
    let answer = match unknown_frame.frame {
        ToSender::Credit(_) => ToReceiver::Abort {
            code: codes::UNKNOWN_STREAM.to_owned(),
            reason: "the sender has no such stream".to_owned(),
        },
        ToSender::Done { .. } | ToSender::Fail(_) => ToReceiver::Bye,
    };
    // By the timestamp, the receiver recognises other offers that have expired.
    let message = answer.message(id, Codec::default()).with_timestamp(env.timestamp());
    let envelope = Envelope::new(Address::queue(unknown_frame.from), message);
    if let Ok(Err(error)) = timeout(ANSWER_TIMEOUT, publisher.send(envelope)).await {
        tracing::debug!(%id, error = %Escaped(&error), "receiver not answered");
    }
}
