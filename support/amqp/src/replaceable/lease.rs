//! The lease of a connection, and the removal of inlets that it keeps for deleted queues.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use postrider_core::{ConsumerOptions, Error, ErrorKind, Escaped, Queue, Result};
use tokio::time::{Instant, sleep, timeout};

use super::{
    lease_names::LeaseNames,
    names::{Anchor, Route},
    routes::Routes,
};
use crate::{
    Client, ClientHandle, Connection, ConsumerState,
    admin::Admin,
    consumer::Deliveries,
    recovery::{missing_queue, restore_queue},
};

/// The time without a consumer. RabbitMQ checks it every 5 seconds.
const EXPIRY: Duration = Duration::from_secs(3);

/// A lease whose declaration takes longer is not consumed. RabbitMQ closes an AMQP 0.9.1 connection that starts to
/// consume a quorum queue while it expires.
const MAX_DECLARE_TIME: Duration = Duration::from_secs(2);

/// Spares short programs the quorum queue.
const FIRST_CHECK: Duration = Duration::from_secs(1);

const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// How long a queue has both inlets, for messages that the broker is routing to the first one.
const OVERLAP: Duration = Duration::from_millis(500);

struct Lease {
    queue: String,
    _consumer: Deliveries,
}

struct Keeper<'a> {
    client: &'a Arc<Client>,
    connection: &'a Arc<dyn Connection>,
    lease: Option<Lease>,
    names: &'a mut LeaseNames,
    is_refused: bool,
    /// Queues whose first inlet is still to be deleted.
    replaced: Vec<String>,
}

/// Never returns. Drop the future when the connection is lost.
pub(crate) async fn keep(
    client: &Arc<Client>,
    connection: &Arc<dyn Connection>,
    names: &mut LeaseNames,
) {
    let queues = connection.status().replaceable();
    let mut keeper =
        Keeper { client, connection, lease: None, names, is_refused: false, replaced: Vec::new() };
    loop {
        if queues.declared_names().is_empty() {
            queues.changed.notified().await;
        } else {
            let _unchanged = timeout(CHECK_INTERVAL - FIRST_CHECK, queues.changed.notified()).await;
        }
        sleep(FIRST_CHECK).await;
        if let Err(error) = keeper.check().await {
            tracing::debug!(error = %Escaped(&error), "cannot check the lease of temporary queues");
        }
    }
}

impl Drop for Keeper<'_> {
    fn drop(&mut self) {
        self.leave();
    }
}

