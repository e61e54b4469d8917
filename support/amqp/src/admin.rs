use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use postrider_core::{
    Action, Address, Binding, Difference, Entity, Error, ErrorKind, Exchange, Plan, Queue, Result,
    Step, Target, Topology, check_name,
};
use tokio::time::timeout;

use crate::{
    Client, Connection, FoundQueue, arguments::with_existing_limit, difference, protocol::Call,
    queue_arguments, record::is_temporary_queue, replaceable::routes::Routes,
};

/// The time limit of a lookup that an operation can do without.
const OPTIONAL_LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

/// The number of queues to look up at once while pruning, so that the waits for unavailable ones overlap.
const PRUNE_BATCH: usize = 32;

/// Runs administrative calls over one connection, within one deadline.
pub(crate) struct Admin<'a> {
    connection: &'a dyn Connection,
    call: Call,
}

impl<'a> Admin<'a> {
    pub(crate) const fn new(connection: &'a dyn Connection, call: Call) -> Self {
        Self { connection, call }
    }

    const fn routes(&self) -> Routes<'a> {
        Routes { connection: self.connection, call: self.call }
    }

    pub(crate) async fn queue(&self, name: &str) -> Result<Option<FoundQueue>> {
        check_name(self.call.operation, name)?;
        if name.is_empty() {
            // In AMQP 0.9.1, the empty name is the last queue declared on the channel.
            return Ok(None);
        }
        let found =
            self.connection.find_queue(self.call, &self.connection.status().queue_name(name)).await;
        found.map_err(|error| error.with_context("queue", name.to_owned()))
    }

    /// As [`queue`](Self::queue), but does not wait for the node of the queue. `None` if that is down or slow.
    pub(crate) async fn queue_if_available(
        &self,
        name: &str,
    ) -> Option<Result<Option<FoundQueue>>> {
        let found = timeout(OPTIONAL_LOOKUP_TIMEOUT, self.queue(name)).await.ok();
        found.filter(|found| !found.as_ref().is_err_and(|it| it.kind() == ErrorKind::Unavailable))
    }

    pub(crate) async fn has_exchange(&self, name: &str) -> Result<bool> {
        check_name(self.call.operation, name)?;
        let found = self.connection.has_exchange(self.call, name).await;
        found.map_err(|error| error.with_context("exchange", name.to_owned()))
    }

    pub(crate) async fn purge(&self, name: &str) -> Result<u64> {
        check_name(self.call.operation, name)?;
        if name.is_empty() {
            let why = "the queue name is empty";
            return Err(Error::new(ErrorKind::NotFound, self.call.operation, why));
        }
        let purged =
            self.connection.purge(self.call, &self.connection.status().queue_name(name)).await;
        purged.map_err(|error| error.with_context("queue", name.to_owned()))
    }

    pub(crate) async fn declare_queue(&self, queue: &Queue) -> Result<()> {
        if queue.replaceable {
            let declared = self.routes().declare(queue).await;
            return declared.map_err(|error| error.with_context("queue", queue.name.clone()));
        }
        let version = self.connection.version();
        if queue.at_least_once_dead_letters && !version.keeps_dead_letters() {
            let why = "at-least-once dead-lettering needs RabbitMQ 3.10 or later";
            return Err(Error::new(ErrorKind::Unsupported, self.call.operation, why)
                .with_context("queue", queue.name.clone()));
        }
        let arguments = queue_arguments(queue, version);
        let mut declared = self.connection.declare_queue(self.call, queue, arguments).await;
        if let Err(error) = &declared
            && let Some(arguments) = with_existing_limit(queue, version, error.message())
        {
            declared = self.connection.declare_queue(self.call, queue, arguments).await;
            if declared.is_ok() && version.drops_at_negative_limit() {
                tracing::warn!(
                    queue = &*queue.name,
                    "RabbitMQ 3 drops messages that return to a queue with the delivery limit -1; \
                     replace it after a shovel has emptied it"
                );
            }
        }
        declared.map_err(|error| error.with_context("queue", queue.name.clone()))
    }

    pub(crate) async fn declare_exchange(&self, exchange: &Exchange) -> Result<()> {
        let declared = self.connection.declare_exchange(self.call, exchange).await;
        declared.map_err(|error| error.with_context("exchange", exchange.name.clone()))
    }

    pub(crate) async fn bind(&self, binding: &Binding) -> Result<()> {
        let bound = self.routes().bind(binding).await;
        bound.map_err(|error| error.with_context("binding", binding.to_string()))
    }

    /// Declares the replaceable queues that `topology` binds, if this connection has not restored them yet. The binding would
    /// otherwise lead to the queue on a dead node, where it cannot be removed.
    pub(crate) async fn restore_targets(&self, client: &Client, topology: &Topology) -> Result<()> {
        for binding in &topology.bindings {
            let Target::Queue(name) = &binding.target else { continue };
            let lost =
                client.record().queue(name).filter(|it| self.routes().may_be_locked(it)).cloned();
            if let Some(queue) = lost {
                self.declare_queue(&queue).await?;
            }
        }
        Ok(())
    }

    /// Declares an existing queue again. If an argument differs, the broker returns it.
    async fn plan_queue(&self, queue: &Queue) -> Result<Action> {
        if self.routes().may_be_locked(queue) || self.queue(&queue.name).await?.is_none() {
            return Ok(Action::Create);
        }
        match self.declare_queue(queue).await {
            // The broker reports a difference in `exclusive` as a lock.
            Err(error) if error.kind() == ErrorKind::Locked => {
                let difference =
                    Difference::between("exclusive", &queue.exclusive, &!queue.exclusive);
                difference.map(Action::Conflict).ok_or(error)
            }
            declared => action_of(declared),
        }
    }

    async fn plan_exchange(&self, exchange: &Exchange) -> Result<Action> {
        if !self.has_exchange(&exchange.name).await? {
            return Ok(Action::Create);
        }
        action_of(self.declare_exchange(exchange).await)
    }

    pub(crate) async fn plan(&self, topology: &Topology) -> Result<Plan> {
        for queue in &topology.queues {
            let address = Address::queue(queue.name.clone());
            self.connection.check_address(self.call.operation, &address)?;
        }
        for exchange in &topology.exchanges {
            let address = Address::exchange(exchange.name.clone(), "");
            self.connection.check_address(self.call.operation, &address)?;
        }
        if self.connection.topology_refusal(self.call.operation).is_some() {
            return self.connection.check_provisioned(self.call, topology).await;
        }
        topology.check()?;
        let mut steps = Vec::new();
        for exchange in &topology.exchanges {
            let action = self.plan_exchange(exchange).await?;
            steps.push(Step { entity: Entity::Exchange(exchange.clone()), action });
        }
        for queue in &topology.queues {
            let action = self.plan_queue(queue).await?;
            steps.push(Step { entity: Entity::Queue(Box::new(queue.clone())), action });
        }
        for binding in &topology.bindings {
            let entity = Entity::Binding(binding.clone());
            steps.push(Step { entity, action: Action::Ensure });
        }
        Ok(Plan { steps })
    }

    pub(crate) async fn declare(&self, topology: &Topology) -> Result<()> {
        // Reports conflicts before anything is changed.
        let plan = self.plan(topology).await?;
        if let Some((entity, difference)) = plan.differences().next() {
            return Err(difference.clone().into_error(entity));
        }
        // Creating a binding again is a write to the metadata of the whole cluster.
        let may_be_bound = plan.steps.iter().all(|it| it.action != Action::Create)
            && !topology.queues.iter().any(is_temporary_queue);
        for step in &plan.steps {
            match (&step.entity, &step.action) {
                (Entity::Exchange(exchange), Action::Create) => {
                    self.declare_exchange(exchange).await?;
                }
                (Entity::Queue(queue), Action::Create) => {
                    self.routes().remove_inlet(&queue.name).await?;
                    self.declare_queue(queue).await?;
                }
                (Entity::Binding(binding), Action::Ensure)
                    if may_be_bound && self.routes().shows(binding).await => {}
                (Entity::Binding(binding), Action::Ensure) => self.bind(binding).await?,
                _ => {}
            }
        }
        Ok(())
    }

    /// Also deletes queues whose node is down, whose lookups the broker does not answer.
    pub(crate) async fn remove(&self, topology: &Topology) -> Result<()> {
        let Self { connection, call } = self;
        for queue in &topology.queues {
            check_name(call.operation, &queue.name)?;
        }
        let is_removed_with_queue = |binding: &Binding| match &binding.target {
            Target::Queue(name) => {
                name.is_empty() || topology.queues.iter().any(|queue| queue.name == *name)
            }
            Target::Exchange(_) => false,
        };
        // Deletes nothing if a queue is locked. If its deletion is the first change, that reports the lock.
        let skipped = usize::from(topology.bindings.iter().all(is_removed_with_queue));
        let queues = topology.queues.iter().skip(skipped);
        for found in join_all(queues.map(|queue| self.queue_if_available(&queue.name))).await {
            found.transpose()?;
        }
        for binding in &topology.bindings {
            binding.check()?;
            if !is_removed_with_queue(binding) {
                let removed = if_found(self.routes().unbind(binding).await);
                removed.map_err(|error| error.with_context("binding", binding.to_string()))?;
            }
        }
        for queue in topology.queues.iter().filter(|queue| !queue.name.is_empty()) {
            self.routes().remove_inlet(&queue.name).await?;
            let name = connection.status().queue_name(&queue.name);
            let deleted = if_found(connection.delete_queue(*call, &name).await);
            deleted.map_err(|error| error.with_context("queue", queue.name.clone()))?;
        }
        for exchange in &topology.exchanges {
            exchange.check()?;
            let deleted = if_found(connection.delete_exchange(*call, &exchange.name).await);
            deleted.map_err(|error| error.with_context("exchange", exchange.name.clone()))?;
        }
        Ok(())
    }
}

fn if_found(outcome: Result<()>) -> Result<()> {
    match outcome {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

fn action_of(declared: Result<()>) -> Result<Action> {
    match declared {
        Ok(()) => Ok(Action::Keep),
        Err(error) if error.kind() == ErrorKind::Mismatch => match difference(error.message()) {
            Some(difference) => Ok(Action::Conflict(difference)),
            None => Err(error),
        },
        Err(error) => Err(error),
    }
}

/// Deleted resources must not be restored after a lost connection.
pub(crate) async fn prune_record(client: &Client, connection: &Arc<dyn Connection>) -> Result<()> {
    let admin = Admin::new(&**connection, client.call("declare"));
    let recorded = client.record().topology().clone();
    for exchange in &recorded.exchanges {
        if !admin.has_exchange(&exchange.name).await? {
            client.record().remove_exchange(&exchange.name);
        }
    }
    for queues in recorded.queues.chunks(PRUNE_BATCH) {
        let admin = &admin;
        let pruning = queues.iter().map(|queue| async move {
            if matches!(admin.queue_if_available(&queue.name).await, Some(Ok(None))) {
                client.record().remove_queue(&queue.name);
            }
        });
        join_all(pruning).await;
    }
    client.record().set_pruned();
    Ok(())
}
