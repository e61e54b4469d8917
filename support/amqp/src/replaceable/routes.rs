//! Declaring, binding and deleting replaceable queues.

use std::{sync::Arc, time::Duration};

use postrider_core::{Binding, ErrorKind, Escaped, Exchange, Queue, Result, Target};
use tokio::time::sleep;

use super::names::{Anchor, Route, sibling};
use crate::{Call, Connection, is_about_unavailable_queue, queue_arguments};

/// A living node needs a moment to delete the queues of a lost connection. Together, the pauses are shorter than the
/// time for which publishing waits for restored queues.
const UNLOCK_ATTEMPTS: u32 = 5;
const UNLOCK_PAUSE: Duration = Duration::from_millis(100);

const INLETS: [Anchor; 2] = [Anchor::Queue, Anchor::Lease];

fn inlet(queue: &str, anchor: Anchor) -> String {
    sibling(queue, if anchor == Anchor::Lease { "leased inlet" } else { "inlet" })
}

fn to_inlet(binding: &Binding, queue: &str, anchor: Anchor) -> Binding {
    to(binding, Target::Exchange(inlet(queue, anchor).into()))
}

/// Runs calls for replaceable queues, within one deadline. Its methods take declared names.
#[derive(Clone, Copy)]
pub(crate) struct Routes<'a> {
    pub(crate) connection: &'a dyn Connection,
    pub(crate) call: Call,
}