impl Keeper<'_> {
    fn leave(&mut self) {
        if self.lease.take().is_some() {
            self.names.left_at = Some(self.client.env().now());
        }
    }

    fn routes(&self) -> Routes<'_> {
        Routes { connection: &**self.connection, call: self.client.call("lease") }
    }

    fn admin(&self) -> Admin<'_> {
        Admin::new(&**self.connection, self.client.call("lease"))
    }

    async fn check(&mut self) -> Result<()> {
        self.forget_deleted().await?;
        if let Some(lease) = &self.lease
            && self.admin().queue(&lease.queue).await?.is_none()
        {
            self.lease = None;
            self.restore_bindings().await;
        }
        for queue in self.queues_with(|route| route.anchor == Anchor::Queue).await {
            if self.lease.is_none() && !self.is_refused {
                self.acquire(&queue).await?;
            }
            self.add_leased_inlet(&queue).await?;
            self.replaced.push(queue);
        }
        if !self.replaced.is_empty() {
            sleep(OVERLAP).await;
        }
        while let Some(queue) = self.replaced.last() {
            self.delete_first_inlet(queue).await?;
            self.replaced.pop();
        }
        Ok(())
    }

    async fn queues_with(&self, matches: fn(&Route) -> bool) -> Vec<String> {
        let queues = self.connection.status().replaceable();
        let mut found = Vec::new();
        for queue in queues.declared_names() {
            if let Some(entry) = queues.get(&queue)
                && matches(&*entry.route.lock().await)
            {
                found.push(queue);
            }
        }
        found
    }

    /// The broker deletes an auto-delete queue with its consumer, and does not report it.
    async fn forget_deleted(&mut self) -> Result<()> {
        let queues = self.connection.status().replaceable();
        let mut needs_lease = false;
        for queue in queues.declared_names() {
            let Some(entry) = queues.get(&queue) else { continue };
            let mut route = entry.route.lock().await;
            let is_consumed =
                self.client.consumers().iter().any(|it| **it.queue() == queue && !it.has_ended());
            if entry.name.get().is_none() {
                queues.forget(&queue, &entry);
            } else if !is_consumed && self.admin().queue(&queue).await?.is_none() {
                self.routes().cut(&queue, &mut route).await?;
                self.client.record().remove_queue(&queue);
                queues.forget(&queue, &entry);
            }
            needs_lease |= route.has_inlet;
        }
        if !needs_lease {
            self.leave();
        }
        Ok(())
    }

    /// The lease expires while the node of this connection is cut off from the majority.
    async fn restore_bindings(&self) {
        let why = "the bindings were deleted while the node was cut off from its cluster";
        let error = Error::new(ErrorKind::Unavailable, "lease", why);
        let queues = self.queues_with(|route| route.has_inlet).await;
        for queue in &queues {
            self.client.set_missing(&missing_queue(queue), &error);
        }
        join_all(queues.iter().map(|it| restore_queue(self.client, self.connection, it))).await;
    }

    /// Returns the last lease if it will not expire in a moment, and since when it has no consumer. Declaring it again would
    /// not postpone its expiry.
    async fn last_lease(&mut self) -> Result<Option<(String, Instant)>> {
        let Some((queue, left_at)) = self.names.take_left(self.connection.status().node()) else {
            return Ok(None);
        };
        let now = self.client.env().now();
        let Some(found) = self.admin().queue(&queue).await? else { return Ok(None) };
        // The broker may not have noticed the end of the old connection.
        let unused_since = if found.info.consumers > 0 { now } else { left_at };
        Ok((now - unused_since < MAX_DECLARE_TIME).then_some((queue, unused_since)))
    }

    /// The lease is named after the queue `like`.
    async fn acquire(&mut self, like: &str) -> Result<()> {
        let (env, node) = (self.client.env(), self.connection.status().node());
        let (queue, unused_since) = match self.last_lease().await? {
            Some(last) => last,
            None => (self.names.next(like, node, env.now()), env.now()),
        };
        match self.declare_and_consume(&queue, unused_since).await {
            Ok(consumer) => self.lease = Some(Lease { queue, _consumer: consumer }),
            Err(error) if error.is_retryable() || error.kind() == ErrorKind::NotFound => {
                return Err(error);
            }
            Err(error) => {
                self.is_refused = true;
                tracing::warn!(
                    error = %Escaped(&error),
                    "cannot declare the lease of temporary queues; if this process ends together with its \
                     node, publishers fail until the node returns"
                );
            }
        }
        Ok(())
    }

    async fn declare_and_consume(&self, queue: &str, unused_since: Instant) -> Result<Deliveries> {
        let lease = Queue::durable(queue.to_owned()).with_expires(EXPIRY);
        let env = self.client.env();
        let check_age = |limit| match env.now() - unused_since < limit {
            true => Ok(()),
            false => {
                Err(Error::new(ErrorKind::TimedOut, "lease", "the new lease may have expired"))
            }
        };
        self.admin().declare_queue(&lease).await?;
        check_age(MAX_DECLARE_TIME)?;
        let handle = Arc::new(ClientHandle::internal(self.client.clone()));
        let options = ConsumerOptions::default().with_prefetch(1);
        let state = ConsumerState::new(&handle, queue, options, None);
        let consumer = Deliveries::new(handle, state.clone());
        self.connection.clone().consume(self.client.call("lease"), &state).await?;
        // While a node is frozen, an expired queue can be consumed until the broker has deleted it.
        check_age(EXPIRY)?;
        Ok(consumer)
    }

    async fn add_leased_inlet(&self, queue: &str) -> Result<()> {
        let entry = self.connection.status().replaceable().get(queue);
        let (Some(lease), Some(entry)) = (&self.lease, entry) else { return Ok(()) };
        let mut route = entry.route.lock().await;
        let (Anchor::Queue, Some(name)) = (route.anchor, entry.name.get()) else { return Ok(()) };
        self.routes().add_leased_inlet(queue, name, &lease.queue, &mut route).await
    }

    async fn delete_first_inlet(&self, queue: &str) -> Result<()> {
        let Some(entry) = self.connection.status().replaceable().get(queue) else { return Ok(()) };
        let route = entry.route.lock().await;
        if route.anchor != Anchor::Lease {
            return Ok(());
        }
        self.routes().delete_inlet(queue, Anchor::Queue).await
    }
}
