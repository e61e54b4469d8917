//! Queues and bindings of a subscription.

use std::{sync::Arc, time::Duration};

use postrider_core::{
    Address, Binding, Capabilities, Error, ErrorKind, Exchange, Queue, Result, Topology, Transport,
};

use super::{
    Migration, Subscription,
    handler::{RegisteredHandler, contested_type},
    partitions::{self, Partitions},
    subscription::Kind,
};
use crate::{
    consumer::{ConsumerPlan, MAX_PASS_DELAY, MAX_TOTAL_DELAY, RetryMode},
    io::Need,
    message::{Naming, Route, RouteKind, dead_letter_topology, dead_lettering_queue},
    middleware::Defaults,
};

pub(super) struct SubscriptionQueues {
    pub(super) queue: String,
    /// The name from which the name of the dead-letter queue is derived.
    pub(super) source_queue: String,
    pub(super) retry_mode: RetryMode,
    pub(super) partitions: Option<Partitions>,
}

impl SubscriptionQueues {
    /// Names the queues. `id` returns an ID for the queue of an ephemeral subscription.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the number of partitions is out of range.
    pub(super) fn new(
        subscription: &Subscription,
        naming: &Naming,
        capabilities: &Capabilities,
        id: impl FnOnce() -> String,
    ) -> Result<Self> {
        let (queue, source_queue, retry_mode) = match &subscription.kind {
            Kind::Durable { service, name } => {
                let queue = naming.durable_subscription_queue(service, name);
                (queue.clone(), queue, RetryMode::of_durable_queue(capabilities))
            }
            Kind::Ephemeral { name } => (
                naming.ephemeral_subscription_queue(name, &id()),
                name.clone(),
                RetryMode::InProcess,
            ),
        };
        let partitions = subscription.partitions.map(|n| Partitions::new(naming, &queue, n));
        Ok(Self { partitions: partitions.transpose()?, queue, source_queue, retry_mode })
    }

    pub(super) fn topology(&self, subscription: &Subscription, naming: &Naming) -> Topology {
        let keys = subscription.handlers.iter().map(|handler| handler.key.as_str());
        if matches!(subscription.kind, Kind::Durable { .. }) {
            let (partitions, limit) = (self.partitions.as_ref(), subscription.delivery_limit);
            return durable_topology(naming, &self.queue, partitions, keys, limit);
        }
        let queue = Queue::exclusive(self.queue.clone()).replaceable().auto_delete();
        dead_letter_topology(naming, &self.source_queue).and(bound(naming, queue, keys))
    }

    /// Fails if a durable subscription has queues from before its ordering was changed. They would continue to store
    /// events, but have no consumer.
    pub(super) async fn check_earlier(
        &self,
        transport: &dyn Transport,
        naming: &Naming,
        mut migration: Migration,
    ) -> Result<()> {
        // Then it has never had partitions.
        if !Need::ORDERED_SUBSCRIPTION.is_met(transport.capabilities()) {
            return Ok(());
        }
        let why = match &self.partitions {
            Some(_) if partitions::exists(transport, &self.queue).await? => {
                migration.check_own_queue(transport, naming).await?;
                let why =
                    "the subscription still has its queue from before `ordered_by_key` was added";
                return Err(migration.needed(naming, why));
            }
            Some(wanted) if wanted.has_other_count(transport).await? => {
                "the subscription exists with another number of partitions in `ordered_by_key`"
            }
            None if partitions::are_in_use(transport, naming, &self.queue).await? => {
                "the subscription still has its partitions from before `ordered_by_key` was removed"
            }
            _ => return Ok(()),
        };
        // Partitions have no delayed retries.
        migration.wait = None;
        Err(migration.needed(naming, why))
    }

    fn names(&self) -> Vec<String> {
        match &self.partitions {
            Some(partitions) => partitions.queues().to_vec(),
            None => vec![self.queue.clone()],
        }
    }
}

/// `name` is the queue of the subscription without partitions.
pub(super) fn durable_topology<'a>(
    naming: &Naming,
    name: &str,
    partitions: Option<&Partitions>,
    keys: impl Iterator<Item = &'a str>,
    delivery_limit: u32,
) -> Topology {
    let queue =
        |name: String| dead_lettering_queue(naming, &name).with_delivery_limit(delivery_limit);
    let Some(partitions) = partitions else {
        return dead_letter_topology(naming, name).and(bound(naming, queue(name.to_owned()), keys));
    };
    // Each partition has its own dead-letter queue, which shows the blocked keys.
    let dead_letters = partitions.queues().iter().map(|queue| dead_letter_topology(naming, queue));
    dead_letters.fold(Topology::new(), Topology::and).and(partitions.topology(keys, queue))
}

fn bound<'a>(naming: &Naming, queue: Queue, keys: impl Iterator<Item = &'a str>) -> Topology {
    let (exchange, name) = (naming.event_exchange(), queue.name.clone());
    let mut topology = Topology::new().exchange(Exchange::topic(exchange.clone())).queue(queue);
    for key in keys {
        let binding = Binding::queue(exchange.clone(), name.clone(), key.to_owned());
        if !topology.bindings.contains(&binding) {
            topology = topology.bind(binding);
        }
    }
    topology
}

