use std::{
    fmt,
    pin::Pin,
    sync::{Arc, atomic::Ordering::Relaxed},
    task::{Context, Poll, ready},
    time::Duration,
};

use async_trait::async_trait;
use futures_util::{Stream, future::BoxFuture, stream::BoxStream};
use postrider_core::{
    Capabilities, Consumer, ConsumerOptions, Delay, Delivery, Env, Error, ErrorKind, Exchange,
    Existing, Health, Plan, Publisher, PublisherOptions, Queue, QueueInfo, Result, Topology,
    Transport, TransportEvent, check_name, connection::wait_for_broker,
};
use tokio::{
    sync::Semaphore,
    task::coop,
    time::{sleep, timeout},
};

use crate::{
    bridge,
    buffer::{Buffer, Command, Item},
    client::{Client, Status},
    counts,
    options::Options,
    outbox::RESERVE_BYTES,
    publisher::{MAX_UNCONFIRMED_PAGES, NatsPublisher},
    record::ExchangeRecord,
    subscription,
    supervisor::{self, Handle},
    topology,
    url::Url,
};

/// A transport that uses NATS with JetStream as its broker.
///
/// It has one connection and one thread, however many publishers and consumers use it. It opens a second connection on a
/// slow link, and to replace the first.
pub struct Nats {
    handle: Arc<Handle>,
    capabilities: Capabilities,
    unconfirmed_pages: Arc<Semaphore>,
}

impl Nats {
    /// Connects with the default [`Options`], and creates the shared streams if they are missing. Cancellation safe.
    ///
    /// The URL is `nats://user:password@a:4222,b:4222/namespace`, or `nats://token@…`. Only one server is required.
    /// `tls://` requires TLS. Programs in different namespaces share nothing.
    ///
    /// | parameter | meaning | default |
    /// |---|---|---|
    /// | `user_file`, `password_file` | the paths of files with one line; without a user, the password is a token | none |
    /// | `creds` | the path of a `.creds` file | none |
    /// | `nkey` | the path of a file with the seed of a user | none |
    /// | `tls` | `required`, or `first` for a server with `handshake_first` | as the server demands |
    /// | `ca_certificate` | the path of the trusted authorities, as PEM; requires TLS | those of the platform |
    /// | `client_certificate`, `client_key` | the paths of the client's identity; require TLS | none |
    /// | `replicas` | of new streams, 1 to 5 | 3 in a cluster, otherwise 1 |
    /// | `max_bytes` | of each new stream, such as `64MB` | none; `32MB` if the account requires it |
    /// | `topology` | `provisioned`: it creates, changes and deletes no stream | |
    /// | `consumer_names` | `stable`: the new consumer of a queue is named `workers` | |
    /// | `domain` | the JetStream domain | that of the server |
    /// | `servers` | `announced`: it also uses the servers that a cluster announces | |
    /// | `inbox_prefix` | the start of the subjects for answers | `_INBOX` |
    /// | `heartbeat` | half the time after which a silent connection counts as lost, 1 to 60 seconds | 3 |
    /// | `connection_name` | the name in the tools of NATS | `postrider` |
    /// | `wait_for_broker`, `refusal_timeout` | those [`Options`], in seconds | 0, 60 |
    ///
    /// # Errors
    ///
    /// - `Invalid`: the URL is invalid, or one of its files is unreadable
    /// - `Unavailable`: no server answers, or a limit on connections is reached
    /// - `Unauthorized`: the credentials or a certificate are refused, or the user lacks a permission
    /// - `Unsupported`: the server is older than 2.12, or has no JetStream for this account; a stream lacks a setting, or
    ///   another JetStream has this namespace
    /// - `NotFound`: a provisioned topology lacks a shared stream
    /// - `Rejected`: a limit of the server or the account forbids a stream or a consumer
    pub async fn connect(url: &str) -> Result<Self> {
        Self::connect_with(url, Options::default()).await
    }

