use std::{collections::BTreeMap, sync::Arc, time::Duration};

use postrider_core::{Error, ErrorKind, Result, Transport};
use semver::Version;
use tokio::{sync::watch, task::JoinHandle};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{
    Grace, Instance, InstanceHealth,
    announcer_task::AnnouncerTask,
    wire::{self, Announce, DEFAULT_LEASE, MAX_LEASE, MIN_LEASE},
};
use crate::{
    background::spawn_boxed,
    codec::Codec,
    consumer::{ConsumerPlan, Settings},
    io::{BackgroundPublisher, BroadcastListener, Need},
    message::check_name_part,
    middleware::Defaults,
};

/// Options for announcing an instance of a service.
#[derive(Debug, Clone)]
#[must_use = "call start"]
pub struct Announcement {
    service: String,
    version: Version,
    methods: Vec<String>,
    metadata: BTreeMap<String, String>,
    health: InstanceHealth,
    heartbeat: Duration,
    lease: Duration,
}

impl Announcement {
    /// Creates an announcement for an instance of `service`.
    pub fn new(service: impl Into<String>, version: Version) -> Self {
        Self {
            service: service.into(),
            version,
            methods: Vec::new(),
            metadata: BTreeMap::new(),
            health: InstanceHealth::Healthy,
            heartbeat: Duration::from_secs(5),
            lease: DEFAULT_LEASE,
        }
    }

    /// Adds methods that can be called.
    pub fn methods<M: Into<String>>(mut self, methods: impl IntoIterator<Item = M>) -> Self {
        self.methods.extend(methods.into_iter().map(Into::into));
        self
    }

    /// Adds a property, such as the zone.
    pub fn metadata(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.metadata.insert(name.into(), value.into());
        self
    }

    /// Sets the initial health. Default: healthy.
    pub fn health(mut self, health: InstanceHealth) -> Self {
        self.health = health;
        self
    }

    /// Sets the interval of heartbeats, at most half of the [lease](Self::lease). It varies randomly by up to 10 %.
    /// Default: 5 seconds.
    pub fn heartbeat(mut self, interval: Duration) -> Self {
        self.heartbeat = interval;
        self
    }

    /// Sets the time after which an instance without heartbeats expires, from 1 second to 1 hour. Fractions of a
    /// millisecond are ignored. Default: 15 seconds.
    pub fn lease(mut self, lease: Duration) -> Self {
        self.lease = lease;
        self
    }

    /// Announces the instance under a new ID. Returns after the broker has accepted the first announcement.
    ///
    /// Cancellation safe: if the future is dropped, the instance leaves.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::Invalid`] for a name, lease or heartbeat out of range, or an announcement over 16 KiB.
    /// - Errors of [`Transport::declare`], [`Transport::consumer`] and [`Transport::publisher`].
    pub async fn start(self, transport: &Arc<dyn Transport>) -> Result<Announcer> {
        self.check()?;
        let Defaults { naming, codec, .. } = Defaults::of(transport);
        let id = transport.env().new_id().to_string();
        let queue = naming.discovery_queue("instance", &id);
        let first = self.first(id);
        first.message(codec).map_err(too_large)?;
        let topology = wire::announcer_topology(&naming, &first.instance.service, &queue);
        Need::DISCOVERY.check(&**transport)?;
        let listener =
            BroadcastListener::on(Defaults::instance_queue(transport, topology, &queue)).await?;
        let background = BackgroundPublisher::start(transport).await?;
        let instance = Arc::new(first.instance.clone());
        let (health, health_receiver) = watch::channel(first.instance.health.clone());
        let stop = CancellationToken::new();
        let guard = stop.clone().drop_guard();
        let mut announcer_task = AnnouncerTask {
            announce: first,
            heartbeat: self.heartbeat,
            naming,
            codec,
            env: transport.env().clone(),
            background,
            listener,
            health: health_receiver,
            stop,
            _grace: Grace::of_announcer(transport),
        };
        announcer_task.announce_first().await?;
        let task = spawn_boxed(announcer_task.run());
        Ok(Announcer { instance, codec, health, stop: guard, task })
    }

    pub(crate) fn service_name(&self) -> &str {
        &self.service
    }

    pub(crate) fn plan(&self, transport: &Arc<dyn Transport>) -> Result<ConsumerPlan> {
        self.check()?;
        let Defaults { naming, codec, .. } = Defaults::of(transport);
        let first = self.first(ConsumerPlan::ID.to_owned());
        first.message(codec).map_err(too_large)?;
        let queue = naming.discovery_queue("instance", ConsumerPlan::ID);
        let topology = wire::announcer_topology(&naming, &self.service, &queue);
        Ok(ConsumerPlan::new(topology, Vec::new(), Settings::default()))
    }

    fn first(&self, id: String) -> Announce {
        let instance = Instance {
            service: self.service.clone(),
            id,
            version: self.version.clone(),
            methods: self.methods.clone(),
            metadata: self.metadata.clone(),
            health: self.health.clone(),
        };
        Announce { instance, sequence: 0, lease: self.lease }
    }

    fn check(&self) -> Result<()> {
        check_name_part("service", &self.service)?;
        let why = if !(MIN_LEASE..=MAX_LEASE).contains(&self.lease) {
            format!("the lease must be from {MIN_LEASE:?} to {MAX_LEASE:?}")
        } else if self.heartbeat.is_zero() || self.heartbeat * 2 > self.lease {
            "the heartbeat must be above zero and at most half of the lease".to_owned()
        } else {
            return Ok(());
        };
        Err(Error::new(ErrorKind::Invalid, "announce", why)
            .with_context("service", self.service.clone()))
    }
}

fn too_large(error: crate::codec::CodecError) -> Error {
    Error::new(ErrorKind::Invalid, "announce", "the announcement is too large").with_source(error)
}

/// Handle of an announced instance.
///
/// Dropping it [removes](Self::leave) the instance in the background. After a crash, the instance expires with its
/// lease.
#[derive(Debug)]
#[must_use = "dropping the announcer removes the instance"]
pub struct Announcer {
    instance: Arc<Instance>,
    codec: Codec,
    health: watch::Sender<InstanceHealth>,
    stop: DropGuard,
    task: JoinHandle<Result<()>>,
}

impl Announcer {
    /// Returns the ID of the instance.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.instance.id
    }

    pub(crate) fn health(&self) -> InstanceHealth {
        self.health.borrow().clone()
    }

    /// Changes the health and announces it.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the announcement would exceed 16 KiB. The health is then unchanged.
    pub fn set_health(&self, health: InstanceHealth) -> Result<()> {
        let mut instance = Instance::clone(&self.instance);
        instance.health = health.clone();
        let announce = Announce { instance, sequence: u64::MAX, lease: MAX_LEASE };
        announce.message(self.codec).map_err(too_large)?;
        self.health.send_if_modified(|current| {
            let is_new = *current != health;
            *current = health;
            is_new
        });
        Ok(())
    }

    /// Removes the instance from all registries.
    ///
    /// Callers may have picked it just before. A service on the same connection therefore accepts requests for another second
    /// when it stops. Wait that long before you stop a server that is no part of a service.
    ///
    /// Cancellation safe: if the future is dropped, the instance still leaves.
    ///
    /// # Errors
    ///
    /// If the broker does not accept the message within 5 seconds. The instance then expires with its lease.
    pub async fn leave(self) -> Result<()> {
        let Self { stop, task, .. } = self;
        drop(stop);
        task.await.unwrap_or(Ok(()))
    }
}
