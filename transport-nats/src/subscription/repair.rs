//! Replaces stored messages whose headers the client library cannot read.
//!
//! It closes the connection at each delivery of such a message. The replacement is marked as malformed, so patterns
//! dead-letter it.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use futures_util::FutureExt;
use postrider_core::{Address, Result};
use serde_json::{Value, json};

use super::{
    held::stored_id,
    task::{Done, Subscription},
};
use crate::{
    link::{REQUEST_TIMEOUT, count},
    outbox::Letter,
    session::Session,
    streams::Outlet,
    wire::{Parcel, decode_relayed, parse_headers},
};

/// A message that no client can read is soon among the oldest of its queue.
const MAX_EXAMINED: u64 = 1_000;

impl Subscription {
    /// The next such message would end the repair with its connection. So if the last repair has not finished, requests
    /// wait for this one. A relay does not know that, but has few messages to examine.
    pub(super) fn start_repair(&mut self, state: Value) {
        let (session, outlet) = (self.session.clone(), self.source.outlet.clone());
        let queue = (!self.source.is_relay).then(|| self.buffer.queue.to_string());
        let buffer = self.buffer.clone();
        self.is_repairing = buffer.needs_repair.swap(true, Relaxed) || self.source.is_relay;
        // In a task, so that a consumer that stops does not leave both a message and its replacement.
        let repairing = tokio::spawn(async move {
            if let Err(error) = repair(&session, &outlet, queue, &state).await {
                session.reports.add_obstacle(format!(
                    "cannot replace unreadable messages in {}: {}",
                    outlet.stream,
                    error.message()
                ));
            }
            buffer.needs_repair.store(session.link.loss.is_set(), Relaxed);
        });
        self.requests.push(Box::pin(repairing.map(|_| Ok(Done::Repaired))));
    }
}

/// Examines the messages that were delivered and not acknowledged, and those that follow an unreadable one.
async fn repair(
    session: &Session,
    outlet: &Outlet,
    queue: Option<String>,
    state: &Value,
) -> Result<()> {
    let link = &session.link;
    let mut from = count(&state["ack_floor"]["stream_seq"]) + 1;
    let mut left = count(&state["num_ack_pending"]).min(MAX_EXAMINED);
    // A steady supply of them must not keep the consumer waiting.
    let mut backlog = count(&state["num_ack_pending"]) + count(&state["num_pending"]);
    while left.min(backlog) > 0
        && let Some(stored) = link.next(&outlet.stream, from).await?
    {
        (from, left, backlog) = (stored.sequence + 1, left - 1, backlog - 1);
        let (readable, false) = parse_headers(&stored.headers) else { continue };
        left = MAX_EXAMINED;
        session.reports.add_obstacle(format!(
            "{} has messages with unreadable headers, which end the connection; correct their publisher",
            outlet.stream
        ));
        tracing::error!(
            stream = outlet.stream,
            stored.sequence,
            "a message has unreadable headers; replacing it"
        );
        let parcel = match queue.clone() {
            Some(queue) => Parcel::decode(Address::queue(queue), Some(&readable), stored.body),
            None => decode_relayed(&stored.subject, Some(&readable), stored.body),
        };
        let (mut letter, confirm) = Letter::new(parcel, link.env.deadline(REQUEST_TIMEOUT));
        letter.origin = Some(stored_id(&outlet.id, stored.sequence, stored.time));
        // With a delay, because a full queue has room only after the deletion.
        (letter.queue, letter.delay) = (queue.clone(), Duration::from_millis(100));
        session.router.post(letter, None);
        confirm.await.into_result()?;
        link.api(
            format!("STREAM.MSG.DELETE.{}", outlet.stream),
            json!({ "seq": stored.sequence, "no_erase": true }),
        )
        .await?;
    }
    Ok(())
}
