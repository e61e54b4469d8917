use std::{
    borrow::Cow,
    fmt,
    path::PathBuf,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use futures_util::{
    StreamExt,
    future::{BoxFuture, join_all},
    stream::{self, BoxStream},
};
use postrider_core::{
    Capabilities, ConnectionState, Consumer, ConsumerOptions, Delay, Env, Error, ErrorKind,
    Exchange, Existing, Health, Plan, Publisher, PublisherOptions, Queue, QueueInfo, Result,
    Topology, Transport, TransportEvent,
    browse::{Browsed, Browser, Place, reservation_options},
    check_name,
    flush::Unconfirmed,
    recording::Recording,
};
use tokio::{sync::oneshot, task::spawn_blocking, time::timeout};

use crate::{
    broker::{Outcome, Tx, sessions::End},
    engine, lock,
    mailbox::{Call, Fault, Mailbox, Owner},
    migrations::TABLES,
    options::Options,
    publisher::SqlitePublisher,
    subscription::{Subscription, Subscriptions},
};

/// In bytes of a body, as on RabbitMQ.
const MAX_MESSAGE_SIZE: u64 = 16 << 20;

/// How long `close` waits for the thread after its deadline.
const MAX_STOP_TIME: Duration = Duration::from_secs(3);

/// A transport that uses an SQLite file as its broker.
///
/// It has one thread and one connection, however many publishers and consumers use it. What arrives while it waits for the disk
/// shares the next commit. The processes that use a file must run on one machine.
///
/// Dropping it, with its publishers and consumers, blocks until the file is closed. [`close`](Transport::close) waits for that
/// without blocking.
pub struct Sqlite {
    client: Arc<Client>,
    url: String,
}

/// What a transport shares with its publishers and consumers.
#[derive(Debug)]
pub(crate) struct Client {
    owner: Owner,
    pub(crate) options: Options,
    pub(crate) capabilities: Capabilities,
    pub(crate) unconfirmed: Unconfirmed,
    subscriptions: Subscriptions,
    is_closing: AtomicBool,
}

pub(crate) fn closed(operation: &'static str) -> Error {
    Error::new(ErrorKind::Closed, operation, "the transport is closed")
}

impl Client {
    pub(crate) fn mailbox(&self) -> &Arc<Mailbox> {
        &self.owner.mailbox
    }

    pub(crate) fn unavailable(&self, operation: &'static str) -> Error {
        let blocker = self.mailbox().status.borrow().blocker.clone();
        Error::new(
            ErrorKind::Unavailable,
            operation,
            blocker.unwrap_or_else(|| "the disk is too slow".to_owned()),
        )
    }

    fn check_open(&self, operation: &'static str) -> Result<()> {
        if self.is_closing.load(Ordering::Acquire) { Err(closed(operation)) } else { Ok(()) }
    }
}

impl Sqlite {
    /// Opens or creates the file of `sqlite:PATH` with the default [`Options`], and updates its tables. The same file can serve
    /// as the store, and have tables of your own. Cancellation safe.
    ///
    /// # Errors
    ///
    /// - `Invalid`: the URL is invalid, or the file cannot be opened or is no SQLite database
    /// - `Unauthorized`: the file or its folder is read-only
    /// - `Unavailable`: the tables must be created, but the file is locked for 5 seconds or the disk is full
    /// - `Unsupported`: the tables are too new for this release, or the file system has no locks or shared memory
    pub async fn connect(url: &str) -> Result<Self> {
        Self::connect_with(url, Options::default()).await
    }

    /// Like [`connect`](Self::connect), with options.
    ///
    /// # Errors
    ///
    /// As [`connect`](Self::connect).
    pub async fn connect_with(url: &str, options: Options) -> Result<Self> {
        let path = postrider_sqlite::file_of(url)?;
        let url = format!("sqlite:{}", postrider_sqlite::path_of(url)?.display());
        let subscriptions = Subscriptions::default();
        let start = {
            let options = options.clone();
            let subscriptions = Arc::clone(&subscriptions);
            move |path: PathBuf| {
                let mailbox = Arc::<Mailbox>::default();
                let (thread, database) =
                    engine::start(&path, options, Arc::clone(&mailbox), subscriptions)?;
                Ok(Owner { mailbox, database, _thread: thread })
            }
        };
        let owner = blocking(path, start).await?;
        let (capabilities, unconfirmed, is_closing) =
            (capabilities(), Unconfirmed::default(), AtomicBool::new(false));
        Ok(Self {
            client: Arc::new(Client {
                owner,
                options,
                capabilities,
                unconfirmed,
                subscriptions,
                is_closing,
            }),
            url,
        })
    }

    /// Returns the number of [`MIGRATIONS`](crate::MIGRATIONS) that a file lacks, without applying them or creating the file.
    ///
    /// # Errors
    ///
    /// As [`connect`](Self::connect).
    pub async fn missing_migrations(url: &str) -> Result<usize> {
        blocking(postrider_sqlite::file_of(url)?, |path| TABLES.missing(&path)).await
    }

    /// Ends the session of this transport, as another one does if this process is frozen. For tests.
    ///
    /// # Errors
    ///
    /// As other operations.
    #[doc(hidden)]
    pub async fn drop_connection(&self) -> Result<()> {
        self.call("drop_connection", true, |tx| tx.end_session(tx.session, End::Lost)).await
    }

    async fn subscribe(&self, queue: &str, options: ConsumerOptions) -> Result<Consumer> {
        let client = &self.client;
        let reader = Reader(
            Subscription::new(queue, options, Arc::clone(client.mailbox())),
            Arc::clone(client),
        );
        {
            // Under the lock, so that `close` finds it.
            let mut subscriptions = lock(&client.subscriptions);
            client.check_open("consume")?;
            subscriptions.push(Arc::clone(&reader.0));
        }
        if !client.mailbox().post(|_| {}) {
            return Err(closed("consume"));
        }
        timeout(client.options.operation_timeout, reader.0.joined())
            .await
            .map_err(|_| client.unavailable("consume"))??;
        let next = |reader: Reader| async move { Some((reader.0.next().await?, reader)) };
        Ok(Consumer::new(stream::unfold(reader, next).fuse()))
    }

    /// Runs an operation after the earlier settlements and messages.
    async fn call<T: Send + 'static>(
        &self,
        operation: &'static str,
        writes: bool,
        mut run: impl FnMut(&mut Tx<'_>) -> Outcome<T> + Send + 'static,
    ) -> Result<T> {
        self.client.check_open(operation)?;
        let ((done, finished), output) = (oneshot::channel(), Arc::new(Mutex::new(None)));
        let slot = Arc::clone(&output);
        let run = Box::new(move |tx: &mut Tx<'_>| run(tx).map(|value| *lock(&slot) = Some(value)));
        self.client
            .mailbox()
            .post(|work| work.calls.push_back(Call { operation, writes, run, done }));
        let finished = timeout(self.client.options.operation_timeout, finished).await;
        finished
            .map_err(|_| self.client.unavailable(operation))?
            .map_err(|_| closed(operation))??;
        lock(&output).take().ok_or_else(|| closed(operation))
    }
}

async fn blocking<T: Send + 'static>(
    path: PathBuf,
    run: impl FnOnce(PathBuf) -> Result<T> + Send + 'static,
) -> Result<T> {
    spawn_blocking(move || run(path)).await.map_err(|_| closed("connect"))?
}

fn capabilities() -> Capabilities {
    let mut it = Capabilities::minimal();
    (it.delayed_publish, it.delayed_retry) = (Delay::Native, Delay::Native);
    (it.priority_levels, it.max_message_size) = (32, Some(MAX_MESSAGE_SIZE));
    (it.topology, it.delivery_limit, it.uncounted_release, it.exact_attempts) =
        (true, true, true, true);
    (it.exclusive_consumers, it.nested_headers, it.reject_reason) = (true, true, true);
    it.browsing = true;
    it
}

impl fmt::Debug for Sqlite {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Sqlite").field(&self.url).finish()
    }
}

