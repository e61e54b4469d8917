use std::{
    collections::BTreeMap,
    marker::PhantomData,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use postrider_core::{
    Envelope, Error, ErrorKind, Escaped, Message, Publisher, PublisherOptions, Result, Transport,
};
use serde::{Serialize, de::DeserializeOwned};
use tokio::{
    sync::{Mutex, watch},
    time::{sleep, timeout},
};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{
    ConfigError, ConfigReport, Versioned,
    instance_reports::{InstanceReports, MAX_INSTANCES},
    publish_lock::PublishLock,
    reader_task::MAX_ANSWER_DELAY,
    retained::{Contents, Retained, Role, UPDATE_TIMEOUT},
    wire::{self, Setting, Version},
};
use crate::{
    background::spawn_boxed,
    codec::Codec,
    io::{BackgroundPublisher, BroadcastListener, Need},
    middleware::Defaults,
};

/// Exceeds the expiry of an abandoned lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(40);

const PUBLISH_TIMEOUT: Duration = Duration::from_secs(10);

const REPORT_TIME: Duration = Duration::from_millis(2 * MAX_ANSWER_DELAY.as_millis() as u64);

/// Publishes a setting of a service, and collects the versions that its instances use.
#[derive(Debug)]
pub struct ConfigPublisher<T> {
    inner: Arc<Inner>,
    codec: Codec,
    _stop: DropGuard,
    value: PhantomData<fn(T) -> T>,
}

#[derive(Debug)]
struct Inner {
    transport: Arc<dyn Transport>,
    publisher: Arc<dyn Publisher>,
    background: BackgroundPublisher,
    setting: Setting,
    retained: Retained,
    instance_reports: InstanceReports,
    order: Mutex<()>,
    highest_seen: AtomicU64,
}

impl<T: Serialize + DeserializeOwned> ConfigPublisher<T> {
    /// Creates a publisher. The name must not contain a dot. Cancellation safe.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::Invalid`] for an invalid name.
    /// - Errors of [`Transport::declare`], [`Transport::consumer`] and [`Transport::publisher`].
    pub async fn new(
        transport: &Arc<dyn Transport>,
        service: impl Into<String>,
        name: impl Into<String>,
    ) -> Result<Self> {
        let Defaults { naming, codec, .. } = Defaults::of(transport);
        let setting = Setting::new(service.into(), name.into(), naming)?;
        let queue = setting.queue_of("publisher", &transport.env().new_id().to_string());
        let topology = setting.publisher_topology(&queue, 4 * MAX_INSTANCES as u64);
        Need::CONFIGURATION.check(&**transport)?;
        let listener =
            BroadcastListener::start(transport, setting.naming(), topology, &queue).await?;
        let options = PublisherOptions::default().with_timeout(PUBLISH_TIMEOUT);
        let inner = Arc::new(Inner {
            transport: Arc::clone(transport),
            publisher: transport.publisher(options).await?,
            background: BackgroundPublisher::start(transport).await?,
            retained: Retained { transport: Arc::clone(transport), setting: setting.clone() },
            setting,
            instance_reports: InstanceReports::new(),
            order: Mutex::new(()),
            highest_seen: AtomicU64::new(0),
        });
        inner.background.publish(inner.setting.request_reports());
        let stop = CancellationToken::new();
        let (until, task_inner) = (stop.clone(), Arc::clone(&inner));
        spawn_boxed(async move {
            let Inner { instance_reports, background, setting, .. } = &*task_inner;
            until.run_until_cancelled(instance_reports.follow(listener, background, setting)).await
        });
        Ok(Self { inner, codec, _stop: stop.drop_guard(), value: PhantomData })
    }

    /// Publishes a value and returns its version. By then, the broker has stored the value in the queues of all
    /// connected instances. The first value takes about 2 seconds longer, and so does each while the node of the
    /// classic queue of the setting is down.
    ///
    /// If the future is dropped, the value is still published.
    ///
    /// # Errors
    ///
    /// - [`ConfigError::Codec`] if the value cannot be encoded or exceeds 1 MiB.
    /// - [`ConfigError::Transport`], with [`ErrorKind::TimedOut`] if other publishers of the setting are busy for
    ///   40 seconds, and [`ErrorKind::Unknown`] if the value may have been published.
    pub async fn publish(&self, value: &T) -> Result<u64, ConfigError> {
        self.update(value, None).await
    }

    /// Publishes a value if `version` is the current version, and returns the new version. Version 0 means that
    /// there is no value yet.
    ///
    /// If the future is dropped, the value is still published.
    ///
    /// # Errors
    ///
    /// [`ConfigError::Conflict`] if the current version is not `version`, and errors of [`publish`](Self::publish).
    pub async fn publish_if(&self, value: &T, version: u64) -> Result<u64, ConfigError> {
        self.update(value, Some(version)).await
    }

    async fn update(&self, value: &T, expected: Option<u64>) -> Result<u64, ConfigError> {
        let body = self.codec.encode_within(value, wire::VALUES)?;
        let (inner, codec) = (Arc::clone(&self.inner), self.codec);
        // A separate task releases the lock even if the caller is dropped.
        let updated = spawn_boxed(async move { inner.update(body, codec, expected).await }).await;
        updated.unwrap_or_else(|_ended| Err(unknown("the runtime was shut down").into()))
    }

    /// Returns the retained value, or `None` if no value was published. Cancellation safe.
    ///
    /// # Errors
    ///
    /// [`ConfigError::Codec`] if the value is not a `T`, and [`ConfigError::Transport`].
    pub async fn current(&self) -> Result<Option<Versioned<T>>, ConfigError> {
        let contents = self.inner.retained.read(Role::Publisher).await?;
        contents.check_complete()?;
        if let Some(malformed) = contents.malformed() {
            let why = format!("{}; publish a valid value", malformed.reason);
            return Err(Error::new(ErrorKind::Invalid, "config", why).into());
        }
        let Some(retained) = contents.latest() else { return Ok(None) };
        let Some(version_id) = Version::of(&retained.message) else { return Ok(None) };
        let content_type = retained.message.content_type.as_deref();
        let value = Codec::decode_within(content_type, &retained.message.body, wire::VALUES)?;
        Ok(Some(Versioned { version: version_id.version, value }))
    }

    /// Returns a receiver of the last report of each instance, by name. Reports of crashed instances remain until
    /// [`request_reports`](Self::request_reports) is called. At most 4,096 instances are stored.
    #[must_use]
    pub fn reports(&self) -> watch::Receiver<BTreeMap<String, ConfigReport>> {
        self.inner.instance_reports.reports.subscribe()
    }

    /// Discards all reports, requests new ones and returns those that arrive within one second. Cancellation safe.
    ///
    /// # Errors
    ///
    /// If the request cannot be sent.
    pub async fn request_reports(&self) -> Result<Vec<ConfigReport>> {
        self.inner.request_reports().await?;
        Ok(self.inner.instance_reports.reports.borrow().values().cloned().collect())
    }

    /// Returns the number of reports that were invalid or came from too many instances.
    #[must_use]
    pub fn ignored_reports(&self) -> u64 {
        *self.inner.instance_reports.ignored.borrow()
    }
}

/// A value that was published.
struct Update {
    version: u64,
    previous: Option<Arc<Envelope>>,
    value: Message,
}

impl Inner {
    async fn request_reports(&self) -> Result<()> {
        self.instance_reports.clear();
        self.background.publish_confirmed(self.setting.request_reports()).await?;
        sleep(REPORT_TIME).await;
        Ok(())
    }

    async fn update(
        &self,
        body: Bytes,
        codec: Codec,
        expected: Option<u64>,
    ) -> Result<u64, ConfigError> {
        let _order = self.order.lock().await;
        let deadline = self.transport.env().deadline(LOCK_TIMEOUT);
        let lock = PublishLock::acquire(&self.transport, &*self.publisher, &self.setting, deadline)
            .await?;
        let updated = timeout(UPDATE_TIMEOUT, self.publish_locked(body, codec, expected)).await;
        if let Ok(Ok(Update { previous, value, .. })) = &updated
            && let previous = previous.as_ref().map(|envelope| &envelope.message)
            && let Err(error) =
                self.retained.add_to_history(&*self.publisher, previous, value).await
        {
            // The value is published, so the call must not fail. The next update adds it.
            tracing::warn!(
                queue = self.setting.history_queue(), error = %Escaped(&error),
                "value not added to the history of its setting"
            );
        }
        lock.release().await;
        Ok(updated.map_err(|_elapsed| unknown("the update timed out"))??.version)
    }

    async fn publish_locked(
        &self,
        body: Bytes,
        codec: Codec,
        expected: Option<u64>,
    ) -> Result<Update, ConfigError> {
        let contents = self.retained.read(Role::Publisher).await?;
        contents.check_complete()?;
        let current = self.current_version(&contents).await?;
        self.highest_seen.fetch_max(current, Ordering::Relaxed);
        if expected.is_some_and(|expected| expected != current) {
            return Err(ConfigError::Conflict { current });
        }
        let env = self.transport.env();
        let Some(version_id) = Version::after(current, env.new_id().to_string()) else {
            let why = "the maximum version is reached; give the setting another name";
            return Err(Error::new(ErrorKind::Invalid, "publish", why).into());
        };
        let version = version_id.version;
        let value = self.setting.value(body, codec, &version_id, env.timestamp());
        self.retained.declare_replicated(&contents).await;
        self.retained.store(&*self.publisher, value.clone(), &contents).await?;
        self.highest_seen.fetch_max(version, Ordering::Relaxed);
        Ok(Update { version, previous: contents.latest().cloned(), value: value.message })
    }

    /// If the retained value was lost, returns the highest reported version, so that versions never decrease.
    async fn current_version(&self, contents: &Contents) -> Result<u64> {
        if let Some(version_id) = contents.version() {
            return Ok(version_id.version);
        }
        self.request_reports().await?;
        Ok(self.instance_reports.highest_version().max(self.highest_seen.load(Ordering::Relaxed)))
    }
}

fn unknown(why: &'static str) -> Error {
    Error::new(ErrorKind::Unknown, "publish", why)
}
