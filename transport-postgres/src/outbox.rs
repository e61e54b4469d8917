//! Publishes the messages of all publishers of a session. Those that arrive during one batch form the next.

use std::{collections::VecDeque, pin::pin, sync::Mutex, time::Duration};

use postrider_core::{Confirm, ConfirmSender, Envelope, Verdict, flush::Unconfirmed};
use postrider_postgres::{Failure, Value};
use tokio::{
    sync::{Notify, OwnedSemaphorePermit, watch},
    time::{Instant, timeout},
};
use tokio_postgres::Row;

use crate::{
    format,
    lock::lock,
    session::{Lane, Session},
};

const MAX_BATCH: usize = 1_000;
const MAX_BATCH_BYTES: usize = 4 << 20;

/// How often the timeouts of messages are checked while the server does not answer.
const TIMEOUT_STEP: Duration = Duration::from_millis(50);

/// Giving up on a lock before the timeout makes the verdict certain, and names the cause.
const LOCK_MARGIN: Duration = Duration::from_secs(1);

/// A message that waits for its verdict.
#[derive(Debug)]
struct Waiter {
    confirm: ConfirmSender,
    deadline: Instant,
    _window: OwnedSemaphorePermit,
}

#[derive(Debug)]
struct Outgoing {
    envelope: Envelope,
    properties: String,
    headers: Option<String>,
    /// `None` after its timeout.
    waiter: Option<Waiter>,
}

impl Outgoing {
    fn bytes(&self) -> usize {
        let headers = self.headers.as_ref().map_or(0, String::len);
        self.envelope.message.body.len() + self.properties.len() + headers
    }
}

#[derive(Debug)]
pub(crate) struct Outbox {
    /// `None` after the session has ended.
    waiting: Mutex<Option<VecDeque<Outgoing>>>,
    arrived: Notify,
    is_idle: watch::Sender<bool>,
}

impl Outbox {
    pub(crate) fn new() -> Self {
        let waiting = Mutex::new(Some(VecDeque::new()));
        Self { waiting, arrived: Notify::new(), is_idle: watch::Sender::new(true) }
    }

    pub(crate) fn push(
        &self,
        envelope: Envelope,
        deadline: Instant,
        window: OwnedSemaphorePermit,
        unconfirmed: &Unconfirmed,
    ) -> Confirm {
        let (sender, confirm) = Confirm::pending();
        let sender = sender.counted_in(unconfirmed);
        let headers = &envelope.message.headers;
        let outgoing = Outgoing {
            properties: format::properties(&envelope.message),
            headers: (!headers.is_empty()).then(|| format::headers(headers).to_string()),
            envelope,
            waiter: Some(Waiter { confirm: sender, deadline, _window: window }),
        };
        let mut waiting = lock(&self.waiting);
        let Some(waiting) = waiting.as_mut() else {
            return Confirm::ready(Verdict::Unknown("the connection was lost".into()));
        };
        if waiting.is_empty() {
            self.is_idle.send_replace(false);
            self.arrived.notify_one();
        }
        waiting.push_back(outgoing);
        confirm
    }

    pub(crate) fn is_idle(&self) -> bool {
        *self.is_idle.borrow()
    }

    /// Waits until all messages have their verdict.
    pub(crate) async fn idle(&self) {
        drop(self.is_idle.subscribe().wait_for(|is_idle| *is_idle).await);
    }

    /// Returns when the session is lost.
    pub(crate) async fn run(&self, session: &Session) {
        while !session.is_lost() {
            let batch = self.next_batch();
            if batch.is_empty() {
                tokio::select! {
                    () = self.arrived.notified() => {}
                    () = session.lost() => {}
                }
            } else {
                self.publish(session, batch).await;
            }
        }
        let unsent = lock(&self.waiting).take().unwrap_or_default();
        for waiter in unsent.into_iter().filter_map(|outgoing| outgoing.waiter) {
            waiter.confirm.resolve(Verdict::Unknown(session.cause().to_owned().into()));
        }
        self.is_idle.send_replace(true);
    }

    fn next_batch(&self) -> Vec<Outgoing> {
        let mut waiting = lock(&self.waiting);
        let Some(waiting) = waiting.as_mut() else { return Vec::new() };
        let mut bytes = 0;
        let fits = |outgoing: &&Outgoing| {
            let has_room = bytes < MAX_BATCH_BYTES;
            bytes += outgoing.bytes();
            has_room
        };
        let count = waiting.iter().take(MAX_BATCH).take_while(fits).count();
        if count == 0 {
            self.is_idle.send_replace(true);
        }
        waiting.drain(..count).collect()
    }