    /// Like [`connect`](Self::connect), with options.
    ///
    /// # Errors
    ///
    /// As [`connect`](Self::connect).
    pub async fn connect_with(url: &str, mut options: Options) -> Result<Self> {
        let mut url = Url::parse(url)?;
        url.is_provisioned |= options.provisioned;
        url.add_secrets(options.secrets.clone());
        options.refusal_timeout = url.refusal_timeout.unwrap_or(options.refusal_timeout);
        let patience = url.wait_for_broker.unwrap_or(options.wait_for_broker);
        let connect = || supervisor::start(url.clone(), options.clone());
        let (env, max_pause) = (&options.env, options.max_reconnect_pause);
        let (handle, max_payload) =
            wait_for_broker(env, &url.redacted, patience, max_pause, connect).await?;
        let mut capabilities = Capabilities::minimal();
        capabilities.topology = true;
        (capabilities.delayed_publish, capabilities.delayed_retry) = (Delay::Native, Delay::Native);
        (
            capabilities.delivery_limit,
            capabilities.uncounted_release,
            capabilities.exact_attempts,
        ) = (true, true, true);
        (capabilities.nested_headers, capabilities.reject_reason) = (true, true);
        // NATS counts the headers too. The second reserve is for those of the publisher.
        capabilities.max_message_size = Some(max_payload.saturating_sub(2 * RESERVE_BYTES) as u64);
        let unconfirmed_pages = Arc::new(Semaphore::new(MAX_UNCONFIRMED_PAGES));
        Ok(Self { handle: Arc::new(handle), capabilities, unconfirmed_pages })
    }

    fn client(&self) -> &Client {
        &self.handle.0
    }

    async fn exchange(&self, operation: &'static str, name: &str) -> Result<Option<Exchange>> {
        check_name(operation, name)?;
        let finding = self.client().run(operation, name.to_owned(), |session, name| async move {
            if !(session.catalog.is_quiet(None)
                && session.catalog.view().exchanges.contains_key(&name))
            {
                session.catalog.refresh().await?;
            }
            Ok(session.catalog.view().exchanges.get(&name).map(ExchangeRecord::exchange))
        });
        finding.await
    }

    /// Returns the number of unsettled deliveries, and whether all messages have their verdict.
    fn pending(&self) -> (usize, bool) {
        let Some(session) = self.client().current_session() else { return (0, true) };
        let unsettled = session
            .feeds()
            .iter()
            .filter(|it| !it.queue.is_empty())
            .map(|it| it.unsettled.load(Relaxed))
            .sum();
        (unsettled, session.router.is_idle())
    }
}

impl fmt::Debug for Nats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Nats").field(&self.url()).finish()
    }
}

/// Stops its consumer when it is dropped.
struct Deliveries {
    buffer: Arc<Buffer>,
    _connection: Arc<Handle>,
}

impl Stream for Deliveries {
    type Item = Result<Delivery>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let budget = ready!(coop::poll_proceed(cx));
        self.buffer.poll_next(cx).map_ok(|(Item { tag, parcel, arrival, .. }, feed)| {
            budget.made_progress();
            let info = parcel.info(feed.queue.clone());
            Delivery::new(parcel.envelope, info, tag, feed).with_arrival(Some(arrival))
        })
    }
}

impl Drop for Deliveries {
    fn drop(&mut self) {
        self.buffer.stop(None);
    }
}

#[async_trait]
impl Transport for Nats {
    fn url(&self) -> &str {
        &self.client().url
    }

    fn env(&self) -> &Env {
        &self.client().options.env
    }

    fn capabilities(&self) -> &Capabilities {
        &self.capabilities
    }

    async fn plan(&self, wanted: &Topology) -> Result<Plan> {
        wanted.check()?;
        self.client()
            .run("plan", wanted.clone(), |it, wanted| async move {
                topology::plan(&it, "plan", &wanted).await
            })
            .await
    }

    async fn declare(&self, wanted: &Topology) -> Result<()> {
        wanted.check()?;
        self.client()
            .run("declare", wanted.clone(), |it, wanted| async move {
                bridge::declare(&it, &wanted).await
            })
            .await
    }

    async fn adopt_queue(&self, wanted: &Queue) -> Result<Existing<Queue>> {
        check_name("adopt", &wanted.name)?;
        let finding = self.client().run("adopt", wanted.name.clone(), |session, name| async move {
            session.catalog.refresh().await?;
            topology::existing(&session, "adopt", &name).await
        });
        Ok(finding.await?.map_or(Existing::Missing, Existing::Found))
    }

    async fn adopt_exchange(&self, wanted: &Exchange) -> Result<Existing<Exchange>> {
        Ok(self.exchange("adopt", &wanted.name).await?.map_or(Existing::Missing, Existing::Found))
    }

    async fn has_exchange(&self, name: &str) -> Result<bool> {
        Ok(name.is_empty() || self.exchange("has_exchange", name).await?.is_some())
    }

