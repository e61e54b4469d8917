use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use postrider_core::{Error, ErrorKind, Result, Transport, watch};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{
    Changes, Instance, Pick, Picked,
    instance_table::{Bounds, InstanceTable},
    registry_task::RegistryTask,
    wire,
};
use crate::{
    background::spawn_boxed,
    io::{BackgroundPublisher, BroadcastListener, Need},
    message::check_name_part,
    middleware::Defaults,
};

/// The live instances of services. Clones share their state, and dropping the last clone stops the registry.
#[derive(Debug, Clone)]
pub struct Registry {
    shared: Arc<Shared>,
    _stop: Arc<DropGuard>,
}

#[derive(Debug)]
pub(super) struct Shared {
    instance_table: Mutex<InstanceTable>,
    pub(super) revision: watch::Sender<u64>,
    pub(super) state: watch::Sender<RegistryState>,
    pub(super) stats: Mutex<RegistryStats>,
}

impl Shared {
    pub(super) fn instance_table(&self) -> MutexGuard<'_, InstanceTable> {
        self.instance_table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn stats(&self) -> MutexGuard<'_, RegistryStats> {
        self.stats.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// State of a registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum RegistryState {
    /// Waits for requested announcements, about a second after the start and each interruption.
    Syncing,
    /// Receives all announcements.
    Current,
    /// Receives no announcements, for example without a connection, and keeps all known instances.
    Stale,
    /// The transport was closed.
    Closed,
}

/// Counters of a registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct RegistryStats {
    /// Accepted announcements.
    pub announcements: u64,
    /// Announcements that were older than the known state, or of an instance that had left.
    pub stale: u64,
    /// Messages that could not be decoded or exceeded 16 KiB.
    pub undecodable: u64,
    /// Messages with invalid content, such as a lease out of range.
    pub invalid: u64,
    /// Announcements beyond the maximum number of instances or services.
    pub beyond_bounds: u64,
    /// Instances that left.
    pub left: u64,
    /// The number of instances that did not renew their lease in time.
    pub expired: u64,
    /// Number of changes to the state [`RegistryState::Stale`].
    pub interruptions: u64,
}

impl Registry {
    /// Starts a registry of all services with default options.
    ///
    /// # Errors
    ///
    /// As [`RegistryBuilder::start`].
    pub async fn new(transport: &Arc<dyn Transport>) -> Result<Self> {
        Self::builder(transport).start().await
    }

    /// Returns a builder.
    pub fn builder(transport: &Arc<dyn Transport>) -> RegistryBuilder {
        RegistryBuilder {
            transport: Arc::clone(transport),
            services: Vec::new(),
            bounds: Bounds { instances: 4_096, services: 512 },
        }
    }

    /// Returns the live instances of a service, ordered by ID, regardless of their health.
    #[must_use]
    pub fn instances(&self, service: &str) -> Vec<Arc<Instance>> {
        self.shared
            .instance_table()
            .of(service)
            .map(|member| Arc::clone(&member.instance))
            .collect()
    }

    /// Returns the names of all services with a live instance, in alphabetical order.
    #[must_use]
    pub fn services(&self) -> Vec<String> {
        self.shared.instance_table().services()
    }

    /// Picks an instance of a service. Returns `None` if no instance matches.
    #[must_use]
    pub fn pick(&self, service: &str, pick: &Pick) -> Option<Picked> {
        pick.of(service, &mut self.shared.instance_table())
    }

    /// Returns the changes of all instances, starting with the current ones.
    #[must_use]
    pub fn changes(&self) -> Changes {
        Changes::new(Arc::clone(&self.shared), None)
    }

    /// Returns the changes of the instances of one service, starting with the current ones.
    #[must_use]
    pub fn changes_of(&self, service: impl Into<String>) -> Changes {
        Changes::new(Arc::clone(&self.shared), Some(service.into()))
    }

    /// Returns the current state.
    #[must_use]
    pub fn state(&self) -> RegistryState {
        *self.shared.state.borrow()
    }

