use std::{fmt, path::PathBuf, sync::Arc, time::Duration};

use postrider_core::{
    Address, ConsumerOptions, Error, ErrorKind, PublisherOptions, Queue, QueueKind, Result,
    Topology, Transport, check_name,
};
use tokio::sync::Semaphore;

use super::{
    Incoming,
    offers::{self, Handler, Sessions, Settings, Shared},
    sender_clocks::SenderClocks,
    temporary_files,
};
use crate::{
    consumer::{
        self, ConsumerPlan, Context, Counters, LoopControl, RequestQueue, Running, request_queue,
    },
    error::HandlerError,
    io::{Need, declare},
    message::{Route, RouteKind},
    middleware::Defaults,
    streaming::{budget::Budget, limits},
};

/// Prefetched offers are not available to other receivers.
const PREFETCH: u16 = 1;

/// Finished transfers that wait for the last frame of their sender, per concurrent stream.
const MAX_LINGERING: usize = 4;

/// Receives streams for a service. Each goes to one of its receivers.
///
/// The sender gets its receipt after the handler has read the [`Incoming`] stream to its end and returned `Ok`.
/// Otherwise, it gets an error; details of [`Internal`](crate::ErrorClass::Internal) errors are only logged.
///
/// A stream can be received twice if its outcome is lost. It then has the same [`id`](Incoming::id).
/// [`RunStats::acked`](crate::RunStats::acked) counts finished streams, including errors, and
/// [`released`](crate::RunStats::released) those that a shutdown interrupted.
#[must_use = "call start"]
pub struct StreamReceiver {
    service: String,
    settings: Settings,
    queue_kind: QueueKind,
    handler: Option<Handler>,
    sweeps: Vec<(PathBuf, Duration)>,
}

impl StreamReceiver {
    /// Creates a receiver for `service`.
    pub fn new(service: impl Into<String>) -> Self {
        Self {
            service: service.into(),
            settings: Settings {
                concurrency: 16,
                window: 16,
                memory: 64 * 1024 * 1024,
                max_chunk_size: 1024 * 1024,
                max_length: 64 * 1024 * 1024 * 1024,
                idle_timeout: Duration::from_secs(30),
                gap_timeout: Duration::from_secs(1),
                gap_rounds: 5,
            },
            queue_kind: QueueKind::Classic,
            handler: None,
            sweeps: Vec::new(),
        }
    }

    /// Sets the handler.
    pub fn on<F, Fut>(mut self, handler: F) -> Self
    where
        F: Fn(Incoming, Context) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<(), HandlerError>> + Send + 'static,
    {
        self.handler =
            Some(Arc::new(move |incoming, context| Box::pin(handler(incoming, context))));
        self
    }

    /// Sets the maximum number of concurrent streams. Default: 16.
    pub const fn concurrency(mut self, streams: usize) -> Self {
        self.settings.concurrency = streams;
        self
    }

    /// Sets the maximum number of requested or buffered chunks of a stream, up to 1,024. Default: 16.
    pub const fn window(mut self, chunks: u32) -> Self {
        self.settings.window = chunks;
        self
    }

    /// Sets the memory for buffered chunks of all streams, in bytes. Each stream waits for its window times the chunk
    /// size. Default: 64 MiB.
    pub const fn memory(mut self, bytes: u64) -> Self {
        self.settings.memory = bytes;
        self
    }

    /// Sets the maximum chunk size in bytes. Default: 1 MiB.
    pub const fn max_chunk_size(mut self, bytes: u32) -> Self {
        self.settings.max_chunk_size = bytes;
        self
    }

    /// Sets the maximum length of a stream in bytes. Default: 64 GiB.
    pub const fn max_length(mut self, bytes: u64) -> Self {
        self.settings.max_length = bytes;
        self
    }

    /// Sets the time without frames from the sender after which a stream fails: 6 seconds to 30 days. Default: 30
    /// seconds.
    pub const fn idle_timeout(mut self, timeout: Duration) -> Self {
        self.settings.idle_timeout = timeout;
        self
    }

    /// Sets when missing chunks are requested again (after at most 30 days), and how often before the stream fails with
    /// [`StreamError::ChunksMissing`](crate::StreamError::ChunksMissing). Default: 1 second, 5 times.
    pub const fn gaps(mut self, timeout: Duration, rounds: u32) -> Self {
        (self.settings.gap_timeout, self.settings.gap_rounds) = (timeout, rounds);
        self
    }

    /// Creates the queue of offers as a quorum queue, as [`RpcServer::quorum_queue`](crate::RpcServer::quorum_queue) does for
    /// calls. Chunks do not pass through this queue. Default: a classic queue.
    pub const fn quorum_queue(mut self) -> Self {
        self.queue_kind = QueueKind::Quorum;
        self
    }

    /// Removes temporary files of [`Incoming::save_to`] from `directory` at the start, if they were not modified
    /// for `age`. Files of active transfers remain. Default: none are removed.
    pub fn sweep(mut self, directory: impl Into<PathBuf>, age: Duration) -> Self {
        self.sweeps.push((directory.into(), age));
        self
    }

