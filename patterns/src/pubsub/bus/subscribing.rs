//! Starts the subscriptions of a bus.

use std::{future, sync::Arc};

use postrider_core::{Address, Envelope, Existing, PublisherExt, Result, Topology};
use tokio_util::sync::CancellationToken;

use super::{EventBus, Inner};
use crate::{
    background::spawn_boxed,
    consumer::{
        ConsumedQueue, ConsumerPlan, Counters, DeadLetterWriter, HandlerRunner, RetryMode, Runner,
        Running, Turns,
    },
    dead_letters::{DeadLetters, drain_request},
    error::PublishError,
    io::{declare, declare_quietly, keep_bound},
    message::headers,
    middleware::Defaults,
    pubsub::{
        Subscription,
        gap::{self, GapHandler},
        ordering::{BlockedKeys, Order, PartitionSource, run_in_order},
        partitions,
        subscriber::Subscriber,
        subscription::Kind,
        topology::{self, SubscriptionQueues},
    },
};

impl EventBus {
    pub(crate) fn plan(&self, subscription: &Subscription) -> Result<ConsumerPlan> {
        topology::plan(subscription, &self.inner()?.transport)
    }

    /// Declares the queues of a subscription if it is durable, so that it receives events before it starts.
    pub(crate) fn declare_durable(
        &self,
        subscription: &Subscription,
    ) -> impl Future<Output = Result<()>> + use<> {
        let prepared = self.inner().and_then(|inner| {
            let (queues, topology) = inner.queues(subscription)?;
            let migration = topology::migration(subscription, &queues.queue);
            Ok((Arc::clone(inner), queues, topology, migration))
        });
        async move {
            let (inner, queues, topology, migration) = prepared?;
            let Some(migration) = migration else { return Ok(()) };
            queues.check_earlier(&*inner.transport, &inner.naming, migration).await?;
            declare_quietly(&*inner.transport, &inner.naming, &topology).await
        }
    }

    /// Requests that the dead letters of a blocked key are handled again, in order. The key is unblocked when all
    /// of them were handled. Only for subscriptions that are [ordered by key](Subscription::ordered_by_key).
    ///
    /// The request is queued in the partition of the key, and this method returns when the broker has stored it. If
    /// an event fails again, it and the later ones stay in the dead-letter queue, and the key stays blocked.
    ///
    /// A drain of many keys uses half of the handlers, so other keys continue.
    ///
    /// Not cancellation safe: if the future is dropped, the request may have been sent.
    ///
    /// # Errors
    ///
    /// [`PublishError`], with [`ErrorKind::Unroutable`](postrider_core::ErrorKind::Unroutable) or
    /// [`ErrorKind::NotFound`](postrider_core::ErrorKind::NotFound) if the subscription does not exist.
    pub async fn drain_key(
        &self,
        service: &str,
        subscription: &str,
        key: &str,
    ) -> Result<(), PublishError> {
        let exchange = self.inner()?.naming.durable_subscription_queue(service, subscription);
        // Events of plain AMQP clients have no slot and are in the first partition, so that partition gets a
        // request, too.
        let without_slot = drain_request(key);
        let mut with_slot = without_slot.clone();
        with_slot.headers.set(headers::KEY_SLOT, partitions::slot(key));
        for request in [with_slot, without_slot] {
            let request = Envelope::new(Address::exchange(exchange.clone(), ""), request);
            self.inner()?.plain_publisher.publish(request).await?;
        }
        Ok(())
    }

    /// Declares the queue of a subscription and starts to handle its events.
    ///
    /// Not cancellation safe: if the future is dropped, the queue may have been declared and store events.
    ///
    /// Prefer `ServiceBuilder::event`, which starts and stops the subscription with its service.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::Invalid`] for a subscription without handlers, an event type with wildcards, a middleware
    ///   that was added twice but [must not be](crate::Middleware::resource_id), or options out of range. Also if it must
    ///   [choose an order](Subscription::unordered), or if one handler converts the events of another.
    /// - [`ErrorKind::Unsupported`] if the broker does not support the retry policy.
    /// - [`ErrorKind::Mismatch`] if the subscription exists with another ordering, and needs a [`Migration`](crate::pubsub::Migration),
    ///   or if its existing queue or exchange cannot be adopted.
    /// - Errors of [`Transport::declare`](postrider_core::Transport::declare) and
    ///   [`Transport::consumer`](postrider_core::Transport::consumer).
    ///
    /// [`ErrorKind::Invalid`]: postrider_core::ErrorKind::Invalid
    /// [`ErrorKind::Unsupported`]: postrider_core::ErrorKind::Unsupported
    /// [`ErrorKind::Mismatch`]: postrider_core::ErrorKind::Mismatch
    pub async fn subscribe(&self, subscription: Subscription) -> Result<Running> {
        self.inner()?.subscribe(subscription).await
    }
}

impl Inner {
    fn queues(&self, subscription: &Subscription) -> Result<(SubscriptionQueues, Topology)> {
        topology::check(subscription, &self.transport)?;
        let id = || self.transport.env().new_id().to_string();
        let capabilities = self.transport.capabilities();
        let queues = SubscriptionQueues::new(subscription, &self.naming, capabilities, id)?;
        let topology = queues.topology(subscription, &self.naming);
        Ok((queues, topology))
    }