    async fn remove(&self, unwanted: &Topology) -> Result<()> {
        unwanted.exchanges.iter().try_for_each(Exchange::check)?;
        unwanted.queues.iter().try_for_each(|it| check_name("remove", &it.name))?;
        let removing = self.client().run("remove", unwanted.clone(), |session, unwanted| {
            self.client().forget(&unwanted);
            async move { bridge::remove(&session, unwanted).await }
        });
        removing.await
    }

    async fn queue_info(&self, queue: &str) -> Result<Option<QueueInfo>> {
        check_name("queue_info", queue)?;
        self.client()
            .run("queue_info", queue.to_owned(), |it, name| async move {
                counts::queue_info(&it, &name).await
            })
            .await
    }

    async fn purge(&self, queue: &str) -> Result<u64> {
        check_name("purge", queue)?;
        // It is not repeated after a lost connection, when the queue may have new messages.
        let session = self
            .client()
            .session("purge", self.env().deadline(self.client().options.operation_timeout))
            .await?;
        let (runtime, name) = (session.runtime.clone(), queue.to_owned());
        let purged = runtime.spawn(async move { counts::purge(&session, &name).await }).await;
        purged.map_err(|_| {
            Error::new(ErrorKind::Unavailable, "purge", "the connection to NATS was lost")
        })?
    }

    async fn publisher(&self, options: PublisherOptions) -> Result<Arc<dyn Publisher>> {
        self.client().check_open("publisher")?;
        let pages = self.unconfirmed_pages.clone();
        Ok(Arc::new(NatsPublisher::new(
            self.handle.clone(),
            self.capabilities.clone(),
            pages,
            &options,
        )?))
    }

    async fn consumer(&self, queue: &str, options: ConsumerOptions) -> Result<Consumer> {
        check_name("consume", queue)?;
        options.check()?;
        for (is_set, kind, what) in [
            (
                options.start.is_some(),
                ErrorKind::Invalid,
                "stream queues, which a start position needs",
            ),
            (
                options.exclusive,
                ErrorKind::Unsupported,
                "exclusive consumers; declare a single active consumer",
            ),
            (
                options.timeout.is_some(),
                ErrorKind::Unsupported,
                "a consumer timeout; limit the time of the handler",
            ),
        ] {
            if is_set {
                let why = format!("the transport 'nats' does not support {what}");
                return Err(Error::new(kind, "consume", why).with_context("queue", queue));
            }
        }
        let opening = self.client().run("consume", self.handle.clone(), |session, handle| {
            let deliveries = Deliveries {
                buffer: Buffer::new(queue, options.prefetch, options.max_prefetch),
                _connection: handle.clone(),
            };
            async move {
                handle.0.add_buffer(deliveries.buffer.clone())?;
                subscription::consume(&session, &deliveries.buffer).await.map(|()| deliveries)
            }
        });
        opening.await.map(Consumer::new)
    }

    fn events(&self) -> BoxStream<'static, TransportEvent> {
        self.client().reports.events.subscribe()
    }

    fn may_be_bypassed(&self) -> bool {
        true
    }

    fn health(&self) -> Health {
        self.client().health()
    }

    fn flush_pending(&self, deadline: Duration) -> Option<BoxFuture<'_, Result<()>>> {
        Some(Box::pin(self.client().flush_pending(deadline)))
    }

    async fn close(&self, deadline: Duration) -> Result<()> {
        let client = self.client();
        if client.is_closing.swap(true, Relaxed) {
            return Ok(());
        }
        client.buffers().iter().for_each(|it| it.stop(None));
        client
            .current_session()
            .iter()
            .flat_map(|it| it.feeds())
            .filter(|it| it.queue.is_empty())
            .for_each(|relay| {
                relay.send(Command::Stop);
            });
        let draining = async {
            while self.pending() != (0, true) {
                sleep(Duration::from_millis(2)).await;
            }
        };
        let pending =
            timeout(deadline, draining).await.map_or_else(|_| self.pending(), |()| (0, true));
        client.shutdown.cancel();
        drop(client.status.subscribe().wait_for(|it| matches!(it, Status::Closed)).await);
        let why = match pending {
            (0, true) => return Ok(()),
            (0, false) => "closed at the deadline with unconfirmed messages".to_owned(),
            (unsettled, _) => {
                format!("closed at the deadline; {unsettled} unsettled deliveries were requeued")
            }
        };
        Err(Error::new(ErrorKind::TimedOut, "close", why).with_context("url", self.url()))
    }
}
