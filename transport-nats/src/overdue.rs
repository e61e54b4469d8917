//! Finds the delayed messages that the server no longer tries to deliver.
//!
//! If its storage is full when a schedule is due, NATS does not try again until it restarts. No request lists such schedules, so
//! this asks for the subjects of past [slots](crate::slots).

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use async_nats::HeaderMap;
use chrono::{DateTime, Utc};
use postrider_core::Result;
use serde_json::json;
use tokio::time::sleep;

use crate::{
    link::{Link, Stored},
    session::Session,
    slots::{self, slot_of},
    streams::{self, DELAYED},
    wire::parse_headers,
};

/// A later schedule counts as given up.
const MAX_LATENESS: Duration = Duration::from_secs(5);

const INTERVAL: Duration = Duration::from_secs(8);

/// After about an hour, the search begins again. On a slow link, a message can be stored after its slot has passed.
const ROUNDS: usize = 450;

/// Of the messages without a slot, in one round.
const MAX_READ: usize = 2_000;

#[derive(Default)]
struct Search {
    /// All earlier slots are empty.
    slot: Option<u64>,
    /// Stored messages can lack a slot. Those are read once. This is the sequence number of the last one.
    read: u64,
    /// When they are due, with their sequence numbers.
    unslotted: BTreeSet<(DateTime<Utc>, u64)>,
}

pub(crate) async fn watch(session: Arc<Session>) -> Result<()> {
    let (link, stream, mut search) =
        (&session.link, session.link.names.stream(DELAYED), Search::default());
    loop {
        for _ in 0..ROUNDS {
            sleep(INTERVAL).await;
            if session.is_oldest()
                && session.router.has_schedules.load(Relaxed)
                && let Err(error) = search.run(link, &stream).await
            {
                session
                    .reports
                    .add_obstacle(format!("delayed messages are overdue: {}", error.message()));
            }
        }
        search.slot = None;
    }
}

impl Search {
    async fn run(&mut self, link: &Link, stream: &str) -> Result<()> {
        let limit = link.clock.after(Duration::ZERO) - MAX_LATENESS;
        self.search_slots(link, stream, limit).await?;
        self.search_unslotted(link, stream, limit).await
    }

    async fn search_slots(
        &mut self,
        link: &Link,
        stream: &str,
        limit: DateTime<Utc>,
    ) -> Result<()> {
        let start = match self.slot {
            Some(slot) => slot,
            None => first_slot(link, stream).await?.unwrap_or_else(|| slot_of(limit)),
        };
        let mut is_empty = true;
        for pattern in slots::patterns(start..slot_of(limit)) {
            let (subjects, mut from) =
                (link.names.subject(format!("{DELAYED}.*.*.{pattern}.*")), 1);
            while let Some(stored) = link.next_matching(stream, from, &subjects).await? {
                (from, is_empty) = (stored.sequence + 1, false);
                if stored.time > limit {
                    break;
                }
                renew(link, stored).await?;
            }
        }
        self.slot = Some(if is_empty { slot_of(limit) } else { start });
        Ok(())
    }

    async fn search_unslotted(
        &mut self,
        link: &Link,
        stream: &str,
        limit: DateTime<Utc>,
    ) -> Result<()> {
        let subjects = link.names.subject(format!("{DELAYED}.*.*.*"));
        for _ in 0..MAX_READ {
            let Some(stored) = link.next_matching(stream, self.read + 1, &subjects).await? else {
                break;
            };
            let headers = parse_headers(&stored.headers).0;
            let due = headers
                .get("Nats-Schedule")
                .and_then(|it| it.as_str().strip_prefix("@at ")?.parse().ok());
            self.unslotted.extend(due.map(|due| (stored.time.max(due), stored.sequence)));
            self.read = stored.sequence;
        }
        while let Some(&(_, sequence)) = self.unslotted.first().filter(|it| it.0 < limit) {
            if let Some(stored) = link.get(stream, json!({ "seq": sequence })).await? {
                renew(link, stored).await?;
            }
            self.unslotted.pop_first();
        }
        Ok(())
    }
}

/// `None` without messages. The time of the first one is not enough, because a renewed message keeps its slot.
async fn first_slot(link: &Link, stream: &str) -> Result<Option<u64>> {
    let Some(info) = streams::find(link, stream).await?.filter(|it| it.0["state"]["messages"] != 0)
    else {
        return Ok(None);
    };
    let times =
        [&info.0["created"], &info.0["state"]["first_ts"]].map(|it| it.as_str()?.parse().ok());
    Ok(times.into_iter().flatten().map(slot_of).filter(|it| *it > 0).min().map(slots::round_down))
}

async fn renew(link: &Link, stored: Stored) -> Result<()> {
    let headers = parse_headers(&stored.headers).0;
    let kept = headers.iter().filter(|(name, _)| **name != async_nats::header::NATS_MESSAGE_ID);
    let kept: HeaderMap = kept.map(|(name, values)| (name.clone(), values[0].clone())).collect();
    link.replace(&stored.subject, stored.sequence, kept, stored.body).await.map(drop)
}
