//! A message that the server has delivered, and the counts of its earlier deliveries.
//!
//! NATS counts all deliveries alike. So a client that returns a message first stores its counts, and each delivery beyond
//! those was ended by a crash.

use std::time::Duration;

use async_nats::{HeaderMap, Message, Subject};
use chrono::{DateTime, Utc};
use futures_util::future::try_join_all;
use postrider_core::Result;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::Source;
use crate::{
    link::{Answer, Link},
    names::last_numbers,
    streams::RETURNS,
    wire::{DUE, History, Parcel},
};

/// Identifies a stored message. A stream from a backup uses sequence numbers again, but not with the same time.
pub(crate) fn stored_id(stream_id: &str, sequence: u64, time: DateTime<Utc>) -> String {
    format!("{stream_id}.{sequence}-{}", time.timestamp_micros())
}

#[derive(Debug)]
pub(super) struct Held {
    pub(super) parcel: Parcel,
    pub(super) subject: Subject,
    /// Ends with `{deliveries}.{sequence}.{number of the delivery}.{time}.{waiting messages}`.
    pub(super) reply: Subject,
    pub(super) sequence: u64,
    pub(super) deliveries: u32,
    pub(super) time: DateTime<Utc>,
    /// Of a delayed message without a schedule.
    pub(super) due: Option<DateTime<Utc>>,
    /// The start of its `ack_wait`.
    pub(super) renewed: Instant,
    /// Whether the history includes the earlier deliveries from this stream.
    pub(super) is_counted: bool,
    /// Whether it is in the buffer or with the application.
    pub(super) is_out: bool,
    /// Why a consumer has rejected it. Until its dead letter is stored, no application gets it again.
    pub(super) rejection: Option<String>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Return {
    deliveries: u32,
    history: History,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    rejection: Option<String>,
}

impl Held {
    pub(super) fn new(
        Message { subject, reply, headers, payload, .. }: Message,
        source: &Source,
        now: Instant,
    ) -> Option<Self> {
        let reply = reply?;
        let [deliveries, sequence, _, time, _] = last_numbers(&reply)?;
        let time = DateTime::from_timestamp_nanos(time.cast_signed());
        let deliveries = deliveries.try_into().unwrap_or(u32::MAX);
        let parcel = source.decode(&subject, headers.as_ref(), payload, (sequence, time));
        let is_delayed = source.is_relay && source.import.is_none() && subject.ends_with(".due");
        let due = headers.filter(|_| is_delayed).and_then(|it| it.get(DUE)?.as_str().parse().ok());
        let is_counted = deliveries <= 1 || source.is_relay;
        Some(Self {
            parcel,
            subject,
            reply,
            sequence,
            deliveries,
            time,
            due,
            renewed: now,
            is_counted,
            is_out: false,
            rejection: None,
        })
    }

    pub(super) fn id(&self, stream_id: &str) -> String {
        stored_id(stream_id, self.sequence, self.time)
    }

    /// The number of this delivery among all of the consumer.
    pub(super) fn number(&self) -> u64 {
        last_numbers(&self.reply).map_or(0, |[number, _, _]| number)
    }

    pub(super) fn count(&mut self, last: Option<Return>, counts_crashes: bool) {
        let Return { deliveries, mut history, rejection } =
            last.unwrap_or_else(|| Return { history: self.parcel.history, ..Return::default() });
        let others = self.deliveries.saturating_sub(1).saturating_sub(deliveries);
        history.attempts = history.attempts.saturating_add(others);
        history.failures = history.failures.saturating_add(if counts_crashes { others } else { 0 });
        (self.parcel.history, self.rejection, self.is_counted) = (history, rejection, true);
    }

    /// What the next consumer must know about it.
    pub(super) fn returned(&self, history: History) -> Return {
        Return { deliveries: self.deliveries, history, rejection: self.rejection.clone() }
    }
}

fn subject(link: &Link, id: &str) -> String {
    link.names.subject(format!("{RETURNS}.{id}"))
}

pub(super) async fn store_return(link: &Link, id: &str, counts: Return) -> Result<()> {
    let body = serde_json::json!(counts).to_string().into();
    let answer = link.ask(&subject(link, id), HeaderMap::new(), body, Duration::from_secs(1)).await;
    answer.and_then(Answer::value).map(drop)
}

pub(super) async fn read_returns(
    link: &Link,
    stream_id: &str,
    ids: &[String],
) -> Result<Vec<Option<Return>>> {
    let stream = link.names.stream(RETURNS);
    // Dead-letter queues have none, and are read again and again.
    if ids.len() > 8
        && link.last(&stream, &subject(link, &format!("{stream_id}.*"))).await?.is_none()
    {
        return Ok(vec![None; ids.len()]);
    }
    let subjects: Vec<_> = ids.iter().map(|id| subject(link, id)).collect();
    let found = try_join_all(subjects.iter().map(|it| link.last(&stream, it))).await?;
    Ok(found.into_iter().map(|it| serde_json::from_slice(&it?.body).ok()).collect())
}
