//! Each consumer has a link and a task.

mod arrivals;
mod receipts;
mod task;

use std::sync::{Arc, Mutex};

use fe2o3_amqp::{Receiver, link::CreditMode};
use fe2o3_amqp_types::{
    definitions::{ReceiverSettleMode, SenderSettleMode},
    messaging::{FilterSet, Source},
    primitives::{Symbol, Timestamp, Value},
};
use postrider_amqp::{
    Administration, Call, Connection, ConsumerState, Prefetch, QueueRequest, Subscription, Turn,
    connection_lost,
};
use postrider_core::{Error, ErrorKind, QueueKind, ReplyMode, Result, StreamStart};
use serde_amqp::{described::Described, descriptor::Descriptor};
use tokio::{
    sync::{Notify, mpsc},
    task::JoinSet,
};

use self::{arrivals::Arrivals, task::ConsumerTask};
use crate::{
    connection::Amqp10Connection,
    error::receiver_error,
    provisioned,
    replies::{direct_source, reply_address},
    sessions::SessionSlot,
    wire::Inbox,
};

/// The broker accepts only outcomes that a source lists.
pub(crate) const OUTCOMES: [&str; 4] =
    ["amqp:accepted:list", "amqp:rejected:list", "amqp:released:list", "amqp:modified:list"];

/// The name and descriptor of the filter with the start position in a stream.
const STREAM_START: &str = "rabbitmq:stream-offset-spec";

/// A link property, in milliseconds. RabbitMQ ignores it unless its type is `uint`.
const CONSUMER_TIMEOUT: &str = "rabbitmq:consumer-timeout";

pub(crate) async fn consume(
    connection: Arc<Amqp10Connection>,
    call: Call,
    consumer: &Arc<ConsumerState>,
) -> Result<()> {
    let Some(client) = consumer.client() else { return Ok(()) };
    let queue = consumer.source(connection.status().epoch());
    let in_context = |error: Error| error.with_context("queue", queue.to_string());
    let is_direct = consumer.reply_mode() == Some(ReplyMode::Direct);
    let declared = client.client().record().queue(consumer.queue()).cloned();
    let kind = match consumer.reply_mode() {
        Some(_) => Some(QueueKind::Classic),
        None => {
            let declared = declared.as_ref().map(|queue| queue.kind);
            queue_kind(&connection, call, consumer.queue(), declared).await.map_err(in_context)?
        }
    };
    let source = connection.status().queue_name(&queue);
    let turn = connection.turn(call, QueueRequest::Consume, &source).await.map_err(in_context)?;
    let role = connection.sessions().consumer_role(consumer.queue());
    let slot = connection.session_slot(role, call).await.map_err(in_context)?;
    let attaching = attach(&connection, consumer, &source, kind, &slot, turn);
    let attaching = connection.wait_for(call, attaching);
    let attached = attaching.await.and_then(|attached| attached);
    if attached.is_err() {
        // Older brokers also end the session of a refused link, a moment later.
        slot.set_unusable();
    }
    let (receiver, inbox) = attached.map_err(in_context)?;
    let queue = match is_direct {
        true => reply_address(connection.dialect(), &receiver).map_err(in_context)?,
        false => queue.clone(),
    };
    let prefetch = Prefetch::new(consumer, client.client());
    let ack_batch = prefetch.ack_batch();
    let subscription = Subscription::with_mode(client, queue, ack_batch, consumer.is_presettled());
    consumer.attached(&subscription);
    if connection.is_lost() {
        subscription.lose();
        consumer.detach();
        return Err(in_context(connection_lost("consume")));
    }
    let is_auto_delete = declared.as_ref().is_some_and(|queue| queue.auto_delete);
    let (releases, released) = mpsc::unbounded_channel();
    let arrivals = Arc::new(Arrivals {
        consumer: consumer.clone(),
        subscription: subscription.clone(),
        dialect: connection.dialect().clone(),
        is_stream: kind == Some(QueueKind::Stream),
        releases,
        needs_credit: Notify::new(),
        state: Mutex::default(),
    });
    inbox.open(arrivals.clone());
    let task = ConsumerTask {
        consumer: consumer.clone(),
        subscription,
        connection: connection.clone(),
        receiver,
        inbox,
        slot,
        prefetch,
        arrivals,
        released,
        requeues_on_detach: declared.is_some_and(|queue| queue.single_active_consumer),
        is_quorum: kind == Some(QueueKind::Quorum),
        broker_delays_retries: kind == Some(QueueKind::Quorum)
            && connection.version().delays_retries(),
        // Requeueing messages one by one may delete an auto-delete queue after the first one.
        detach_counts_as_failure: kind == Some(QueueKind::Classic) && !is_auto_delete,
        is_consuming: true,
        initial_credit: None,
        withdrawal: None,
        drain_until: None,
        limit: 0,
        flush_at: None,
        retries: JoinSet::new(),
        acks: Vec::new(),
        settlements: Vec::new(),
        unread: Vec::new(),
    };
    connection.spawn_consumer(task.run());
    Ok(())
}

