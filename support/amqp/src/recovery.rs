//! Restoring topology and consumers on a new connection.
//!
//! Each queue is restored with its bindings and consumers, independently of the others, so that a locked queue, or one
//! without a quorum, does not delay them.

use std::{collections::BTreeSet, pin::pin, sync::Arc, time::Duration};

use futures_util::{
    FutureExt,
    future::{BoxFuture, join, join_all},
};
use postrider_core::{
    Binding, Error, ErrorKind, Escaped, Exchange, Queue, ReplyMode, Result, Target,
    connection::{Backoff, FIRST_PAUSE, STABLE_AFTER, jittered},
};
use tokio::time::{sleep, sleep_until, timeout, timeout_at};

use crate::{
    Client, Connection, ConsumerState,
    admin::Admin,
    consumer::missing_consumer,
    isolation::run_isolated,
    no_answer,
    protocol::Call,
    record::{is_temporary_exchange, is_temporary_queue},
};

const MAX_PAUSE: Duration = Duration::from_secs(1);

/// A resource counts as missing after this time. While its node is down, the first attempt fails only after a minute.
const REPORT_AFTER: Duration = Duration::from_secs(3);

/// How long attaching continues for a dropped consumer, which then returns its messages in order.
const ABANDON_AFTER: Duration = Duration::from_secs(2);

/// The number of consecutive early ends after which a consumer is reported as missing.
const MAX_QUICK_ENDS: u32 = 3;

/// The maximum pause before a consumer that the broker ended is attached again.
const MAX_CONSUMER_PAUSE: Duration = Duration::from_secs(10);

/// How long queues wait for exchanges to be restored.
const EXCHANGE_TIMEOUT: Duration = Duration::from_millis(500);

/// How long the broker takes to delete the bindings of an exclusive queue of a lost connection. New
/// bindings that are created earlier may be deleted, too: on RabbitMQ 4.0 with a topic exchange in
/// 1 of 100 losses.
const UNBIND_TIME: Duration = Duration::from_millis(100);

/// A crashed queue does not exist until it is restarted.
const QUEUE_RESTART_TIME: Duration = Duration::from_millis(500);

/// Drop the future when the connection is lost.
pub(crate) async fn restore(client: &Arc<Client>, connection: &Arc<dyn Connection>) {
    let record = client.record().topology().clone();
    let exchanges = record.exchanges.iter().filter(|exchange| is_temporary_exchange(exchange));
    let exchanges = exchanges.map(|exchange| restore_exchange(client, connection, exchange));
    let mut exchanges = Box::pin(join_all(exchanges));
    // Slower exchanges are restored concurrently with the queues.
    let is_complete = timeout(EXCHANGE_TIMEOUT, &mut exchanges).await.is_ok();
    let consumers = client.consumers();
    let consumed = consumers.iter().filter(|consumer| consumer.is_detached());
    let names: BTreeSet<String> = record
        .queues
        .iter()
        .filter(|queue| needs_restoring(client, queue))
        .map(|queue| queue.name.to_string())
        .chain(consumed.map(|consumer| consumer.queue().to_string()))
        .collect();
    let queues = join_all(names.iter().map(|name| restore_queue(client, connection, name)));
    let remaining_exchanges = async {
        if !is_complete {
            exchanges.await;
        }
    };
    join(queues, remaining_exchanges).await;
}

/// Whether a queue or one of its bindings was deleted with the lost connection.
fn needs_restoring(client: &Client, queue: &Queue) -> bool {
    is_temporary_queue(queue) || !lost_bindings(client, queue).is_empty()
}

/// Returns the bindings that were deleted with a queue or its exchange.
fn lost_bindings(client: &Client, queue: &Queue) -> Vec<Binding> {
    let record = client.record();
    let topology = record.topology();
    let is_lost = |binding: &&Binding| {
        binding.target == Target::Queue(queue.name.clone())
            && (is_temporary_queue(queue)
                || topology
                    .exchanges
                    .iter()
                    .any(|it| it.name == binding.exchange && is_temporary_exchange(it)))
    };
    topology.bindings.iter().filter(is_lost).cloned().collect()
}

pub(crate) fn missing_queue(name: &str) -> String {
    format!("queue '{name}'")
}