    /// Returns whether the registry receives all announcements.
    #[must_use]
    pub fn is_current(&self) -> bool {
        self.state() == RegistryState::Current
    }

    /// Waits until the registry [is current](Self::is_current): about a second after the start, or longer while the
    /// connection is lost. Cancellation safe.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Closed`] after the transport was closed.
    pub async fn current(&self) -> Result<()> {
        let mut state = self.shared.state.subscribe();
        let is_settled =
            |state: &RegistryState| matches!(state, RegistryState::Current | RegistryState::Closed);
        match state.wait_for(is_settled).await.as_deref() {
            Ok(RegistryState::Current) => Ok(()),
            _ => Err(Error::new(ErrorKind::Closed, "registry", "the transport was closed")),
        }
    }

    /// Returns the counters.
    #[must_use]
    pub fn stats(&self) -> RegistryStats {
        *self.shared.stats()
    }
}

/// Builds a [`Registry`].
#[derive(Debug, Clone)]
#[must_use = "call start"]
pub struct RegistryBuilder {
    transport: Arc<dyn Transport>,
    services: Vec<String>,
    bounds: Bounds,
}

impl RegistryBuilder {
    /// Restricts the registry to these services. Default: all.
    pub fn services<S: Into<String>>(mut self, services: impl IntoIterator<Item = S>) -> Self {
        self.services = services.into_iter().map(Into::into).collect();
        self
    }

    /// Sets the maximum number of instances of all services. Further instances are ignored and
    /// [counted](RegistryStats::beyond_bounds). Default: 4,096.
    pub fn max_instances(mut self, instances: usize) -> Self {
        self.bounds.instances = instances;
        self
    }

    /// Sets the maximum number of services. Instances of further services are ignored and
    /// [counted](RegistryStats::beyond_bounds). Default: 512.
    pub fn max_services(mut self, services: usize) -> Self {
        self.bounds.services = services;
        self
    }

    /// Starts the registry and requests announcements. [`Registry::current`] waits for them. Cancellation safe.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::Invalid`] for an invalid service name, or more than 100 of them.
    /// - Errors of [`Transport::declare`], [`Transport::consumer`] and [`Transport::publisher`].
    pub async fn start(self) -> Result<Registry> {
        const MAX_SERVICES: usize = 100;
        self.services.iter().try_for_each(|service| check_name_part("service", service))?;
        if self.services.len() > MAX_SERVICES {
            let why = "more than 100 services; name none to receive all";
            return Err(Error::new(ErrorKind::Invalid, "registry", why));
        }
        let transport = &self.transport;
        let id = transport.env().new_id().to_string();
        let naming = Defaults::of(transport).naming;
        let queue = naming.discovery_queue("registry", &id);
        let max_waiting = self.bounds.instances as u64 * 4 + 1_000;
        let topology = wire::registry_topology(&naming, &id, &queue, &self.services, max_waiting);
        Need::DISCOVERY.check(&**transport)?;
        let listener = BroadcastListener::start(transport, &naming, topology, &queue).await?;
        let background = BackgroundPublisher::start(transport).await?;
        let shared = Arc::new(Shared {
            instance_table: Mutex::new(InstanceTable::new(self.bounds)),
            revision: watch::Sender::new(0),
            state: watch::Sender::new(RegistryState::Syncing),
            stats: Mutex::default(),
        });
        let stop = CancellationToken::new();
        let registry_task = RegistryTask::new(
            Arc::clone(&shared),
            transport.env().clone(),
            naming,
            (id, queue),
            self.services,
            background,
        );
        let until = stop.clone();
        spawn_boxed(
            async move { until.run_until_cancelled_owned(registry_task.run(listener)).await },
        );
        Ok(Registry { shared, _stop: Arc::new(stop.drop_guard()) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_patterns_as_service_names() {
        for wrong in ["", "a.#", "*", "a\nb", &"x".repeat(101)] {
            assert!(check_name_part("service", wrong).is_err(), "{wrong}");
        }
        check_name_part("service", "shop.inventory").unwrap();
    }
}
