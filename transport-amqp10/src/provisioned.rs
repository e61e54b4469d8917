//! Topology that can only be checked, because the broker cannot declare it over AMQP 1.0.

use std::time::Duration;

use fe2o3_amqp::{Receiver, Sender, link::CreditMode};
use postrider_amqp::{Call, is_temporary_exchange};
use postrider_core::{
    Action, Address, Entity, Error, ErrorKind, Plan, Result, Step, Topology, check_name,
};
use tokio::time::timeout;

use crate::{
    connection::Amqp10Connection,
    error::{receiver_error, sender_error},
    sessions::SessionSlot,
};

const DETACH_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) fn unsupported(operation: &'static str) -> Error {
    let why = "this broker cannot count, purge or delete queues over AMQP 1.0; use its own tools";
    Error::new(ErrorKind::Unsupported, operation, why)
}

/// Checks that queues and exchanges exist. Bindings cannot be checked.
pub(crate) async fn plan(
    connection: &Amqp10Connection,
    call: Call,
    topology: &Topology,
) -> Result<Plan> {
    let dialect = connection.dialect();
    if !dialect.unmanaged().is_some_and(|broker| broker.is_provisioned) {
        let why = "this broker cannot declare queues over AMQP 1.0; create them with its own tools, and \
                   add `topology=provisioned` to the URL to check them";
        return Err(Error::new(ErrorKind::Unsupported, call.operation, why));
    }
    topology.check()?;
    let temporary = |name: &str| {
        let why = "exclusive and auto-delete entities cannot be provisioned";
        let error = Error::new(ErrorKind::Unsupported, call.operation, why);
        Err(error.with_context("name", name.to_owned()))
    };
    let mut steps = Vec::new();
    for exchange in &topology.exchanges {
        if is_temporary_exchange(exchange) {
            return temporary(&exchange.name);
        }
        let address = Address::exchange(exchange.name.clone(), "");
        probe(connection, call, &dialect.target(&address)).await?;
        steps.push(Step { entity: Entity::Exchange(exchange.clone()), action: Action::Keep });
    }
    for queue in &topology.queues {
        if queue.exclusive || queue.auto_delete {
            return temporary(&queue.name);
        }
        check_name(call.operation, &queue.name)?;
        let address = Address::queue(queue.name.clone());
        probe(connection, call, &dialect.target(&address)).await?;
        steps.push(Step { entity: Entity::Queue(Box::new(queue.clone())), action: Action::Keep });
    }
    for binding in &topology.bindings {
        steps.push(Step { entity: Entity::Binding(binding.clone()), action: Action::Keep });
    }
    Ok(Plan { steps })
}

/// A refused link could end the session of its consumer.
pub(crate) async fn check_queue(
    connection: &Amqp10Connection,
    call: Call,
    queue: &str,
) -> Result<()> {
    if !connection.dialect().refusal_ends_session() {
        return Ok(());
    }
    probe(connection, call, &connection.dialect().queue(queue)).await
}

/// Checks an address by attaching a link. A receiving link would briefly be a consumer, so it is used only if a sending
/// link is always accepted.
///
/// # Errors
///
/// [`ErrorKind::NotFound`] if the address does not exist, and the errors of attaching a link.
pub(crate) async fn probe(connection: &Amqp10Connection, call: Call, target: &str) -> Result<()> {
    let in_context = |error: Error| error.with_context("address", target.to_owned());
    let operation = call.operation;
    let slot = connection.probing_slot(call).await.map_err(in_context)?;
    let name = format!("postrider {}", connection.env().new_id().simple());
    let probing = async {
        if connection.dialect().drops_messages_to_missing(target) {
            let receiver =
                Receiver::builder().name(name).source(target).credit_mode(CreditMode::Manual);
            let attached = slot.attach(operation, |session| Box::pin(receiver.attach(session)));
            let receiver = attached.await?.map_err(|error| receiver_error(operation, &error))?;
            detach(&slot, receiver.close()).await;
        } else {
            let sender = Sender::builder().name(name).target(target);
            let attached = slot.attach(operation, |session| Box::pin(sender.attach(session)));
            let sender = attached.await?.map_err(|error| sender_error(operation, &error))?;
            detach(&slot, sender.close()).await;
        }
        Ok(())
    };
    connection.wait_for(call, probing).await.and_then(|found| found).map_err(in_context)
}

async fn detach<T>(slot: &SessionSlot, detaching: impl Future<Output = T>) {
    if timeout(DETACH_TIMEOUT, detaching).await.is_err() {
        slot.set_unusable();
    }
}