/// Runs `restoring`, and reports the resource as missing because of `cause` if it takes long.
async fn report_if_slow(
    client: &Client,
    entity: &str,
    cause: &Error,
    restoring: impl Future<Output = ()>,
) {
    let task = client.start_restoring(entity);
    let mut restoring = pin!(restoring);
    if timeout(REPORT_AFTER, &mut restoring).await.is_err() {
        if !client.is_missing(entity) {
            client.set_missing(entity, cause);
        }
        restoring.await;
    }
    task.finish();
}

/// Repeats `attempt`, and reports the resource as missing until it succeeds.
async fn retry_until_restored<'a>(
    client: &Client,
    entity: &str,
    attempt: impl Fn() -> BoxFuture<'a, Result<()>> + Send,
) {
    report_if_slow(client, entity, &no_answer("restore"), retry(client, entity, attempt)).await;
}

/// Call this within [`report_if_slow`].
async fn retry<'a>(
    client: &Client,
    entity: &str,
    attempt: impl Fn() -> BoxFuture<'a, Result<()>> + Send,
) {
    for pauses in 0..=u32::MAX {
        let pause = Backoff::new(FIRST_PAUSE, MAX_PAUSE).after(pauses);
        let (started, declared) = (client.env().now(), client.declared().notified());
        let Err(error) = attempt().await else { return };
        tracing::debug!(entity, error = %Escaped(&error), "not restored yet; retrying");
        client.set_missing(entity, &error);
        // The pause includes the attempt, because the broker ends a long one when the queue changes. The application
        // may also have replaced the queue.
        let _paused = timeout_at(started + jittered(client.env(), pause), declared).await;
        sleep_until(started + FIRST_PAUSE / 2).await;
    }
}

async fn restore_exchange(client: &Client, connection: &Arc<dyn Connection>, exchange: &Exchange) {
    let entity = format!("exchange '{}'", exchange.name);
    let attempt = || try_restore_exchange(client, connection, exchange).boxed();
    retry_until_restored(client, &entity, attempt).await;
}

async fn try_restore_exchange(
    client: &Client,
    connection: &Arc<dyn Connection>,
    exchange: &Exchange,
) -> Result<()> {
    let topology = client.record().topology().clone();
    if !topology.exchanges.contains(exchange) {
        return Ok(());
    }
    let admin = Admin::new(&**connection, client.call("restore"));
    admin.declare_exchange(exchange).await?;
    let target = Target::Exchange(exchange.name.clone());
    for binding in topology.bindings.iter().filter(|binding| binding.target == target) {
        admin.bind(binding).await?;
    }
    Ok(())
}

pub(crate) async fn restore_queue(
    client: &Arc<Client>,
    connection: &Arc<dyn Connection>,
    name: &str,
) {
    let attempt = || try_restore_queue(client, connection, name, None).boxed();
    retry_until_restored(client, &missing_queue(name), attempt).await;
}

/// Attaches `only` this consumer, or else all of the queue.
async fn try_restore_queue(
    client: &Arc<Client>,
    connection: &Arc<dyn Connection>,
    name: &str,
    only: Option<&Arc<ConsumerState>>,
) -> Result<()> {
    let queue = client.record().queue(name).cloned();
    let is_temporary = queue.as_ref().is_some_and(is_temporary_queue);
    if let Some(queue) = queue {
        restore_bindings(client, connection, &queue).await?;
    }
    let consumers = only.map_or_else(|| client.consumers(), |consumer| vec![consumer.clone()]);
    let consumers = consumers.iter().filter(|it| &**it.queue() == name && it.is_detached());
    let attaching = consumers.map(|it| attach_again(client, connection, it, is_temporary));
    join_all(attaching).await.into_iter().collect::<Result<Vec<()>>>()?;
    if is_temporary && client.record().queue(name).is_some() {
        // The broker may have deleted the old queue only after it was declared again.
        let admin = Admin::new(&**connection, client.call("restore"));
        if admin.queue(name).await?.is_none() {
            let why = "the queue was deleted with the lost connection";
            return Err(Error::new(ErrorKind::Unavailable, "restore", why));
        }
    }
    Ok(())
}

