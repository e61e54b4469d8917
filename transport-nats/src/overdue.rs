//! Finds the delayed messages that the server has given up.
//!
//! If its storage is full when a schedule is due, NATS does not try again until it restarts. No request lists such schedules.

use std::{sync::Arc, time::Duration};

use async_nats::HeaderMap;
use postrider_core::Result;
use tokio::time::sleep;

use crate::{
    link::Stored, reports::RETRY_PAUSE, session::Session, streams::DELAYED, wire::parse_headers,
};

/// A later schedule counts as given up.
const MAX_LATENESS: Duration = Duration::from_secs(5);

/// The search takes this part of the time while it finds nothing.
const PART_OF_TIME: u32 = 20;

pub(crate) async fn watch(session: Arc<Session>) -> Result<()> {
    let (link, stream) = (&session.link, session.link.names.stream(DELAYED));
    loop {
        sleep(RETRY_PAUSE).await;
        if !session.is_oldest() {
            continue;
        }
        // New messages may arrive faster than they are read.
        let (mut from, start) = (1, link.clock.after(Duration::ZERO));
        loop {
            let began = link.env.now();
            let Some(stored) = link.next(&stream, from).await?.filter(|it| it.time < start) else {
                break;
            };
            from = stored.sequence + 1;
            match renew_if_overdue(&session, stored).await {
                Ok(true) => {}
                Ok(false) => {
                    sleep(((link.env.now() - began) * PART_OF_TIME).min(RETRY_PAUSE)).await;
                }
                Err(error) => {
                    break session.reports.add_obstacle(format!(
                        "delayed messages are overdue: {}",
                        error.message()
                    ));
                }
            }
        }
    }
}

/// Returns whether it was overdue.
async fn renew_if_overdue(session: &Session, stored: Stored) -> Result<bool> {
    let (link, headers) = (&session.link, parse_headers(&stored.headers).0);
    let due =
        headers.get("Nats-Schedule").and_then(|it| it.as_str().strip_prefix("@at ")?.parse().ok());
    if due.is_none_or(|due| link.clock.age(stored.time.max(due)) < MAX_LATENESS) {
        return Ok(false);
    }
    let kept = headers.iter().filter(|(name, _)| **name != async_nats::header::NATS_MESSAGE_ID);
    let kept: HeaderMap = kept.map(|(name, values)| (name.clone(), values[0].clone())).collect();
    link.replace(&stored.subject, stored.sequence, kept, stored.body).await.map(|_| true)
}