/// Also checks that the queue exists, because on older versions, a refused link ends its session.
async fn queue_kind(
    connection: &Amqp10Connection,
    call: Call,
    queue: &str,
    declared: Option<QueueKind>,
) -> Result<Option<QueueKind>> {
    if connection.dialect().unmanaged().is_some() {
        return provisioned::check_queue(connection, call, queue).await.map(|()| None);
    }
    match connection.find_queue(call, &connection.status().queue_name(queue)).await {
        Ok(Some(found)) => Ok(found.kind),
        Ok(None) => Err(Error::new(ErrorKind::NotFound, "consume", "the queue does not exist")),
        // During a resource alarm, the broker delivers messages but does not answer requests.
        Err(_) if connection.status().is_blocked() => Ok(declared),
        Err(error) => Err(error),
    }
}

async fn attach(
    connection: &Amqp10Connection,
    consumer: &ConsumerState,
    queue: &str,
    kind: Option<QueueKind>,
    slot: &SessionSlot,
    turn: Turn,
) -> Result<(Receiver, Inbox)> {
    let id = connection.env().new_id().simple();
    let name = format!("{} {id}", consumer.options().name.as_deref().unwrap_or("postrider"));
    let inbox = Inbox::new(connection.wire(), &name);
    let mut source = match consumer.reply_mode() {
        Some(ReplyMode::Direct) => direct_source(),
        _ => Source::builder()
            .address(connection.dialect().queue(queue))
            .outcomes(OUTCOMES.map(Symbol::from).to_vec())
            .build(),
    };
    let settle_mode = match consumer.is_presettled() {
        true => SenderSettleMode::Settled,
        false => SenderSettleMode::Unsettled,
    };
    source.filter = consumer.start().map(stream_filter);
    let mut receiver = Receiver::builder()
        .name(name)
        .source(source)
        .sender_settle_mode(settle_mode)
        .receiver_settle_mode(ReceiverSettleMode::First)
        .credit_mode(CreditMode::Manual);
    if let Some(millis) = consumer.timeout_millis(kind) {
        let timeout = (Symbol::from(CONSUMER_TIMEOUT), Value::Uint(millis));
        receiver = receiver.properties([timeout].into_iter().collect());
    }
    let attached = slot.attach("consume", |session| {
        Box::pin(async move {
            let _turn = turn;
            receiver.attach(session).await
        })
    });
    Ok((attached.await?.map_err(|error| receiver_error("consume", &error))?, inbox))
}

fn stream_filter(start: StreamStart) -> FilterSet {
    let value = match start {
        StreamStart::First => Value::String("first".to_owned()),
        StreamStart::Last => Value::String("last".to_owned()),
        StreamStart::Offset(offset) => Value::Ulong(offset),
        StreamStart::Time(time) => Value::Timestamp(Timestamp::from(time.timestamp_millis())),
        _ => Value::String("next".to_owned()),
    };
    let name = Symbol::from(STREAM_START);
    let described = Described { descriptor: Descriptor::Name(name.clone()), value };
    [(name, Value::Described(Box::new(described)))].into_iter().collect()
}