async fn restore_bindings(
    client: &Client,
    connection: &Arc<dyn Connection>,
    queue: &Queue,
) -> Result<()> {
    let admin = Admin::new(&**connection, client.call("restore"));
    let bindings = lost_bindings(client, queue);
    if is_temporary_queue(queue) {
        match admin.declare_queue(queue).await {
            // It has expired, and an instance with other options has declared it again.
            Err(error) if error.kind() == ErrorKind::Mismatch && !queue.exclusive => {}
            declared => declared?,
        }
        if !bindings.is_empty() {
            sleep(UNBIND_TIME).await;
        }
    }
    let exchanges = client.record().topology().exchanges.clone();
    let is_needed = |exchange: &&Exchange| {
        is_temporary_exchange(exchange)
            && bindings.iter().any(|binding| binding.exchange == exchange.name)
    };
    // An auto-delete exchange may have been deleted with its last binding.
    for exchange in exchanges.iter().filter(is_needed) {
        try_restore_exchange(client, connection, exchange).await?;
    }
    for binding in &bindings {
        admin.bind(binding).await?;
    }
    Ok(())
}

/// Also declares temporary reply queues.
pub(crate) async fn attach(
    connection: &Arc<dyn Connection>,
    call: Call,
    consumer: &Arc<ConsumerState>,
) -> Result<()> {
    if consumer.reply_mode() == Some(ReplyMode::TemporaryQueue) {
        let name = consumer.source(connection.status().epoch()).to_string();
        Admin::new(&**connection, call)
            .declare_queue(&Queue::exclusive(name).auto_delete())
            .await?;
    }
    tokio::select! {
        biased;
        attached = connection.clone().consume(call, consumer) => attached,
        () = abandoned(consumer) => Ok(()),
    }
}

/// Waits until it is no longer worth attaching a consumer.
async fn abandoned(consumer: &ConsumerState) {
    consumer.ended().await;
    sleep(ABANDON_AFTER).await;
}

/// If the queue was deleted, the consumer ends.
async fn attach_again(
    client: &Arc<Client>,
    connection: &Arc<dyn Connection>,
    consumer: &Arc<ConsumerState>,
    is_temporary: bool,
) -> Result<()> {
    let is_temporary = is_temporary || consumer.reply_mode().is_some();
    // Other connections cannot consume an exclusive queue.
    let is_exclusive = consumer.reply_mode().is_some()
        || client.record().queue(consumer.queue()).is_some_and(|queue| queue.exclusive);
    let attached = match client.isolates_consumers() && !is_exclusive {
        true => run_isolated(client, consumer).await,
        false => {
            consumer.set_isolated(false);
            let attaching = attach(connection, client.call("consume"), consumer);
            unless_removed(client, consumer.queue(), attaching).await.unwrap_or_else(|| {
                Err(Error::new(ErrorKind::NotFound, "consume", "the queue was deleted"))
            })
        }
    };
    let Err(error) = attached else { return Ok(()) };
    let is_missing = error.kind() == ErrorKind::NotFound;
    if !is_missing || is_temporary || queue_exists(client, connection, consumer.queue()).await? {
        if is_final(error.kind()) {
            consumer.fail(error);
            return Ok(());
        }
        return Err(error);
    }
    consumer.fail(error);
    Ok(())
}

/// Returns `None` if the application removes `queue` first. While its node does not respond, the broker answers earlier
/// requests only seconds later, and the application may have declared the queue again by then.
async fn unless_removed<T>(
    client: &Client,
    queue: &str,
    request: impl Future<Output = T>,
) -> Option<T> {
    tokio::select! {
        biased;
        answer = request => Some(answer),
        () = client.removed(queue) => None,
    }
}

/// Whether consuming fails until the permissions or options are changed.
const fn is_final(kind: ErrorKind) -> bool {
    matches!(kind, ErrorKind::Unauthorized | ErrorKind::Invalid | ErrorKind::Unsupported)
}