/// Cancels a subscription when its consumer is dropped, and keeps the thread until then.
struct Reader(Arc<Subscription>, #[allow(dead_code, reason = "only owned")] Arc<Client>);

impl Drop for Reader {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

#[async_trait]
impl Transport for Sqlite {
    fn url(&self) -> &str {
        &self.url
    }

    /// It does not depend on the path, so that a program keeps its tenant when its file moves.
    fn virtual_host(&self) -> String {
        "/".to_owned()
    }

    fn messaging_system(&self) -> Cow<'static, str> {
        "sqlite".into()
    }

    fn env(&self) -> &Env {
        &self.client.options.env
    }

    fn capabilities(&self) -> &Capabilities {
        &self.client.capabilities
    }

    async fn plan(&self, wanted: &Topology) -> Result<Plan> {
        let wanted = wanted.clone();
        self.call("plan", false, move |tx| tx.plan(&wanted)).await
    }

    async fn declare(&self, wanted: &Topology) -> Result<()> {
        // Most declarations change nothing, and need not wait for the lock.
        if wanted.queues.iter().all(|it| it.expires.is_none())
            && self.plan(wanted).await.is_ok_and(|it| it.is_up_to_date())
        {
            return Ok(());
        }
        let wanted = wanted.clone();
        self.call("declare", true, move |tx| tx.declare(&wanted)).await
    }

    async fn adopt_queue(&self, wanted: &Queue) -> Result<Existing<Queue>> {
        let name = wanted.name.clone();
        self.call("adopt", false, move |tx| {
            Ok(tx.queue("adopt", &name)?.map_or(Existing::Missing, Existing::Found))
        })
        .await
    }

    async fn adopt_exchange(&self, wanted: &Exchange) -> Result<Existing<Exchange>> {
        let name = wanted.name.clone();
        self.call("adopt", false, move |tx| {
            Ok(tx.exchange(&name)?.map_or(Existing::Missing, Existing::Found))
        })
        .await
    }

    async fn has_exchange(&self, name: &str) -> Result<bool> {
        let name = name.to_owned();
        self.call("has_exchange", false, move |tx| {
            Ok(name.is_empty() || tx.exchange(&name)?.is_some())
        })
        .await
    }

    async fn remove(&self, unwanted: &Topology) -> Result<()> {
        let unwanted = unwanted.clone();
        self.call("remove", true, move |tx| tx.remove(&unwanted)).await
    }

    async fn queue_info(&self, queue: &str) -> Result<Option<QueueInfo>> {
        check_name("queue_info", queue)?;
        let queue = queue.to_owned();
        self.call("queue_info", false, move |tx| tx.queue_info(&queue)).await
    }

    async fn purge(&self, queue: &str) -> Result<u64> {
        check_name("purge", queue)?;
        let queue = queue.to_owned();
        self.call("purge", true, move |tx| tx.purge(&queue)).await
    }

    fn browser(&self) -> Option<&dyn Browser> {
        Some(self)
    }

    async fn publisher(&self, options: PublisherOptions) -> Result<Arc<dyn Publisher>> {
        self.client.check_open("publisher")?;
        Ok(Arc::new(SqlitePublisher::new(Arc::clone(&self.client), options, None)?))
    }

    fn recording_publisher(
        &self,
        options: PublisherOptions,
        recording: Arc<dyn Recording>,
    ) -> Option<Arc<dyn Publisher>> {
        if recording.database() != self.client.owner.database {
            return None;
        }
        Some(Arc::new(
            SqlitePublisher::new(Arc::clone(&self.client), options, Some(recording)).ok()?,
        ))
    }

    async fn consumer(&self, queue: &str, options: ConsumerOptions) -> Result<Consumer> {
        check_name("consume", queue)?;
        options.check()?;
        if options.start.is_some() {
            let why = "a start position needs a stream queue, which SQLite does not support";
            return Err(Error::new(ErrorKind::Invalid, "consume", why).with_context("queue", queue));
        }
        self.subscribe(queue, options).await
    }

    fn events(&self) -> BoxStream<'static, TransportEvent> {
        self.client.mailbox().events.subscribe()
    }

    fn may_be_bypassed(&self) -> bool {
        true
    }

    fn health(&self) -> Health {
        let status = self.client.mailbox().status.borrow().clone();
        let state = match status.fault {
            _ if status.has_stopped => ConnectionState::Closed,
            Some(Fault::NoSpace) => ConnectionState::Blocked,
            None if !status.is_lost => ConnectionState::Connected,
            _ => ConnectionState::Reconnecting,
        };
        let mut health = Health::new(
            state,
            lock(&self.client.subscriptions).iter().filter_map(|it| it.health()).collect(),
        );
        health.is_refused = status.fault == Some(Fault::Gone);
        health.connect_error = match status.fault {
            Some(Fault::Broken(cause)) => Some(cause),
            fault => status.blocker.clone().filter(|_| status.is_lost || fault.is_some()),
        };
        health.obstacle =
            status.blocker.or_else(|| status.is_full.then(|| engine::DISK_FULL.to_owned()));
        health
    }

    fn flush_pending(&self, deadline: Duration) -> Option<BoxFuture<'_, Result<()>>> {
        Some(Box::pin(async move {
            let subscriptions = lock(&self.client.subscriptions).clone();
            let cancelled = subscriptions.iter().filter(|it| it.is_cancelled());
            self.client
                .unconfirmed
                .flush(
                    cancelled.map(|it| (Arc::clone(&it.queue), it.stored(false))).collect(),
                    deadline,
                )
                .await
        }))
    }

    async fn close(&self, deadline: Duration) -> Result<()> {
        let (client, mailbox) = (&self.client, self.client.mailbox());
        if client.is_closing.swap(true, Ordering::AcqRel) {
            return Ok(());
        }
        let subscriptions = lock(&client.subscriptions).clone();
        subscriptions.iter().for_each(|it| it.cancel());
        let drained = async {
            join_all(subscriptions.iter().map(|it| it.stored(true))).await;
            client.unconfirmed.all_resolved().await;
        };
        let is_drained = timeout(deadline, drained).await.is_ok();
        let unsettled: u64 = subscriptions.iter().map(|it| it.unsettled()).sum();
        let is_confirmed = client.unconfirmed.count() == 0;
        // The status still names a lock when the first commit after it is confirmed.
        let is_blocked = !is_drained && mailbox.status.borrow().blocker.is_some();
        mailbox.stop();
        let mut status = mailbox.status.subscribe();
        let _is_in_time =
            timeout(MAX_STOP_TIME, status.wait_for(|it| it.has_stopped)).await.is_ok();
        mailbox.set_status(|it| it.has_stopped = true);
        let why = match unsettled {
            0 if is_confirmed && !is_blocked => return Ok(()),
            0 => {
                "closed at the deadline with messages or settlements that are not stored".to_owned()
            }
            _ => format!("closed at the deadline; {unsettled} unsettled deliveries were requeued"),
        };
        Err(Error::new(ErrorKind::TimedOut, "close", why).with_context("url", self.url()))
    }
}

#[async_trait]
impl Browser for Sqlite {
    async fn page(&self, queue: &str, after: Place, max_messages: u16) -> Result<Vec<Browsed>> {
        check_name("browse", queue)?;
        let queue = queue.to_owned();
        self.call("browse", false, move |tx| tx.page(&queue, after, max_messages)).await
    }

    async fn reserve(&self, queue: &str) -> Result<Consumer> {
        check_name("reserve", queue)?;
        self.subscribe(queue, reservation_options()).await
    }

    async fn delete(&self, queue: &str, places: &[Place]) -> Result<u64> {
        check_name("delete", queue)?;
        let (queue, places) = (queue.to_owned(), places.to_vec());
        self.call("delete", true, move |tx| tx.delete_ready(&queue, &places)).await
    }
}
