//! Reports and recovers the delayed messages that found no exit queue when they left the shared levels.
//!
//! Their publisher may have ended long before, so each client with a consumer looks for them.

use std::{collections::HashSet, sync::Arc, time::Duration};

use futures_util::{StreamExt, stream};
use postrider_core::{
    Address, ConsumerOptions, Delay, Delivery, DeliveryInfo, Envelope, ErrorKind, Escaped,
    HeaderValue, Result, Transport,
};
use tokio::time::{sleep, timeout};

use super::{
    headers::{DESTINATION, DUE, STRAY, remove_delay_deaths, take_counts, take_first_failed},
    levels::{Levels, Stage},
    queues::{DelayQueues, WATCH_INTERVAL},
    retry::{delayed_copy, store_copy},
};
use crate::{Client, Delivered};

/// The pause after a lookup that found no queue, or was refused. The broker logs each of those as an error.
const UNUSED_INTERVAL: Duration = Duration::from_secs(3_600);

/// No more messages are expected after this time.
const QUIET_TIME: Duration = Duration::from_secs(1);

const BATCH: u16 = 100;

/// Ends when `transport` returns `None`.
pub(crate) async fn watch<T: Transport>(client: Arc<Client>, transport: impl Fn() -> Option<T>) {
    let (env, broker) = (client.env(), client.capabilities());
    if broker.provisioned || broker.delayed_publish != Delay::Queues {
        return;
    }
    let mut unused_until = env.now();
    loop {
        sleep(WATCH_INTERVAL).await;
        let may_have_strays = client.delay_queues().is_sharing()
            || (env.now() >= unused_until && client.consumers().iter().any(|it| !it.is_internal()));
        if !may_have_strays || client.current_connection().is_none() {
            continue;
        }
        let Some(transport) = transport() else { return };
        match recover_all(&client, &transport).await {
            Ok(true) => {}
            Err(error) if error.kind() != ErrorKind::Unauthorized => {
                tracing::warn!(error = %Escaped(&error), "cannot check {STRAY}; retrying");
            }
            _ => unused_until = env.deadline(UNUSED_INTERVAL),
        }
    }
}

/// Returns whether the queue exists.
async fn recover_all(client: &Arc<Client>, transport: &impl Transport) -> Result<bool> {
    let Some(found) = transport.queue_info(STRAY).await? else { return Ok(false) };
    // Messages that this user may not forward are held until the end, so that they hide no others.
    let (mut left, mut kept, mut destinations) = (found.ready, Vec::new(), HashSet::new());
    while left > 0 {
        let mut consumer =
            transport.consumer(STRAY, ConsumerOptions::default().with_prefetch(BATCH)).await?;
        let mut batch = Vec::new();
        while batch.len() < BATCH.into() && left > 0 {
            match timeout(QUIET_TIME, consumer.recv()).await {
                Ok(Some(delivery)) => batch.push(delivery?),
                _ => left = 1,
            }
            left -= 1;
        }
        drop(consumer);
        for queue in batch.iter().map(destination) {
            if destinations.insert(queue.map(str::to_owned)) {
                report(client, queue).await;
            }
        }
        let forwarded = stream::iter(batch).map(|delivery| forward(client, delivery));
        kept.extend(
            forwarded.buffered(BATCH.into()).collect::<Vec<_>>().await.into_iter().flatten(),
        );
        // Each batch that is held needs a channel.
        if kept.len() >= 10 * usize::from(BATCH) {
            break;
        }
    }
    if let Some((_, cause)) = kept.first() {
        tracing::error!(messages = kept.len(), cause = %Escaped(cause), "delayed messages wait in {STRAY}; retrying");
    }
    kept.into_iter().for_each(|(delivery, _)| delivery.release());
    Ok(true)
}

fn destination(delivery: &Delivery) -> Option<&str> {
    delivery.message().headers.get(DESTINATION)?.as_text()
}

async fn report(client: &Client, destination: Option<&str>) {
    let Some(address) = destination.map(|queue| Address::queue(queue.to_owned())) else { return };
    let lanes = [false, true].map(|is_high| Levels::shared(&address, is_high));
    DelayQueues::report_vanished(client, lanes[0].queue_name(Stage::Exit(0)));
    for levels in &lanes {
        client.delay_queues().distrust(levels).await;
    }
}

/// Delays the message again, which restores its exit queue. Returns it with the cause if that fails.
async fn forward(client: &Arc<Client>, delivery: Delivery) -> Option<(Delivery, String)> {
    let Some(queue) = destination(&delivery) else {
        return Some((delivery, format!("a message lacks the header {DESTINATION}")));
    };
    let mut message = delivery.message().clone();
    let headers = &mut message.headers;
    let due = headers.remove(DUE).as_ref().and_then(HeaderValue::as_int).unwrap_or(0);
    let rest = due.saturating_sub(client.env().timestamp().timestamp_millis()).max(1);
    let counters = take_counts(headers).to_headers(take_first_failed(headers, true));
    remove_delay_deaths(headers);
    let envelope = Arc::new(Envelope::new(Address::queue(queue.to_owned()), message));
    let delivered = Delivered { envelope, info: DeliveryInfo::first(queue.into()) };
    let rest = Duration::from_millis(rest.unsigned_abs());
    match store_copy(client, delayed_copy(&delivered, counters, rest, client.capabilities())).await
    {
        Ok(()) => delivery.ack(),
        Err(error) => return Some((delivery, error.to_string())),
    }
    None
}
