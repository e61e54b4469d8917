//! Requests messages from a consumer of JetStream, and counts how many may still arrive.

use std::{sync::Arc, time::Duration};

use async_nats::{HeaderMap, Message, Subject, Subscriber};
use bytes::Bytes;
use futures_util::StreamExt;
use postrider_core::Result;
use tokio::time::Instant;

use crate::{link::Link, names::last_numbers, streams::Outlet};

/// A leader that fails forgets its requests, so this time also limits the pause after an election.
pub(crate) const EXPIRES: Duration = Duration::from_secs(2);

const GRACE: Duration = Duration::from_secs(1);

const PAUSE: Duration = Duration::from_millis(200);

/// The server closes a connection to which it owes 64 MiB.
const MAX_BYTES: usize = 2 << 20;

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
    subscriber: Option<Subscriber>,
    received: u64,
    max_batch: usize,
    pub(super) requested: usize,
    /// The end of all requests.
    expires: Instant,
    paused_until: Instant,
}

impl Pulls {
    pub(super) async fn open(link: Arc<Link>, outlet: &Outlet) -> Result<Self> {
        let (inbox, now) = (link.new_inbox(), link.env.now());
        Ok(Self {
            subscriber: Some(link.subscribe(format!("{inbox}.*")).await?),
            subject: format!("$JS.API.{}", outlet.path("MSG.NEXT")).into(),
            link,
            inbox,
            received: 0,
            max_batch: 1_000,
            requested: 0,
            expires: now,
            paused_until: now,
        })
    }

    /// Lets up to `room` messages be on their way.
    pub(super) fn request(&mut self, room: usize, now: Instant) {
        let batch = room.min(self.max_batch).saturating_sub(self.requested);
        if batch == 0 || batch < self.requested || now < self.paused_until {
            return;
        }
        let (expires, bytes) = (EXPIRES.as_nanos(), MAX_BYTES + self.link.max_payload());
        let body = format!(r#"{{"batch":{batch},"expires":{expires},"max_bytes":{bytes}}}"#);
        // A refusal has no count.
        let reply = format!("{}.{batch}", self.inbox);
        self.link.send_request(self.subject.clone(), reply.into(), HeaderMap::new(), body.into());
        (self.requested, self.expires) = (self.requested + batch, now + EXPIRES);
    }

    /// Forgets the requests that have ended without a notice. Returns whether there were any.
    pub(super) fn expire(&mut self, now: Instant) -> bool {
        now > self.expires + GRACE && std::mem::take(&mut self.requested) > 0
    }

    pub(super) const fn is_closed(&self) -> bool {
        self.subscriber.is_none()
    }

    /// Ends the subscription after the messages that are on their way.
    ///
    /// NATS cannot cancel a request, and a plain end would lose them until their `ack_wait`. So server and client agree on a
    /// last message, and empty ones fill the gap.
    pub(super) async fn close(&mut self) {
        let rest = self.requested + MAX_NOTICES;
        match &mut self.subscriber {
            Some(subscriber) if self.requested > 0 => {
                let _lost = subscriber.unsubscribe_after(self.received + rest as u64).await;
                let subject = Subject::from(format!("{}.0", self.inbox));
                (0..rest).for_each(|_| self.link.send(subject.clone(), Bytes::new()));
            }
            _ => self.subscriber = None,
        }
    }

    /// Cancellation safe.
    pub(super) async fn next(&mut self) -> Pulled {
        let Some(subscriber) = &mut self.subscriber else { return std::future::pending().await };
        let Some(message) = subscriber.next().await else {
            (self.subscriber, self.requested) = (None, 0);
            return Pulled::Closed;
        };
        self.received += 1;
        if message.reply.is_some() {
            self.requested = self.requested.saturating_sub(1);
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