/// Returns the migration to a durable subscription.
pub(super) fn migration(subscription: &Subscription, queue: &str) -> Option<Migration> {
    matches!(subscription.kind, Kind::Durable { .. }).then(|| Migration {
        queue: queue.to_owned(),
        keys: subscription.handlers.iter().map(|handler| handler.key.clone()).collect(),
        partitions: subscription.partitions,
        delivery_limit: subscription.delivery_limit,
        wait: Some(
            subscription
                .retry
                .longest_delay()
                .max(subscription.settings.handler_wait.min(MAX_PASS_DELAY)),
        ),
    })
}

pub(crate) fn plan(
    subscription: &Subscription,
    transport: &Arc<dyn Transport>,
) -> Result<ConsumerPlan> {
    check(subscription, transport)?;
    let Defaults { naming, middleware, .. } = &Defaults::of(transport);
    let id = || ConsumerPlan::ID.to_owned();
    let queues = SubscriptionQueues::new(subscription, naming, transport.capabilities(), id)?;
    let retry_delays = subscription.retry.max_total_delay();
    let held = match (&queues.partitions, queues.retry_mode) {
        (Some(_), _) => retry_delays.min(MAX_TOTAL_DELAY),
        (None, RetryMode::InProcess) => retry_delays,
        (None, RetryMode::ByCaller) => Duration::ZERO,
    };
    let topology = queues.topology(subscription, naming);
    let routes = subscription.handlers.iter().map(|handler| {
        let address = Address::exchange(naming.event_exchange(), handler.key.clone());
        Route::new(RouteKind::Event, &handler.key, &address)
    });
    let plan = ConsumerPlan::new(topology, queues.names(), subscription.settings)
        .handling(routes)
        .using(subscription.middleware.stores(middleware));
    Ok(plan.with_retry(&subscription.retry).held(held))
}

/// Checks the options of a subscription, and whether the broker supports them.
pub(super) fn check(subscription: &Subscription, transport: &Arc<dyn Transport>) -> Result<()> {
    check_options(subscription)?;
    subscription.settings.check()?;
    subscription.middleware.inside(&Defaults::of(transport).middleware).check("subscribe")?;
    let capabilities = transport.capabilities();
    if subscription.partitions.is_some() {
        Need::ORDERED_SUBSCRIPTION.check(&**transport)?;
    }
    match subscription.kind {
        Kind::Durable { .. } => {
            Need::SUBSCRIPTION.check(&**transport)?;
            Need::bindings("a subscription").check(&**transport)?;
            RetryMode::check(&subscription.retry, subscription.delivery_limit, capabilities)
        }
        Kind::Ephemeral { .. } => {
            Need::EPHEMERAL_SUBSCRIPTION.check(&**transport)?;
            subscription.retry.check_delays()
        }
    }
}

fn check_options(subscription: &Subscription) -> Result<()> {
    let invalid = |message: String| {
        let error = Error::new(ErrorKind::Invalid, "subscribe", message);
        Err(error.with_context("subscription", subscription.name()))
    };
    if subscription.handlers.is_empty() {
        return invalid("the subscription has no handler; add one with `on`".to_owned());
    }
    if subscription.on_gap.is_some() && matches!(subscription.kind, Kind::Durable { .. }) {
        return invalid("on_gap is only for ephemeral subscriptions".to_owned());
    }
    if matches!(&subscription.kind, Kind::Durable { service, .. } if service.contains('.')) {
        return invalid("the name of a service must not contain a dot".to_owned());
    }
    if subscription.partitions.is_some() && matches!(subscription.kind, Kind::Ephemeral { .. }) {
        return invalid("only a durable subscription can be ordered by key".to_owned());
    }
    if subscription.shares_queue
        && (subscription.ignores_unknown || subscription.partitions.is_some())
    {
        let why = "share_queue is only for durable subscriptions without ordered_by_key and \
                   ignore_unknown_events";
        return invalid(why.to_owned());
    }
    let queues = subscription.partitions.map_or(1, |partitions| partitions as usize);
    if let Some(problem) = subscription.batching.problem(subscription.settings, queues) {
        return invalid(problem);
    }
    if let Some(handler) = subscription.handlers.iter().find(|handler| !handler.is_valid()) {
        return invalid(format!("the event type '{}' is a pattern; use on_pattern", handler.key));
    }
    if let Some(event_type) = contested_type(&subscription.handlers) {
        return invalid(format!(
            "one handler reads earlier events of the type '{event_type}', but another would take them from it; give each its own \
             subscription, or remove the old handler, or remove `earlier` and `formerly` from the new type"
        ));
    }
    if let Kind::Durable { name, .. } = &subscription.kind
        && subscription.lacks_order()
        && let Some(why) = subscription.handlers.iter().find_map(RegisteredHandler::needs_order)
    {
        return invalid(format!(
            "{why}, so choose their order: add `.subscription({name:?}, |it| it.ordered_by_key(8))` to the service, or \
             `.subscription({name:?}, |it| it.unordered())` if events with one key may overtake each other"
        ));
    }
    Ok(())
}
