//! Replaces stored messages whose headers the client library cannot read.
//!
//! It closes the connection at each delivery of such a message. The replacement is marked as malformed, so patterns
//! dead-letter it.

use std::time::Duration;

use postrider_core::{Address, Result};
use serde_json::json;

use crate::{
    link::{REQUEST_TIMEOUT, count},
    outbox::Letter,
    session::Session,
    streams::Outlet,
    subscription::stored_id,
    wire::{Parcel, decode_relayed, parse_headers},
};

/// A message that no client can read is soon among the oldest of its queue.
const MAX_EXAMINED: u64 = 1_000;

/// Examines the messages that were delivered and not acknowledged.
pub(crate) async fn repair(
    session: &Session,
    outlet: &Outlet,
    queue: Option<String>,
) -> Result<()> {
    let link = &session.link;
    let Some(state) = outlet.ensure(link).await? else { return Ok(()) };
    let mut from = count(&state["ack_floor"]["stream_seq"]) + 1;
    for _ in 0..count(&state["num_ack_pending"]).min(MAX_EXAMINED) {
        let Some(stored) = link.next(&outlet.stream, from).await? else { break };
        from = stored.sequence + 1;
        let (readable, false) = parse_headers(&stored.headers) else { continue };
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
