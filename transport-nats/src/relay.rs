//! Moves messages from the shared streams to their queues: those whose delay has ended, and those that plain clients have
//! published to an exchange.
//!
//! A schedule of NATS cannot lead to another stream, and a stream with schedules cannot reject messages when it is full.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use futures_util::{StreamExt, future::join_all, stream};
use postrider_core::{Error, Escaped, Queue, Result, Settlement, SettlementSink, Verdict};
use tokio::time::sleep;

use crate::{
    buffer::{Buffer, Item},
    link::unavailable,
    names::{due_queue, exchange_address},
    reports::RETRY_PAUSE,
    session::Session,
    streams::{self, DELAYED, Outlet},
    subscription::{self, Source},
    view::KnownQueue,
    wire::Parcel,
};

const PREFETCH: u16 = 128;

fn outlet(session: &Session, purpose: &str) -> Outlet {
    let names = &session.link.names;
    let filter = if purpose == DELAYED { names.subject("delayed.*.*.due") } else { String::new() };
    Outlet { filter, ..Outlet::new(&names.stream(purpose), &session.streams[purpose]) }
}

/// All clients share the delayed messages. Only one moves the others, which keeps their order.
pub(crate) async fn start(session: &Arc<Session>, purpose: &str) -> Result<()> {
    // No queue has the empty name.
    let (buffer, mut queue, keeps_order) =
        (Buffer::new("", PREFETCH, None), Queue::classic(""), purpose != DELAYED);
    queue.single_active_consumer = keeps_order;
    let source = Source { outlet: outlet(session, purpose), queue, is_relay: true };
    let deleted = format!("the stream {} was deleted", source.outlet.stream);
    subscription::open(session, source, &buffer).await?;
    session.spawn(|session| async move {
        let mut batches = stream::poll_fn(|cx| buffer.poll_next(cx)).ready_chunks(PREFETCH.into());
        while let Some(batch) = batches.next().await {
            let batch = batch.into_iter().collect::<Result<(Vec<_>, Vec<_>)>>();
            let (items, feeds) = batch.map_err(|_| unavailable(&deleted))?;
            for (item, is_moved) in items.iter().zip(move_all(&session, &items, keeps_order).await?)
            {
                feeds[0].settle(
                    item.tag,
                    if is_moved {
                        Settlement::Ack
                    } else {
                        Settlement::Retry { after: RETRY_PAUSE }
                    },
                );
            }
        }
        Ok(())
    });
    Ok(())
}

fn copy_of(item: &Item, queue: &KnownQueue) -> (Parcel, String) {
    (
        item.parcel.clone(),
        format!("{}-{}", item.origin.as_ref().map_or("", |it| &it.1), queue.record.id),
    )
}

fn report(session: &Session, queue: &str, error: &Error) {
    session
        .reports
        .add_obstacle(format!("messages wait for the queue '{queue}': {}", error.message()));
}

/// Returns for each message whether it may leave its stream.
async fn move_all(session: &Session, items: &[Item], keeps_order: bool) -> Result<Vec<bool>> {
    while keeps_order && session.catalog.is_incomplete.load(Relaxed) {
        sleep(Duration::from_millis(100)).await;
    }
    session.catalog.refresh().await?;
    let (mut are_moved, mut open) = (vec![true; items.len()], Vec::new());
    for (index, item) in items.iter().enumerate() {
        match queues_of(session, item).await? {
            Some(queues) => open.extend(queues.into_iter().map(|queue| (index, queue))),
            None => are_moved[index] = false,
        }
    }
    while !open.is_empty() {
        let send = |(index, known): &(usize, Arc<KnownQueue>), delay| {
            session.forward(copy_of(&items[*index], known), &known.queue.name, delay)
        };
        let (verdicts, mut later) =
            (join_all(open.iter().map(|it| send(it, Duration::ZERO))).await, Vec::new());
        for (copy, verdict) in std::mem::take(&mut open).into_iter().zip(verdicts) {
            let queue = &copy.1.queue;
            let must_wait = keeps_order
                && queue.single_active_consumer
                && matches!(verdict, Verdict::Rejected(_) | Verdict::Unknown(_));
            // A record without its stream may be waiting for a restore.
            let is_deleted = verdict == Verdict::Unroutable
                && (queue.exclusive
                    || !session.catalog.view().has_queue(&queue.name, &copy.1.record.id));
            let (false, Err(error)) = (is_deleted, verdict.into_result()) else { continue };
            report(session, &queue.name, &error);
            if must_wait { open.push(copy) } else { later.push((copy.0, send(&copy, RETRY_PAUSE))) }
        }
        for (index, confirm) in later {
            are_moved[index] &= confirm.await.is_accepted();
        }
        if !open.is_empty() {
            sleep(Duration::from_secs(1)).await;
        }
    }
    Ok(are_moved)
}

/// `None` if the message must wait for a declaration, for example after a purge of the catalog.
async fn queues_of(session: &Session, item: &Item) -> Result<Option<Vec<Arc<KnownQueue>>>> {
    let (link, envelope) = (&session.link, &item.parcel.envelope);
    let Some(name) = item.origin.as_ref().and_then(|it| due_queue(&it.0)) else {
        let (view, name) = (session.catalog.view(), envelope.address.exchange_name());
        if item.origin.as_ref().is_some_and(|it| exchange_address(&it.0).is_none())
            && session.catalog.is_incomplete.load(Relaxed)
        {
            return Ok(None);
        }
        if !view.exchanges.contains_key(name) {
            session.reports.add_obstacle(format!(
                "messages for the exchange '{name}' are dropped, because it does not exist"
            ));
        }
        return Ok(Some(view.route(envelope)));
    };
    let known = session.catalog.view().queue(&name);
    if known.is_none() {
        if streams::find(link, &link.names.queue_stream(&name)).await?.is_some() {
            report(session, &name, &unavailable("it is not declared"));
            return Ok(None);
        }
        tracing::warn!(queue = %Escaped(&name), "delayed message dropped, because its queue was deleted");
    }
    Ok(Some(Vec::from_iter(known)))
}
