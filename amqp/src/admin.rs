use std::sync::Arc;

use postrider_core::{
    Action, Address, Difference, Entity, Error, ErrorKind, Exchange, Plan, Queue, Result, Step,
    Target, Topology, check_name,
};

use crate::{
    Client, Connection, FoundQueue, arguments::with_existing_limit, difference, protocol::Call,
    queue_arguments,
};

/// Runs administrative calls over one connection, within one deadline.
pub(crate) struct Admin<'a> {
    connection: &'a dyn Connection,
    call: Call,
}

impl<'a> Admin<'a> {
    pub(crate) const fn new(connection: &'a dyn Connection, call: Call) -> Self {
        Self { connection, call }
    }

    pub(crate) async fn queue(&self, name: &str) -> Result<Option<FoundQueue>> {
        check_name(self.call.operation, name)?;
        if name.is_empty() {
            // In AMQP 0.9.1, the empty name is the last queue declared on the channel.
            return Ok(None);
        }
        let found = self.connection.find_queue(self.call, name).await;
        found.map_err(|error| error.with_context("queue", name.to_owned()))
    }

    async fn has_exchange(&self, name: &str) -> Result<bool> {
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
        let purged = self.connection.purge(self.call, name).await;
        purged.map_err(|error| error.with_context("queue", name.to_owned()))
    }

    pub(crate) async fn declare_queue(&self, queue: &Queue) -> Result<()> {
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
                     move its messages away and delete it"
                );
            }
        }
        declared.map_err(|error| error.with_context("queue", queue.name.clone()))
    }

    pub(crate) async fn declare_exchange(&self, exchange: &Exchange) -> Result<()> {
        let declared = self.connection.declare_exchange(self.call, exchange).await;
        declared.map_err(|error| error.with_context("exchange", exchange.name.clone()))
    }

    pub(crate) async fn bind(&self, binding: &postrider_core::Binding) -> Result<()> {
        let bound = self.connection.bind(self.call, binding).await;
        bound.map_err(|error| error.with_context("binding", binding.to_string()))
    }

    /// Declares an existing queue again. If an argument differs, the broker returns it.
    async fn plan_queue(&self, queue: &Queue) -> Result<Action> {
        if self.queue(&queue.name).await?.is_none() {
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
        for step in &plan.steps {
            match (&step.entity, &step.action) {
                (Entity::Exchange(exchange), Action::Create) => {
                    self.declare_exchange(exchange).await?;
                }
                (Entity::Queue(queue), Action::Create) => self.declare_queue(queue).await?,
                (Entity::Binding(binding), Action::Ensure) => self.bind(binding).await?,
                _ => {}
            }
        }
        Ok(())
    }

    pub(crate) async fn remove(&self, topology: &Topology) -> Result<()> {
        // Deletes nothing if a queue is locked.
        for queue in &topology.queues {
            self.queue(&queue.name).await?;
        }
        let Self { connection, call } = self;
        for binding in &topology.bindings {
            binding.check()?;
            if !matches!(&binding.target, Target::Queue(queue) if queue.is_empty()) {
                let removed = if_found(connection.unbind(*call, binding).await);
                removed.map_err(|error| error.with_context("binding", binding.to_string()))?;
            }
        }
        for queue in topology.queues.iter().filter(|queue| !queue.name.is_empty()) {
            let deleted = if_found(connection.delete_queue(*call, &queue.name).await);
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
    for queue in &recorded.queues {
        if admin.queue(&queue.name).await?.is_none() {
            client.record().remove_queue(&queue.name);
        }
    }
    client.record().set_pruned();
    Ok(())
}