    async fn subscribe(&self, mut subscription: Subscription) -> Result<Running> {
        let (env, capabilities) = (self.transport.env(), self.transport.capabilities());
        let (queues, topology) = self.queues(&subscription)?;
        let is_ephemeral = matches!(subscription.kind, Kind::Ephemeral { .. });
        // Listen before the queue exists, so that no lost connection is missed.
        let events = is_ephemeral.then(|| self.transport.events());
        if let Some(migration) = topology::migration(&subscription, &queues.queue) {
            queues.check_earlier(&*self.transport, &self.naming, migration).await?;
        }
        let declared = declare(&*self.transport, &self.naming, &topology).await?;
        let (ended, interval) =
            (CancellationToken::new(), Defaults::of(&self.transport).check_interval());
        let background = ended.clone().drop_guard();
        keep_bound(&self.transport, Arc::clone(&self.watch), topology, interval, &ended).await;
        let SubscriptionQueues { queue, source_queue, retry_mode, partitions } = queues;
        if let Some(events) = events {
            let handler =
                subscription.on_gap.take().unwrap_or_else(|| log_gaps(source_queue.clone()));
            spawn_boxed(gap::report(events, queue.clone(), env.clone(), handler, ended));
        }
        let (key_failure, delivery_limit) = (subscription.key_failure, subscription.delivery_limit);
        let mut settings =
            subscription.settings.on_queue((&declared, &queue), &subscription.retry, capabilities);
        if retry_mode == RetryMode::ByCaller {
            settings.adapts_prefetch = settings.prefetch.is_none();
            settings.max_failures = subscription.batching.max_failures(
                &subscription.retry,
                delivery_limit,
                capabilities,
            );
        }
        let mut ordered = None;
        if let Some(partitions) = partitions {
            let losses = self.transport.events();
            let opening =
                PartitionSource::open(&self.transport, partitions.queues(), &mut settings);
            ordered = Some((opening.await?, losses, partitions));
        }
        let lacks_order = subscription.lacks_order();
        subscription.start_batches(settings);
        let counters = Arc::new(Counters::on(&*self.transport, &queue));
        let limits = self.limits;
        let process = Subscriber {
            handlers: subscription.handlers,
            lacks_order,
            ignores_unknown: subscription.ignores_unknown
                || (declared.broadcasts(&self.exchange) && !subscription.shares_queue),
            decoding: subscription.decoding.clone(),
            shares_queue: subscription.shares_queue,
            limits,
            middleware: subscription
                .middleware
                .inside(&Defaults::of(&self.transport).middleware)
                .on(&self.transport),
            handler_runner: HandlerRunner::new(
                subscription.retry,
                env.clone(),
                retry_mode,
                settings.handler_timeout,
            ),
            env: env.clone(),
            counters: Arc::clone(&counters),
            _background: background,
        };
        let mut dead_letters = self.dead_letter_writer(&source_queue, &counters);
        if ordered.is_some() {
            // Each partition has its own dead-letter queue.
            dead_letters.stop_watching();
        }
        let mut runner = Runner::new(process, dead_letters, settings);
        let (decoding, batches) = (subscription.decoding, subscription.batching.early_flush());
        let key = Box::new(move |envelope: &_| partitions::key_of(envelope, &decoding, limits));
        let Some(((source, consumer), losses, partitions)) = ordered else {
            if !is_ephemeral {
                runner.set_aside_unhandled(&self.naming, &queue, delivery_limit);
            } else if !subscription.is_unordered {
                runner.turns = Some(Turns::new(key, batches));
            }
            return runner.start(&self.transport, &queue).await;
        };
        let with_dead_letters =
            |it: &String| ConsumedQueue::new(it, Some(self.naming.dead_letter_queue(it)));
        counters.consumes(partitions.queues().iter().map(with_dead_letters));
        let blocked_keys = |queue: &String| {
            let dead_letters = DeadLetters::of(&self.transport, queue.clone());
            let writer = self.dead_letter_writer(queue, &counters);
            let found = declared.foreign_queue(queue).and_then(Existing::found);
            let delivery_limit = found.and_then(|it| it.delivery_limit).unwrap_or(delivery_limit);
            let obstacles = counters.obstacles.clone();
            let blocked_keys =
                BlockedKeys::new(dead_letters, writer, obstacles, key_failure, delivery_limit);
            (queue.clone(), Arc::new(blocked_keys))
        };
        let order = Order {
            source,
            batches,
            key,
            partitions: partitions.queues().iter().map(blocked_keys).collect(),
        };
        runner.admit(&self.transport).await?;
        Ok(run_in_order(runner, consumer, losses, order, &queue))
    }

    fn dead_letter_writer(&self, queue: &str, counters: &Arc<Counters>) -> DeadLetterWriter {
        let publisher = Arc::clone(&self.plain_publisher);
        DeadLetterWriter::new(&self.transport, publisher, &self.naming, queue, counters)
    }
}

fn log_gaps(subscription: String) -> GapHandler {
    Arc::new(move |gap| {
        tracing::warn!(
            subscription,
            cause = gap.cause,
            "events may have been missed during a lost connection"
        );
        Box::pin(future::ready(Ok(())))
    })
}
