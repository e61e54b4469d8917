//! Expires the messages that wait in a stream. A consumer checks each message when it arrives.
//!
//! The time to live of NATS has whole seconds, and would delete a message without a dead letter.

use std::time::Duration;

use postrider_core::{Address, Result, sync::lock};
use serde_json::json;

use crate::{
    dead_letter::{self, Reason},
    link::count,
    reports::RETRY_PAUSE,
    router::time_to_live,
    session::Session,
    streams::Outlet,
    subscription::{MIN_TTL, stored_id},
    wire::{Parcel, parse_headers},
};

/// Looks at the queues to which this session has sent a message that may have expired.
pub(crate) async fn expire_due(session: &Session) {
    let now = session.link.env.now();
    let due: Vec<_> = lock(&session.router.expiries).extract_if(|_, at| *at <= now).collect();
    for (queue, _) in due {
        let next = expire_oldest(session, &queue).await.unwrap_or_else(|error| {
            session.reports.add_obstacle(format!("expired messages stay in '{queue}': {error}"));
            error.is_retryable().then_some(RETRY_PAUSE)
        });
        next.into_iter().for_each(|time| session.router.expires_in(&queue, time));
    }
}

/// Returns when the next message expires.
async fn expire_oldest(session: &Session, name: &str) -> Result<Option<Duration>> {
    let Some(known) = session.catalog.view().queue(name) else { return Ok(None) };
    let (link, began) = (&session.link, session.link.env.now());
    let Some(state) = Outlet::of_queue(link, &known.stream, &known.record.id).ensure(link).await?
    else {
        return Ok(None);
    };
    // No consumer admits a message that had expired before this count of the deliveries.
    let mut from = count(&state["delivered"]["stream_seq"]) + 1;
    loop {
        let Some(stored) = link.next(&known.stream, from).await? else { return Ok(None) };
        let parcel = Parcel::decode(
            Address::queue(name.to_owned()),
            Some(&parse_headers(&stored.headers).0),
            stored.body,
        );
        let age = link.clock.age(stored.time).saturating_sub(link.env.now() - began + MIN_TTL);
        match time_to_live(&known.queue, &parcel) {
            Some(ttl) if ttl < age => {}
            ttl => return Ok(ttl.map(|ttl| ttl - age)),
        }
        let message = (parcel, stored_id(&known.record.id, stored.sequence, stored.time));
        dead_letter::send((&session.router, &link.env), &known.queue, message, Reason::Expired)
            .await?;
        // The server refuses this if another client was faster.
        link.api(
            format!("STREAM.MSG.DELETE.{}", known.stream),
            json!({ "seq": stored.sequence, "no_erase": true }),
        )
        .await?;
        from = stored.sequence + 1;
    }
}
