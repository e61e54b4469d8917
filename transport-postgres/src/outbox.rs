//! Publishes the messages of all publishers of a session. Those that arrive during one batch form the next.

use std::{
    collections::VecDeque,
    pin::pin,
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};

use postrider_core::{
    Confirm, ConfirmSender, Envelope, Verdict, flush::Unconfirmed, recording::NewItem, sync::lock,
};
use tokio::{
    sync::{Notify, OwnedSemaphorePermit, watch},
    task::yield_now,
    time::{Instant, timeout},
};

use crate::{
    batch::{self, Prepared},
    session::Session,
};

const MAX_BATCH: usize = 1_000;
const MAX_BATCH_BYTES: usize = 4 << 20;

/// How often the timeouts of messages are checked while the server does not answer.
const TIMEOUT_STEP: Duration = Duration::from_millis(50);

/// Giving up on a lock before the timeout makes the verdict certain, and names the cause.
const LOCK_MARGIN: Duration = Duration::from_secs(1);

/// The first refusal of a recording publisher. That message is sent again in another way, so the later ones get its verdict too.
pub(crate) type Refusal = Arc<OnceLock<Verdict>>;

/// A message that waits for its verdict.
#[derive(Debug)]
struct Waiter {
    confirm: ConfirmSender,
    deadline: Instant,
    _window: OwnedSemaphorePermit,
}

#[derive(Debug)]
struct Outgoing {
    message: Prepared,
    /// `None` after its timeout.
    waiter: Option<Waiter>,
    refusal: Option<Refusal>,
}

impl Outgoing {
    /// Resolves the message, and returns true, if an earlier one of its publisher was refused.
    fn follow_refusal(&mut self) -> bool {
        let Some(verdict) = self.refusal.as_ref().and_then(|it| it.get()) else { return false };
        if let Some(waiter) = self.waiter.take() {
            waiter.confirm.resolve(verdict.clone());
        }
        true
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
        record: Option<(NewItem, Refusal)>,
        deadline: Instant,
        window: OwnedSemaphorePermit,
        unconfirmed: &Unconfirmed,
    ) -> Confirm {
        let (sender, confirm) = Confirm::pending();
        let sender = sender.counted_in(unconfirmed);
        let (record, refusal) = record.unzip();
        let mut outgoing = Outgoing {
            message: Prepared::new(envelope, record),
            waiter: Some(Waiter { confirm: sender, deadline, _window: window }),
            refusal,
        };
        let mut waiting = lock(&self.waiting);
        let Some(waiting) = waiting.as_mut() else {
            return Confirm::ready(Verdict::Unknown("the connection was lost".into()));
        };
        if outgoing.follow_refusal() {
            return confirm;
        }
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
                // Tasks that were woken together get into the same batch.
                yield_now().await;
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
            bytes += outgoing.message.bytes();
            has_room
        };
        let count = waiting.iter().take(MAX_BATCH).take_while(fits).count();
        if count == 0 {
            self.is_idle.send_replace(true);
        }
        waiting.drain(..count).collect()
    }

    fn note_refusals(&self, batch: &[Outgoing], verdicts: &[Verdict]) {
        for (outgoing, verdict) in batch.iter().zip(verdicts) {
            if matches!(verdict, Verdict::Rejected(_) | Verdict::Unroutable)
                && outgoing.refusal.as_ref().is_some_and(|it| it.set(verdict.clone()).is_ok())
                && let Some(waiting) = lock(&self.waiting).as_mut()
            {
                waiting.retain_mut(|outgoing| !outgoing.follow_refusal());
            }
        }
    }

    async fn publish(&self, session: &Session, mut batch: Vec<Outgoing>) {
        let mut waiters: Vec<_> = batch.iter_mut().map(|outgoing| outgoing.waiter.take()).collect();
        let now = session.env.now();
        let last = waiters.iter().flatten().map(|waiter| waiter.deadline).fold(now, Instant::max);
        let messages: Vec<_> = batch.iter().map(|outgoing| &outgoing.message).collect();
        let mut sent =
            pin!(batch::send(session, &messages, last - ((last - now) / 4).min(LOCK_MARGIN)));
        let verdicts = loop {
            if let Ok(verdicts) = timeout(TIMEOUT_STEP, &mut sent).await {
                break verdicts;
            }
            let now = session.env.now();
            for waiter in &mut waiters {
                expire(waiter, now);
            }
            if let Some(waiting) = lock(&self.waiting).as_mut() {
                waiting.retain_mut(|outgoing| !expire(&mut outgoing.waiter, now));
            }
        };
        self.note_refusals(&batch, &verdicts);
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
