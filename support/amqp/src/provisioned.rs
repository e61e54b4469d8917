//! Topology on RabbitMQ that an operator has created.
//!
//! Queues and exchanges are looked up instead of declared, except those that end with their connection or consumer.
//! Bindings cannot be looked up over AMQP 0.9.1, and a missing one loses messages without an error. They are therefore
//! created if the user may do so, which needs no configure permission.

use std::collections::BTreeSet;

use postrider_core::{
    Action, Binding, Entity, Error, ErrorKind, Escaped, Plan, Queue, Result, Step, Target, Topology,
};

use crate::{Client, admin::Admin, is_temporary_exchange};

/// Returns the parts that cannot be provisioned, and the others.
fn split(topology: &Topology) -> (Topology, Topology) {
    let (mut own, mut provisioned) = (Topology::new(), Topology::new());
    let is_own = |queue: &Queue| queue.exclusive || queue.auto_delete;
    (own.queues, provisioned.queues) = topology.queues.iter().cloned().partition(is_own);
    (own.exchanges, provisioned.exchanges) =
        topology.exchanges.iter().cloned().partition(is_temporary_exchange);
    let has_exchange = |name: &str| own.exchanges.iter().any(|it| it.name == name);
    let has_own_end = |binding: &Binding| {
        has_exchange(&binding.exchange)
            || match &binding.target {
                Target::Queue(name) => own.queues.iter().any(|it| it.name == *name),
                Target::Exchange(name) => has_exchange(name),
            }
    };
    (own.bindings, provisioned.bindings) = topology.bindings.iter().cloned().partition(has_own_end);
    (own, provisioned)
}

/// What the user may not look up is taken to exist.
fn action_of(exists: Result<bool>) -> Result<Action> {
    match exists {
        Ok(false) => Ok(Action::Create),
        Err(error) if error.kind() != ErrorKind::Unauthorized => Err(error),
        _ => Ok(Action::Keep),
    }
}

async fn look_up(admin: &Admin<'_>, provisioned: &Topology) -> Result<Vec<Step>> {
    let mut steps = Vec::new();
    for exchange in &provisioned.exchanges {
        let action = action_of(admin.has_exchange(&exchange.name).await)?;
        steps.push(Step { entity: Entity::Exchange(exchange.clone()), action });
    }
    for queue in &provisioned.queues {
        let action = action_of(admin.queue(&queue.name).await.map(|it| it.is_some()))?;
        steps.push(Step { entity: Entity::Queue(Box::new(queue.clone())), action });
    }
    Ok(steps)
}

pub(crate) async fn plan(admin: &Admin<'_>, topology: &Topology) -> Result<Plan> {
    topology.check()?;
    let (own, provisioned) = split(topology);
    let mut steps = look_up(admin, &provisioned).await?;
    steps.extend(admin.plan(&own).await?.steps);
    let ensure = |binding| Step { entity: Entity::Binding(binding), action: Action::Ensure };
    steps.extend(provisioned.bindings.into_iter().map(ensure));
    Ok(Plan { steps })
}

/// Returns what the client restores after a lost connection.
pub(crate) async fn declare(
    client: &Client,
    admin: &Admin<'_>,
    topology: &Topology,
) -> Result<Topology> {
    topology.check()?;
    let (own, mut provisioned) = split(topology);
    let mut missing = look_up(admin, &provisioned).await?;
    missing.retain(|step| step.action == Action::Create);
    if !missing.is_empty() {
        let names: Vec<_> = missing.iter().map(|step| step.entity.to_string()).collect();
        let why = format!("the topology is provisioned, but lacks the {}", names.join(", the "));
        return Err(Error::new(ErrorKind::NotFound, "declare", why));
    }
    admin.declare(&own).await?;
    // Each refusal costs a channel or a session.
    let mut refused = BTreeSet::new();
    for binding in &provisioned.bindings {
        let is_known = client.record().topology().bindings.contains(binding);
        if refused.contains(&binding.exchange) {
            continue;
        }
        match admin.bind(binding).await {
            Err(error) if error.kind() == ErrorKind::Unauthorized => {
                refused.insert(&binding.exchange);
                if !is_known {
                    tracing::warn!(
                        exchange = &*binding.exchange, error = %Escaped(&error),
                        "bindings not checked; messages are lost without an error if one is missing"
                    );
                }
            }
            bound => bound?,
        }
    }
    for queue in std::mem::take(&mut provisioned.queues) {
        client.record().add_foreign_queue(&queue);
    }
    Ok(provisioned.and(own))
}
