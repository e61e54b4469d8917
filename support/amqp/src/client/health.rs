//! The resources that a client has not restored yet, and its health.

use std::sync::{MutexGuard, atomic::Ordering};

use postrider_core::{
    ConnectionState, Error, Health, MissingResource, connection::MissingResources,
};

use super::{Client, Phase};
use crate::lock;

impl Client {
    fn missing(&self) -> MutexGuard<'_, MissingResources> {
        lock(&self.missing)
    }

    /// After a lost connection, reports the resource as missing if it is not restored soon.
    pub(crate) fn start_restoring<'a>(&'a self, entity: &'a str) -> Restoring<'a> {
        *lock(&self.restoring).entry(entity.to_owned()).or_default() += 1;
        let mut missing = self.missing();
        if !self.reports_missing.load(Ordering::Acquire) && !missing.contains(entity) {
            let cause = "the broker has not restored it yet".to_owned();
            missing.note(MissingResource::new(entity.to_owned(), cause));
        }
        Restoring { client: self, entity, is_finished: false }
    }

    /// Clears the resources that the new connection does not need, because their consumers were dropped.
    fn forget_interrupted(&self) {
        let mut restoring = lock(&self.restoring);
        for (entity, _) in restoring.iter().filter(|(_, tasks)| **tasks == 0) {
            self.clear_missing(entity);
        }
        restoring.retain(|_, tasks| *tasks > 0);
    }

    pub(crate) fn is_missing(&self, entity: &str) -> bool {
        self.missing().contains(entity)
    }

    pub(crate) fn set_missing(&self, entity: &str, error: &Error) {
        let resource = MissingResource::new(entity.to_owned(), error.to_string());
        let mut missing = self.missing();
        match self.reports_missing.load(Ordering::Acquire) {
            true => missing.report(resource),
            false => missing.note(resource),
        }
    }

    pub(crate) fn clear_missing(&self, entity: &str) {
        self.missing().clear(entity);
    }

    pub(crate) fn health(&self) -> Health {
        let connection = {
            let state = self.state.borrow();
            match (&state.phase, &state.blocked) {
                (Phase::Connected(_), Some(_)) => ConnectionState::Blocked,
                (Phase::Connected(_) | Phase::Closing(_), _) => ConnectionState::Connected,
                (Phase::Reconnecting, _) => ConnectionState::Reconnecting,
                (Phase::Closed, _) => ConnectionState::Closed,
            }
        };
        let consumers = self.consumers.alive().iter().filter_map(|it| it.health()).collect();
        let mut missing = self.missing().list();
        for resource in &mut missing {
            resource.is_replaceable = self.is_replaceable(&resource.entity);
        }
        let mut health = Health::new(connection, consumers).with_missing(missing);
        health.vanished = self.delay_queues.vanished(self.env().now());
        health
    }

    /// Whether a missing resource is a replaceable queue, the lease of such queues, or a consumer of either.
    fn is_replaceable(&self, entity: &str) -> bool {
        let is_about = |queue: &str| entity.ends_with(&format!("queue '{queue}'"));
        self.consumers().iter().any(|it| it.is_internal() && is_about(it.queue()))
            || self.record().topology().queues.iter().any(|it| it.replaceable && is_about(&it.name))
    }

    pub(super) fn report_all_missing(&self) {
        self.forget_interrupted();
        self.reports_missing.store(true, Ordering::Release);
        self.missing().report_all();
    }
}

/// A task that restores a resource. The resource stays missing until the last of them has finished.
pub(crate) struct Restoring<'a> {
    client: &'a Client,
    entity: &'a str,
    is_finished: bool,
}

impl Restoring<'_> {
    pub(crate) fn finish(mut self) {
        self.is_finished = true;
    }
}

impl Drop for Restoring<'_> {
    fn drop(&mut self) {
        let mut restoring = lock(&self.client.restoring);
        let Some(tasks) = restoring.get_mut(self.entity) else { return };
        *tasks -= 1;
        if *tasks == 0 && self.is_finished {
            restoring.remove(self.entity);
            self.client.clear_missing(self.entity);
        }
    }
}
