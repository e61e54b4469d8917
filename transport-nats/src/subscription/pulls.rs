//! Requests messages from a consumer of JetStream, and counts how many may still arrive.

use std::{sync::Arc, time::Duration};

use async_nats::{HeaderMap, Message, Subject};
use bytes::Bytes;
use futures_util::StreamExt;
use postrider_core::Result;
use tokio::time::Instant;

use crate::{
    link::{Inbox, Link},
    names::last_numbers,
    streams::Outlet,
};

/// A leader that fails forgets its requests, so this time also limits the pause after an election.
pub(crate) const EXPIRES: Duration = Duration::from_secs(2);

/// For a consumer that has had no message for so long. The end of each request costs traffic.
const IDLE_EXPIRES: Duration = Duration::from_secs(8);
const IDLE_TIME: Duration = Duration::from_secs(20);

const GRACE: Duration = Duration::from_secs(1);

const PAUSE: Duration = Duration::from_millis(200);

/// The server closes a connection to which it owes 64 MiB.
const MAX_BYTES: usize = 2 << 20;

/// Until the link has proved fast. The server also closes a connection that needs over 10 seconds for its pending data.
const SLOW_BYTES: usize = 16 << 10;

/// Requests grow with the messages that have arrived, because [`Pulls::close`] costs a message for each open place.
const FIRST_BATCH: usize = 32;

/// The most notices that follow the last message.
const MAX_NOTICES: usize = 16;

pub(super) enum Pulled {
    Message(Message),
    /// The consumer or its leader may be gone. With the reason of the server.
    Refused(String),
    /// The last message has arrived.
    Closed,
    Nothing,
}

pub(super) struct Pulls {
    link: Arc<Link>,
    subject: Subject,
    inbox: String,
    /// `None` after the last message.
    subscriber: Option<Inbox>,
    received: usize,
    last_message: Instant,
    /// The number of empty messages that end it, and the connection that has sent them.
    gap: (u64, Option<u64>),
    max_batch: usize,
    pub(super) requested: usize,
    /// The end of all requests.
    expires: Instant,
    paused_until: Instant,
}

impl Pulls {
    pub(super) async fn open(
        link: Arc<Link>,
        outlet: &Outlet,
        paused_until: Instant,
    ) -> Result<Self> {
        let (inbox, now) = (link.new_inbox(), link.env.now());
        Ok(Self {
            subscriber: Some(link.subscribe(format!("{inbox}.*")).await?),
            subject: link.url.api_subject(&outlet.path("MSG.NEXT")).into(),
            link,
            inbox,
            received: 0,
            last_message: now,
            gap: (0, None),
            max_batch: 1_000,
            requested: 0,
            expires: now,
            paused_until,
        })
    }

    /// A consumer that was created again may have another name.
    pub(super) fn follow(&mut self, outlet: &Outlet) {
        self.subject = self.link.url.api_subject(&outlet.path("MSG.NEXT")).into();
    }

    pub(super) const fn note_message(&mut self, now: Instant) {
        self.last_message = now;
    }

    /// Lets up to `room` messages be on their way.
    pub(super) fn request(&mut self, room: usize, now: Instant) {
        let max = self.max_batch.min(self.received.saturating_mul(4).max(FIRST_BATCH));
        let batch = room.min(max).saturating_sub(self.requested);
        if batch == 0 || batch < self.requested || now < self.paused_until {
            return;
        }
        if self.requested > 0 && self.link.is_congested() {
            return;
        }
        let time = if now > self.last_message + IDLE_TIME { IDLE_EXPIRES } else { EXPIRES };
        let bytes = if self.link.is_fast() { MAX_BYTES } else { SLOW_BYTES };
        let (expires, bytes) = (time.as_nanos(), bytes + self.link.max_payload());
        let body = format!(r#"{{"batch":{batch},"expires":{expires},"max_bytes":{bytes}}}"#);
        // A refusal has no count.
        let reply = format!("{}.{batch}", self.inbox);
        self.link.send_request(self.subject.clone(), reply.into(), HeaderMap::new(), body.into());
        (self.requested, self.expires) = (self.requested + batch, self.expires.max(now + time));
    }

    /// Forgets the requests that have ended without a notice. Returns whether there were any.
    pub(super) fn expire(&mut self) -> bool {
        self.link.caught_up() > self.expires + GRACE + self.link.round_trip
            && std::mem::take(&mut self.requested) > 0
    }

    pub(super) const fn is_closed(&self) -> bool {
        self.subscriber.is_none()
    }

    /// Ends the subscription after the messages that are on their way.
    ///
    /// NATS cannot cancel a request, and a plain end would lose them until their `ack_wait`. So server and client agree on a
    /// last message, and empty ones fill the gap.
    pub(super) fn close(&mut self) {
        let rest = self.requested + MAX_NOTICES;
        match &mut self.subscriber {
            Some(subscriber) if self.requested > 0 => {
                self.gap = (subscriber.end_after(rest as u64), None);
                self.fill_gap();
            }
            _ => self.subscriber = None,
        }
    }

    /// Once for each connection, because a new one may have missed them.
    pub(super) fn fill_gap(&mut self) {
        if self.gap.1.replace(self.link.changes()) != self.gap.1 && !self.is_closed() {
            let subject = Subject::from(format!("{}.0", self.inbox));
            (0..self.gap.0).for_each(|_| self.link.send(subject.clone(), Bytes::new()));
        }
    }

    /// Cancellation safe.
    pub(super) async fn next(&mut self) -> Pulled {
        let Some(subscriber) = &mut self.subscriber else { return std::future::pending().await };
        let Some(message) = subscriber.next().await else {
            (self.subscriber, self.requested) = (None, 0);
            return Pulled::Closed;
        };
        if message.reply.is_some() {
            self.requested = self.requested.saturating_sub(1);
            self.received = self.received.saturating_add(1);
            return Pulled::Message(message);
        }
        let rest =
            message.headers.and_then(|it| it.get("Nats-Pending-Messages")?.as_str().parse().ok());
        let batch = last_numbers(&message.subject).map_or(0, |[batch]| batch as usize);
        self.requested = self.requested.saturating_sub(rest.unwrap_or(batch));
        let why = message.description.unwrap_or_else(|| "its consumer has no leader".to_owned());
        if let Some(max) =
            why.strip_prefix("Exceeded MaxRequestBatch of ").and_then(|it| it.parse().ok())
        {
            self.max_batch = max;
        } else if rest.is_none() && batch > 0 {
            self.paused_until = self.link.env.deadline(PAUSE);
            return Pulled::Refused(why);
        }
        Pulled::Nothing
    }
}