/// Whether a queue exists, even if the broker is restarting it.
pub(crate) async fn queue_exists(
    client: &Client,
    connection: &Arc<dyn Connection>,
    name: &str,
) -> Result<bool> {
    let admin = Admin::new(&**connection, client.call("consume"));
    for _ in 0..QUEUE_RESTART_TIME.as_millis() / FIRST_PAUSE.as_millis() {
        let found = unless_removed(client, name, admin.queue(name)).await;
        if found.transpose()?.flatten().is_some() {
            return Ok(true);
        }
        sleep(FIRST_PAUSE).await;
    }
    Ok(admin.queue(name).await?.is_some())
}

/// Attaches a consumer again, in the background, after the broker ended it with `error`. If its
/// queue was deleted, the consumer ends.
///
/// Over AMQP 1.0, a message that RabbitMQ cannot convert ends its consumer each time. Then the pauses grow, and the
/// consumer is reported as missing.
pub fn resume(connection: Arc<dyn Connection>, consumer: Arc<ConsumerState>, error: Error) {
    let Some(client) = consumer.client().map(|handle| handle.client().clone()) else { return };
    let quick_ends = consumer.count_quick_end(client.env().now(), STABLE_AFTER);
    consumer.detach();
    if consumer.is_isolated() {
        return;
    }
    tokio::spawn(async move {
        tokio::select! {
            () = attach_after_end(&client, &connection, &consumer, &error, quick_ends) => {}
            () = connection.status().lost() => {}
            () = client.shutdown().cancelled() => {}
        }
    });
}

async fn is_deleted(
    client: &Client,
    connection: &Arc<dyn Connection>,
    queue: &str,
    error: &Error,
) -> bool {
    error.kind() == ErrorKind::NotFound
        && client.record().queue(queue).is_none_or(|queue| !queue.exclusive)
        && matches!(queue_exists(client, connection, queue).await, Ok(false))
}

async fn attach_after_end(
    client: &Arc<Client>,
    connection: &Arc<dyn Connection>,
    consumer: &Arc<ConsumerState>,
    error: &Error,
    quick_ends: u32,
) {
    let restoring = async {
        tokio::select! {
            biased;
            () = resubscribe(client, connection, consumer, error, quick_ends) => {}
            // An isolated consumer needs its connection until its deliveries are settled.
            () = abandoned(consumer), if !client.isolates_consumers() => {}
        }
    };
    report_if_slow(client, &missing_queue(consumer.queue()), error, restoring).await;
    sleep(STABLE_AFTER).await;
    if consumer.is_stable(client.env().now(), STABLE_AFTER) {
        client.clear_missing(&missing_consumer(consumer.queue()));
    }
}

async fn resubscribe(
    client: &Arc<Client>,
    connection: &Arc<dyn Connection>,
    consumer: &Arc<ConsumerState>,
    error: &Error,
    quick_ends: u32,
) {
    let queue = consumer.queue();
    let pause = Backoff::new(FIRST_PAUSE, MAX_CONSUMER_PAUSE).after(quick_ends);
    // RabbitMQ 4.0 cancels the consumers of a quorum queue shortly before it deletes the queue.
    sleep(jittered(client.env(), pause)).await;
    // Attaching declares the queue of a reply consumer again.
    let may_be_deleted = consumer.reply_mode().is_none();
    if may_be_deleted && is_deleted(client, connection, queue, error).await {
        consumer.fail_deleted();
        return;
    }
    tracing::warn!(%queue, error = %Escaped(&error), "consumer lost; resubscribing");
    // Its messages are gone, which the application must learn even if the queue is back at once.
    let is_gone =
        |it: &Queue| it.exclusive && (it.auto_delete || error.kind() == ErrorKind::NotFound);
    let has_lost_messages = client.record().queue(queue).is_some_and(is_gone);
    if has_lost_messages {
        client.set_missing(&missing_queue(queue), error);
    }
    if quick_ends >= MAX_QUICK_ENDS && consumer.is_detached() {
        client.set_missing(&missing_consumer(queue), error);
    }
    let attempt = || {
        let attempt = async {
            if may_be_deleted && is_deleted(client, connection, queue, error).await {
                consumer.fail_deleted();
                return Ok(());
            }
            try_restore_queue(client, connection, queue, Some(consumer)).await
        };
        attempt.boxed()
    };
    retry(client, &missing_queue(queue), attempt).await;
}