    pub(crate) fn service(&self) -> &str {
        &self.service
    }

    pub(crate) fn plan(&self, transport: &Arc<dyn Transport>) -> Result<ConsumerPlan> {
        self.checked()?;
        let settings = consumer::Settings {
            concurrency: self.settings.concurrency,
            ..consumer::Settings::default()
        };
        let queue = Defaults::of(transport).naming.stream_queue(&self.service);
        let route = Route::new(RouteKind::Stream, "", &Address::queue(queue.clone()));
        let mut plan = ConsumerPlan::new(topology(&queue, self.queue_kind), vec![queue], settings)
            .handling([route]);
        plan.prefetch = PREFETCH;
        Ok(plan)
    }

    fn checked(&self) -> Result<(Handler, Budget)> {
        let Some(handler) = &self.handler else {
            let message = "the receiver has no handler; set one with `on`";
            return Err(Error::new(ErrorKind::Invalid, "start", message)
                .with_context("service", self.service.clone()));
        };
        check(&self.settings)?;
        Ok((Arc::clone(handler), Budget::new("start", self.settings.memory)?))
    }

    /// Declares the queue and accepts streams. Not cancellation safe: the queue may have been declared, and temporary
    /// files removed.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] for a missing handler, options out of range, a service name that is too long or a
    /// directory that cannot be swept, and errors of [`Transport::declare`], [`Transport::publisher`] and
    /// [`Transport::consumer`].
    pub async fn start(self, transport: &Arc<dyn Transport>) -> Result<Running> {
        Need::STREAM_RECEIVER.check(&**transport)?;
        let (handler, budget) = self.checked()?;
        let Self { service, mut settings, queue_kind, sweeps, .. } = self;
        settings.idle_timeout =
            limits::bounded("StreamReceiver::idle_timeout", settings.idle_timeout);
        settings.gap_timeout = limits::bounded("StreamReceiver::gaps", settings.gap_timeout);
        let naming = Defaults::of(transport).naming;
        let queue = naming.stream_queue(&service);
        let now = transport.env().timestamp().into();
        for (directory, age) in sweeps {
            temporary_files::sweep(directory, age, now).await?;
        }
        // All queue names of transfers have the same length, so one check is enough.
        let id = transport.env().new_id().to_string();
        let transfer_queue = naming.transfer_queue(&service, &id);
        check_name("start", &transfer_queue)?;
        if transport.capabilities().provisioned {
            // Otherwise only the first stream would show that the user lacks the permission.
            let trial = Topology::new().queue(Queue::exclusive(transfer_queue));
            declare(&**transport, &naming, &trial).await?;
            transport.remove(&trial).await?;
        }
        let offers =
            RequestQueue::declare(transport, &naming, &topology(&queue, queue_kind)).await?;
        let publisher = transport.publisher(PublisherOptions::default()).await?;
        let options = ConsumerOptions::default().with_prefetch(PREFETCH);
        let counters = Arc::new(Counters::on(&**transport, &queue));
        counters.consumes([consumer::ConsumedQueue::new(&queue, None)]);
        let consumer = offers.consume(options, &counters).await?;
        let control = LoopControl::default();
        let lingering = settings.concurrency.saturating_mul(MAX_LINGERING);
        let lingering = Arc::new(Semaphore::new(lingering.min(Semaphore::MAX_PERMITS)));
        let shared = Arc::new(Shared {
            transport: Arc::clone(transport),
            publisher,
            service,
            naming,
            settings,
            handler,
            budget,
            counters: Arc::clone(&counters),
            sessions: Sessions::default(),
            sender_clocks: SenderClocks::default(),
            lingering,
            stop: control.stop.clone(),
            kill: control.abort.clone(),
        });
        let consume_loop = offers::run(shared, consumer, control.state.clone());
        Ok(Running::spawn(&queue, counters, None, &control, consume_loop).on(Arc::clone(transport)))
    }
}

/// Each transfer declares its own queue in addition.
fn topology(queue: &str, kind: QueueKind) -> Topology {
    Topology::new().queue(request_queue(queue.to_owned(), kind))
}

fn check(settings: &Settings) -> Result<()> {
    limits::check_window("start", settings.window)?;
    limits::check_idle_timeout("start", settings.idle_timeout)?;
    let message = if !(1..=Semaphore::MAX_PERMITS).contains(&settings.concurrency) {
        "the concurrency must be at least 1 and within the range of a semaphore"
    } else if settings.max_chunk_size == 0 {
        "the maximum chunk size must not be zero"
    } else if settings.max_length == 0 {
        "the maximum length must not be zero"
    } else if settings.gap_timeout.is_zero() {
        "the gap timeout must not be zero"
    } else {
        return Ok(());
    };
    Err(Error::new(ErrorKind::Invalid, "start", message))
}

impl fmt::Debug for StreamReceiver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StreamReceiver")
            .field("service", &self.service)
            .field("settings", &self.settings)
            .finish_non_exhaustive()
    }
}