    async fn publish(&self, session: &Session, mut batch: Vec<Outgoing>) {
        let mut waiters: Vec<_> = batch.iter_mut().map(|outgoing| outgoing.waiter.take()).collect();
        let now = session.env.now();
        let last = waiters.iter().flatten().map(|waiter| waiter.deadline).fold(now, Instant::max);
        let mut sent = pin!(send(session, &batch, last - ((last - now) / 4).min(LOCK_MARGIN)));
        let result = loop {
            if let Ok(result) = timeout(TIMEOUT_STEP, &mut sent).await {
                break result;
            }
            let now = session.env.now();
            for waiter in &mut waiters {
                expire(waiter, now);
            }
            if let Some(waiting) = lock(&self.waiting).as_mut() {
                waiting.retain_mut(|outgoing| !expire(&mut outgoing.waiter, now));
            }
        };
        let verdicts = match result {
            Ok(rows) => verdicts(session, &rows, batch.len()),
            Err(Failure::Lost(cause)) => vec![Verdict::Unknown(cause.into()); batch.len()],
            Err(Failure::Rejected(_, reason) | Failure::NotSent(_, reason)) => {
                vec![Verdict::Rejected(reason.into()); batch.len()]
            }
        };
        // Before the verdicts, so that a publisher that has all of them can close at once.
        if let Some(waiting) = lock(&self.waiting).as_ref() {
            self.is_idle.send_replace(waiting.is_empty());
        }
        for (waiter, verdict) in waiters.into_iter().zip(verdicts) {
            if let Some(waiter) = waiter {
                waiter.confirm.resolve(verdict);
            }
        }
    }
}

/// Returns whether the timeout has passed.
fn expire(waiter: &mut Option<Waiter>, now: Instant) -> bool {
    if let Some(waiter) = waiter.take_if(|waiter| waiter.deadline <= now) {
        waiter.confirm.resolve(Verdict::Unknown("PostgreSQL did not confirm in time".into()));
    }
    waiter.is_none()
}

async fn send(
    session: &Session,
    batch: &[Outgoing],
    deadline: Instant,
) -> Result<Vec<Row>, Failure> {
    fn column<'a, T>(batch: &'a [Outgoing], value: impl Fn(&'a Outgoing) -> T) -> Vec<T> {
        batch.iter().map(value).collect()
    }
    let values: [&dyn Value; 9] = [
        &column(batch, |it| it.envelope.address.exchange_name()),
        &column(batch, |it| it.envelope.address.routing_key()),
        &column(batch, |it| it.envelope.message.priority.map(i32::from)),
        &column(batch, |it| format::delay_millis(it.envelope.delay)),
        &column(batch, |it| it.envelope.message.ttl.map(format::millis)),
        &column(batch, |it| it.properties.as_str()),
        &column(batch, |it| it.headers.as_deref()),
        &column(batch, |it| &it.envelope.message.body[..]),
        &batch.iter().any(|it| it.envelope.message.durable),
    ];
    let sql = "select * from postrider_broker.send($1, $2, $3, $4, $5, $6, $7, $8, $9)";
    session.query_until(deadline, Lane::Publishing, sql, &values).await
}

/// Also wakes the consumers.
fn verdicts(session: &Session, rows: &[Row], count: usize) -> Vec<Verdict> {
    let mut verdicts = vec![Verdict::Unroutable; count];
    for row in rows {
        let (positions, subject): (Vec<i32>, &str) = (row.get(1), row.get(3));
        let verdict = match row.get(0) {
            "stored" => {
                session
                    .signals
                    .note_published(row.get(2), session.is_lean() && !session.is_pooled());
                Verdict::Accepted
            }
            "too large" => {
                Verdict::TooLarge(format!("the broker accepts at most {subject} bytes").into())
            }
            "full" => Verdict::Rejected(format!("queue '{subject}' is full").into()),
            "no exchange" => Verdict::Rejected(format!("there is no exchange '{subject}'").into()),
            _ => {
                Verdict::Rejected(format!("clients cannot publish to exchange '{subject}'").into())
            }
        };
        for position in positions {
            if let Some(known @ (Verdict::Unroutable | Verdict::Accepted)) =
                verdicts.get_mut(position as usize - 1)
            {
                *known = verdict.clone();
            }
        }
    }
    verdicts
}
