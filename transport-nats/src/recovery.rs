//! Restores the temporary queues and the consumers of a lost connection, and the bindings that a backup lacks.

use std::sync::{Arc, atomic::Ordering::Relaxed};

use bytes::Bytes;
use futures_util::future::join_all;
use postrider_core::{
    Escaped, MissingResource, Queue, Result, Target, Topology, TransportEvent, sync::lock,
};
use tokio::time::timeout;

use crate::{
    buffer::Buffer,
    client::{Client, LostQueue, VANISHED_TIME},
    lease::{MARGIN, ping_subject},
    link::Notice,
    removal::clear_owner,
    session::Session,
    streams::{ACK_WAIT, DELAYED, EXCHANGE},
    subscription::{PULL_TIME, consume},
    topology::declare,
};

/// Notes the queues that end with a lost session, or while it has no successor.
pub(crate) fn remember(client: &Client, lost: &Session) {
    let own: Vec<_> =
        lock(&lost.temporary).values().filter(|it| !it.ended.is_cancelled()).cloned().collect();
    let own = own
        .iter()
        .map(|it| (it.queue.clone(), it.queue.auto_delete && lock(&it.state).was_consumed));
    let consumed =
        client.buffers().into_iter().filter_map(|it| lost.catalog.view().queue(&it.queue));
    let is_temporary = |it: &Queue| !it.exclusive && (it.auto_delete || it.expires.is_some());
    for (queue, needs_consumer) in
        own.chain(consumed.map(|it| (it.queue.clone(), true)).filter(|it| is_temporary(&it.0)))
    {
        let (view, name) = (lost.catalog.view(), queue.name.to_string());
        let mut topology = Topology::new().queue(queue);
        for source in view.queue(&name).iter().flat_map(|it| &it.record.sources) {
            let Some(exchange) = view.exchange_of(source) else { continue };
            topology.exchanges.push(exchange.exchange());
            topology.bindings.push(source.to_queue(&name));
        }
        lock(&client.lost_queues).entry(name).or_insert(LostQueue { topology, needs_consumer });
    }
}

/// Gives up what the last session held, so that no other client waits for its lease.
pub(crate) async fn succeed(client: &Client, session: &Arc<Session>, lost: &Session) -> Result<()> {
    let link = &session.link;
    Buffer::share_newest(client.buffers());
    if lost.link.loss.notice() == Some(Notice::Restart) && !is_recent(lost) {
        // All deliveries are overdue, and the other clients need time to claim theirs.
        *lock(&session.first_pull) = session
            .link
            .env
            .deadline(client.options.max_reconnect_pause.min(ACK_WAIT) + 2 * MARGIN);
    }
    return_unsettled(session, lost).await;
    for purpose in
        [DELAYED, EXCHANGE].into_iter().filter(|it| lost.streams[it] != session.streams[it])
    {
        let queue = link.names.stream(purpose);
        tracing::error!(stream = queue, "a shared stream has vanished with its messages");
        lock(&client.vanished).insert(queue.clone(), link.env.deadline(VANISHED_TIME));
        client.reports.events.send(TransportEvent::QueueVanished { queue });
    }
    let newer = lost.catalog.view().bindings_newer_than(&session.catalog.view());
    lock(&client.lost_bindings).extend(newer);
    // Before the relays route a message.
    restore_bindings(client, session).await;
    clear_owner(session, &lost.link.id).await
}

/// Whether the server cannot have delivered the messages of a lost session to another consumer.
fn is_recent(lost: &Session) -> bool {
    lost.link.env.now() < lost.lease.renewed() + ACK_WAIT * 3 / 4
}

/// Takes over the deliveries of a session whose end was announced.
pub(crate) async fn inherit(session: &Arc<Session>, lost: &Session) {
    let has_restarted = lost.link.loss.notice() == Some(Notice::Restart);
    let legacies = std::mem::take(&mut *lock(&lost.legacies));
    let passing = legacies
        .into_iter()
        .map(|it| it.pass_to(session.clone(), has_restarted || is_recent(lost)));
    for error in join_all(passing).await.into_iter().filter_map(Result::err) {
        tracing::warn!(error = %Escaped(&error), "deliveries of the last connection not taken over; they are repeated");
    }
}

/// Spares the messages of the lost session the rest of their `ack_wait`.
async fn return_unsettled(session: &Session, lost: &Session) {
    let (link, unsettled) = (&session.link, std::mem::take(&mut *lock(&lost.unsettled)));
    if unsettled.is_empty() || !is_recent(lost) {
        return;
    }
    // If the server still has the old connection, this waits for the end of its requests. The lookups then remove those.
    let _unanswered =
        link.request(ping_subject(link, &lost.link.id), Bytes::new(), PULL_TIME).await;
    let returning = unsettled.into_iter().map(async |(outlet, replies)| {
        if timeout(PULL_TIME / 4, outlet.ensure(link)).await.is_ok() && is_recent(lost) {
            replies.into_iter().for_each(|it| link.send(it, "-NAK".into()));
        }
    });
    join_all(returning).await;
}

async fn restore_bindings(client: &Client, session: &Arc<Session>) -> Vec<MissingResource> {
    let (lost, mut missing) = (lock(&client.lost_bindings).clone(), Vec::new());
    for (target, topology) in lost {
        let exists = session.catalog.view().sources(&target).is_some();
        if exists && let Err(error) = declare(session, &topology).await {
            let (Target::Queue(name) | Target::Exchange(name)) = target;
            missing.push(MissingResource::new(format!("bindings to '{name}'"), error.to_string()));
        } else {
            lock(&client.lost_bindings).remove(&target);
        }
    }
    session.catalog.lacks_bindings.store(!missing.is_empty(), Relaxed);
    missing
}

/// Makes one attempt for each resource. Returns whether all are restored.
pub(crate) async fn restore(client: &Client, session: &Arc<Session>) -> bool {
    let mut missing = restore_bindings(client, session).await;
    let mut buffers = client.buffers();
    let names: Vec<_> = lock(&client.lost_queues).keys().cloned().collect();
    for name in names {
        let is_consumed = buffers.iter().any(|it| *it.queue == *name);
        let lost = lock(&client.lost_queues)
            .get(&name)
            .filter(|it| is_consumed || !it.needs_consumer)
            .cloned();
        if let Some(LostQueue { topology, .. }) = lost
            && let Err(error) = declare(session, &topology).await
        {
            let mut resource = MissingResource::new(format!("queue '{name}'"), error.to_string());
            resource.is_replaceable = topology.queues[0].replaceable;
            missing.push(resource);
            buffers.retain(|it| *it.queue != *name);
        } else {
            lock(&client.lost_queues).remove(&name);
        }
    }
    buffers.retain(|it| it.is_detached());
    for (buffer, outcome) in
        buffers.iter().zip(join_all(buffers.iter().map(|it| consume(session, it))).await)
    {
        match outcome {
            Ok(()) => {}
            Err(error) if error.is_retryable() || session.link.loss.is_set() => {
                missing.push(MissingResource::new(
                    format!("consumer of queue '{}'", buffer.queue),
                    error.to_string(),
                ));
            }
            Err(error) => buffer.stop(Some(error)),
        }
    }
    let is_complete = missing.is_empty();
    lock(&client.missing).replace(missing);
    is_complete
}