impl Routes<'_> {
    /// Whether an earlier connection may have left the queue behind.
    pub(crate) fn may_be_locked(self, queue: &Queue) -> bool {
        let status = self.connection.status();
        queue.replaceable && status.epoch() > 1 && !status.replaceable().contains(&queue.name)
    }

    pub(crate) async fn declare(self, queue: &Queue) -> Result<()> {
        let queues = self.connection.status().replaceable();
        let entry = queues.add(&queue.name);
        let mut route = entry.route.lock().await;
        // If the queue was deleted, so was its outlet.
        route.anchor = Anchor::None;
        if let Some(name) = entry.name.get() {
            return self.declare_as(queue, name).await;
        }
        let name = if self.may_be_locked(queue) {
            route.has_inlet = self.connection.version().keeps_unreachable_queues();
            self.cut(&queue.name, &mut route).await?;
            self.declare_or_replace(queue).await?
        } else {
            self.declare_as(queue, &queue.name).await?;
            Arc::from(&*queue.name)
        };
        entry.name.get_or_init(|| name);
        Ok(())
    }

    async fn declare_as(self, queue: &Queue, name: &str) -> Result<()> {
        let mut queue = queue.clone();
        queue.name = name.to_owned().into();
        let arguments = queue_arguments(&queue, self.connection.version());
        self.connection.declare_queue(self.call, &queue, arguments).await
    }

    /// Prefers the declared name, which other clients may know.
    async fn declare_or_replace(self, queue: &Queue) -> Result<Arc<str>> {
        let mut attempts = 0;
        let locked = loop {
            let Err(error) = self.declare_as(queue, &queue.name).await else {
                return Ok(Arc::from(&*queue.name));
            };
            if error.kind() != ErrorKind::Locked && !is_about_unavailable_queue(error.message()) {
                return Err(error);
            }
            attempts += 1;
            if attempts == UNLOCK_ATTEMPTS {
                break error;
            }
            sleep(UNLOCK_PAUSE).await;
        };
        let status = self.connection.status();
        let name = sibling(&queue.name, &format!("queue {}", status.epoch()));
        match self.declare_as(queue, &name).await {
            Err(error) if error.kind() == ErrorKind::Unauthorized => return Err(locked),
            declared => declared?,
        }
        tracing::info!(queue = &*queue.name, name, "locked queue replaced");
        status.replaceable().set_replaced();
        Ok(name.into())
    }

    /// Whether any binding is known to exist.
    pub(crate) async fn shows(self, binding: &Binding) -> bool {
        let Self { connection, call } = self;
        if let Target::Queue(queue) = &binding.target
            && let Some(entry) = connection.status().replaceable().get(queue)
            && connection.version().keeps_unreachable_queues()
        {
            let route = entry.route.lock().await;
            return route.anchor != Anchor::None
                && route.bindings.contains(binding)
                && connection.shows_binding(call, &to_inlet(binding, queue, route.anchor)).await;
        }
        connection.shows_binding(call, binding).await
    }

    /// Creates any binding.
    pub(crate) async fn bind(self, binding: &Binding) -> Result<()> {
        let Self { connection, call } = self;
        let Target::Queue(queue) = &binding.target else {
            return connection.bind(call, binding).await;
        };
        let entry = connection.status().replaceable().get(queue);
        let Some((entry, name)) = entry.as_ref().and_then(|it| Some((it, it.name.get()?))) else {
            return connection.bind(call, binding).await;
        };
        if connection.version().keeps_unreachable_queues() {
            let mut route = entry.route.lock().await;
            let routed = async {
                self.complete(queue, name, &mut route).await?;
                if !route.bindings.contains(binding) {
                    route.bindings.push(binding.clone());
                }
                connection.bind(call, &to_inlet(binding, queue, route.anchor)).await
            };
            match routed.await {
                Err(error) if error.kind() == ErrorKind::Unauthorized => tracing::warn!(
                    queue = &**queue, error = %Escaped(&error),
                    "binding a temporary queue directly; publishers fail while its node is down"
                ),
                routed => return routed,
            }
        }
        connection.bind(call, &to(binding, Target::Queue(name.to_string().into()))).await
    }

    /// Declares the inlet and the outlet. Each is bound at once, because only then the broker deletes it.
    async fn complete(self, queue: &str, name: &str, route: &mut Route) -> Result<()> {
        if route.anchor != Anchor::None {
            return Ok(());
        }
        let Self { connection, call } = self;
        let outlet = Exchange::fanout(name.to_owned()).auto_delete().internal();
        connection.declare_exchange(call, &outlet).await?;
        connection.bind(call, &Binding::queue(name.to_owned(), name.to_owned(), "")).await?;
        route.has_inlet = true;
        self.declare_inlet(inlet(queue, Anchor::Queue), name, name).await?;
        route.anchor = Anchor::Queue;
        connection.status().replaceable().changed.notify_one();
        Ok(())
    }

    async fn declare_inlet(self, inlet: String, outlet: &str, anchor: &str) -> Result<()> {
        let Self { connection, call } = self;
        let exchange = Exchange::direct(inlet.clone()).auto_delete().internal();
        connection.declare_exchange(call, &exchange.with_alternate(outlet.to_owned())).await?;
        connection.bind(call, &Binding::queue(inlet.clone(), anchor.to_owned(), inlet)).await
    }

    /// Adds the second inlet. While a queue has both, it still receives each message once.
    pub(super) async fn add_leased_inlet(
        self,
        queue: &str,
        name: &str,
        lease: &str,
        route: &mut Route,
    ) -> Result<()> {
        self.declare_inlet(inlet(queue, Anchor::Lease), name, lease).await?;
        for binding in &route.bindings {
            let binding = to_inlet(binding, queue, Anchor::Lease);
            if_present(self.connection.bind(self.call, &binding).await)?;
        }
        route.anchor = Anchor::Lease;
        Ok(())
    }

    pub(super) async fn delete_inlet(self, queue: &str, anchor: Anchor) -> Result<()> {
        if_present(self.connection.delete_exchange(self.call, &inlet(queue, anchor)).await)
    }

    /// Removes any binding.
    pub(crate) async fn unbind(self, binding: &Binding) -> Result<()> {
        let Self { connection, call } = self;
        let Target::Queue(queue) = &binding.target else {
            return connection.unbind(call, binding).await;
        };
        if let Some(entry) = connection.status().replaceable().get(queue) {
            let mut route = entry.route.lock().await;
            route.bindings.retain(|other| other != binding);
            for anchor in INLETS.into_iter().filter(|_| route.has_inlet) {
                if_present(connection.unbind(call, &to_inlet(binding, queue, anchor)).await)?;
            }
        }
        let name = connection.status().queue_name(queue).into_owned();
        connection.unbind(call, &to(binding, Target::Queue(name.into()))).await
    }

    /// Removes the bindings that outlast a deleted queue, if it is replaceable.
    pub(crate) async fn remove_inlet(self, queue: &str) -> Result<()> {
        let Some(entry) = self.connection.status().replaceable().get(queue) else { return Ok(()) };
        self.cut(queue, &mut *entry.route.lock().await).await
    }

    pub(super) async fn cut(self, queue: &str, route: &mut Route) -> Result<()> {
        for anchor in INLETS.into_iter().filter(|_| route.has_inlet) {
            self.delete_inlet(queue, anchor).await?;
        }
        *route = Route::default();
        Ok(())
    }
}

fn to(binding: &Binding, target: Target) -> Binding {
    let mut binding = binding.clone();
    binding.target = target;
    binding
}

/// A user without the permission for an inlet has not declared one.
fn if_present(outcome: Result<()>) -> Result<()> {
    match outcome {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Unauthorized) => {
            Ok(())
        }
        other => other,
    }
}
