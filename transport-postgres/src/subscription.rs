//! A row of `consumers`: claims the messages of a queue and settles them, until it is cancelled or its session is lost.

use std::{
    fmt, mem,
    sync::{Arc, Mutex, atomic::Ordering},
    time::Duration,
};

use postrider_core::{
    ConsumerOptions, Delivery, Escaped, EventSender, Result, Revocation, Settlement,
    SettlementSink, TransportEvent, sync::lock, window::Window,
};
use postrider_postgres::{Failure, Value};
use tokio::{
    sync::{Notify, watch},
    task::yield_now,
    time::{Instant, sleep, sleep_until},
};
use tokio_postgres::{Row, error::SqlState};

use crate::{
    claim_limit::ClaimLimit,
    claimed::{self, Claimed},
    format,
    holdings::{End, Holdings, MAX_BATCH, Request},
    session::{Lane, Session, explain},
    signals::Signal,
    single,
};

/// How long the acknowledgements of fast handlers are gathered. Each exchange has a fixed cost on the server.
const GATHER_TIME: Duration = Duration::from_millis(10);

/// How long messages are left to other consumers, which may be frozen, and how often they are looked at meanwhile.
const PATIENCE: Duration = Duration::from_millis(500);
const LOOK_AGAIN: Duration = Duration::from_millis(50);

const PAUSE_AFTER_FAILURE: Duration = Duration::from_millis(500);
const MAX_HINDERED_PAUSE: Duration = Duration::from_millis(100);

const TAKE: &str =
    "select * from postrider_broker.take($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11)";

/// Claims beyond the prefetch would let a queue exceed its limits, and a crash counts as a failure of them all.
const ALLOWS_GROWTH: &str =
    "select from postrider_broker.queues q where id = $1 and not postrider_broker.is_limited(q)
    and message_ttl is null and not single_active and (delivery_limit < 3) is not true";

/// What the task of a subscription remembers between its calls.
#[derive(Debug, Default)]
struct Progress {
    claim_at: Option<Instant>,
    claim_limit: ClaimLimit,
    timeout_at: Option<Instant>,
    shrink_at: Option<Instant>,
    gather_until: Option<Instant>,
    /// Until then, the next claim is expected soon, because the last one has returned several messages.
    busy_until: Option<Instant>,
    leaving_some_since: Option<Instant>,
    /// Whether it has returned messages that still wait for other consumers.
    has_returned: bool,
    has_failed: bool,
    has_reported_cancel: bool,
    /// Whether the connection has run [`TAKE`].
    is_prepared: bool,
}

pub(crate) struct Subscription {
    pub(crate) queue: Arc<str>,
    pub(crate) is_auto_delete: bool,
    session: Arc<Session>,
    events: EventSender,
    id: i64,
    pub(crate) queue_id: i64,
    timeout: Option<(Duration, Revocation)>,
    state: Mutex<Holdings>,
    signal: Arc<Signal>,
    /// For the stream, and for those who wait until all is settled.
    changed: Notify,
    /// The number of changes that the server has.
    stored: watch::Sender<u64>,
}

/// Without the buffer, because each delivery prints it.
impl fmt::Debug for Subscription {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Subscription").field("queue", &self.queue).finish_non_exhaustive()
    }
}

impl Subscription {
    pub(crate) async fn open(
        session: &Arc<Session>,
        events: &EventSender,
        queue: &Arc<str>,
        options: &ConsumerOptions,
    ) -> Result<Arc<Self>> {
        let sql = "select * from postrider_broker.subscribe($1, $2, $3, $4, $5)";
        let (name, prefetch) = (options.name.as_deref(), i32::from(options.prefetch));
        let values: [&dyn Value; 5] =
            [&session.id, &&**queue, &name, &prefetch, &options.exclusive];
        let rows = session.query(Lane::Consuming, sql, &values).await;
        let rows = rows.map_err(|it| explain(&it, "consume").with_context("queue", &**queue))?;
        let row = &rows[0];
        let (queue_id, is_quorum, is_auto_delete): (i64, bool, bool) =
            (row.get(1), row.get(2), row.get(3));
        let timeout = options.timeout.filter(|_| is_quorum && !is_auto_delete);
        let may_grow = options.max_prefetch.is_some()
            && session.is_lean()
            && session
                .query(Lane::Consuming, ALLOWS_GROWTH, &[&queue_id])
                .await
                .is_ok_and(|it| !it.is_empty());
        let max = options.max_prefetch.filter(|_| may_grow).unwrap_or(options.prefetch);
        let window = Window::new(options.prefetch.into(), max.into(), session.env.now());
        Ok(Arc::new(Self {
            queue: queue.clone(),
            is_auto_delete,
            session: session.clone(),
            events: events.clone(),
            id: row.get(0),
            queue_id,
            timeout: timeout.map(|limit| (limit, Revocation::default())),
            state: Mutex::new(Holdings::new(window)),
            signal: session.signals.watch(queue_id, row.get(0)),
            changed: Notify::new(),
            stored: watch::Sender::new(0),
        }))
    }

    /// Returns `None` if no more deliveries follow.
    pub(crate) async fn next(self: &Arc<Self>) -> Option<Delivery> {
        loop {
            let changed = self.changed.notified();
            {
                let mut state = lock(&self.state);
                if state.is_cancelled || state.end.is_some() || self.session.is_lost() {
                    return None;
                }
                if self.signal.is_deleted.load(Ordering::Acquire) {
                    return None;
                }
                if let Some((Claimed { id, envelope, info }, arrival)) = state.buffer.pop_front() {
                    state.unsettled += 1;
                    let delivery = Delivery::new(envelope, info, id.cast_unsigned(), self.clone());
                    return Some(delivery.with_arrival(Some(arrival)));
                }
            }
            changed.await;
        }
    }

    /// Returns the buffered messages. The others can still be settled.
    pub(crate) fn cancel(&self) {
        let mut state = lock(&self.state);
        if !mem::replace(&mut state.is_cancelled, true) {
            state.release_buffer();
            self.signal.changed.notify_one();
            self.changed.notify_waiters();
        }
    }

    pub(crate) fn is_cancelled(&self) -> bool {
        lock(&self.state).is_cancelled
    }

    /// The numbers of buffered and of unsettled deliveries.
    pub(crate) fn counts(&self) -> (usize, usize) {
        let state = lock(&self.state);
        if state.end.is_some() { (0, 0) } else { (state.buffer.len(), state.unsettled) }
    }

    /// Whether its consumer needs a new subscription.
    pub(crate) fn is_interrupted(&self) -> bool {
        match lock(&self.state).end {
            Some(End::Finished | End::Deleted) => false,
            Some(End::Lost) => true,
            // Only after the server has its messages back.
            Some(End::Revoked) => *self.stored.borrow() == u64::MAX,
            None => self.session.is_lost(),
        }
    }

    /// Waits until a cancelled subscription has no unsettled deliveries.
    pub(crate) async fn settled(&self) {
        loop {
            let changed = self.changed.notified();
            if self.counts().1 == 0 {
                return;
            }
            changed.await;
        }
    }

    /// Waits until the server has the settlements so far.
    pub(crate) async fn flush(&self) {
        let changes = lock(&self.state).changes;
        drop(self.stored.subscribe().wait_for(|stored| *stored >= changes).await);
    }

    pub(crate) async fn run(&self) -> End {
        let end = tokio::select! {
            biased;
            () = self.session.lost() => End::Lost,
            end = self.serve() => end,
        };
        self.end(end);
        self.stored.send_replace(u64::MAX);
        end
    }

    fn end(&self, end: End) {
        let mut state = lock(&self.state);
        if end == End::Lost && state.is_cancelled && state.last_settlement > *self.stored.borrow() {
            let queue = self.queue.to_string();
            self.events.send(TransportEvent::UnconfirmedSettlements { queue });
        }
        state.end = Some(end);
        state.buffer.clear();
        self.changed.notify_waiters();
    }

    async fn serve(&self) -> End {
        let mut progress = Progress::default();
        loop {
            if self.signal.is_deleted.load(Ordering::Acquire) {
                // A queue that went with the session is restored in the next one.
                let sql = "select postrider_broker.check_session($1)";
                return match self.session.query(Lane::Consuming, sql, &[&self.session.id]).await {
                    Err(Failure::Lost(_)) => End::Lost,
                    _ => End::Deleted,
                };
            }
            self.check_timeout(&mut progress);
            let Some(request) = self.request(&mut progress) else {
                let next = [
                    progress.gather_until.or(progress.claim_at),
                    progress.timeout_at,
                    progress.shrink_at,
                ]
                .into_iter()
                .flatten()
                .min();
                tokio::select! {
                    () = self.signal.changed.notified() => {}
                    () = sleep_until(next.unwrap_or_else(|| self.session.env.now())), if next.is_some() => {}
                }
                // Handlers that are about to finish get into the same batch.
                yield_now().await;
                continue;
            };
            let began = self.session.env.now();
            match self.exchange(&request, &mut progress).await {
                Ok(Some(end)) => return end,
                Ok(None) => progress.has_failed = false,
                Err(Failure::Rejected(code, _)) if code.code() == "PR404" => return End::Deleted,
                Err(Failure::Lost(_)) => return End::Lost,
                Err(failure) => {
                    lock(&self.state).take_back(request);
                    progress.has_failed = true;
                    self.signal.has_messages.store(true, Ordering::Release);
                    if !failure.is_rejection(&SqlState::LOCK_NOT_AVAILABLE) {
                        let error = explain(&failure, "consume");
                        tracing::warn!(queue = %Escaped(&self.queue), error = %Escaped(&error), "cannot claim or settle messages; retrying");
                        sleep(PAUSE_AFTER_FAILURE).await;
                    }
                }
            }
            if self.session.is_hindered.load(Ordering::Relaxed) {
                sleep((self.session.env.now() - began).min(MAX_HINDERED_PAUSE)).await;
            }
        }
    }

    fn check_timeout(&self, progress: &mut Progress) {
        let Some((limit, revocation)) = &self.timeout else { return };
        let now = self.session.env.now();
        if progress.timeout_at.is_some_and(|at| now < at) {
            return;
        }
        let mut state = lock(&self.state);
        progress.timeout_at = state.claimed_at.values().min().map(|oldest| *oldest + *limit);
        if progress.timeout_at.take_if(|at| *at <= now).is_some() {
            state.end = Some(End::Revoked);
            state.claimed_at.clear();
            state.changes += 1;
            drop(state);
            revocation.revoke(*limit);
            tracing::warn!(
                queue = %Escaped(&self.queue), after = ?limit,
                "consumer timeout exceeded; the broker redelivers all unsettled messages"
            );
        }
    }

    /// Returns `None` if there is nothing to tell or to ask the server.
    fn request(&self, progress: &mut Progress) -> Option<Request> {
        let (mut state, now) = (lock(&self.state), self.session.env.now());
        progress.shrink_at = state.shrink(now);
        // Acknowledgements need no space on a full disk, and free some.
        let only_acknowledges = progress.has_failed && !state.acknowledged.is_empty();
        let count = if only_acknowledges { 0 } else { state.returned.len().min(MAX_BATCH) };
        let surplus = if only_acknowledges { Vec::new() } else { mem::take(&mut state.surplus) };
        let left = state.returned.len() - count + state.surplus.len();
        let kept = state.buffer.len() + state.unsettled + left;
        let is_cancelled = state.is_cancelled || state.end.is_some();
        let room = state.window.size(now).saturating_sub(kept).min(MAX_BATCH);
        let wanted = if is_cancelled || only_acknowledges { 0 } else { room };
        let has_news = progress.claim_at.is_some_and(|at| at <= now)
            || self.signal.has_messages.load(Ordering::Acquire);
        let is_hungry = has_news && wanted >= state.buffer.len().min(MAX_BATCH);
        // The acknowledgements can go with that claim, as long as the server knows that there is room.
        let awaits_claim = progress.busy_until.is_some_and(|until| now < until)
            && !has_news
            && !is_cancelled
            && state.has_only_acknowledgements()
            && 2 * (kept + state.acknowledged.len()) <= state.window.min;
        if (state.may_gather() || awaits_claim)
            && !is_hungry
            && now < *progress.gather_until.get_or_insert(now + GATHER_TIME)
        {
            return None;
        }
        progress.gather_until = None;
        let is_due = progress.claim_at.take_if(|at| *at <= now).is_some();
        let has_messages = wanted > 0 && self.signal.has_messages.swap(false, Ordering::AcqRel);
        if state.changes == *self.stored.borrow() && !has_messages && !(is_due && wanted > 0) {
            return None;
        }
        Some(Request {
            acknowledged: mem::take(&mut state.acknowledged),
            returned: state.returned.drain(..count).collect(),
            surplus,
            kept,
            wanted: wanted.min(progress.claim_limit.0),
            is_cancelled,
            changes: (left == 0).then_some(state.changes),
        })
    }

    async fn exchange(
        &self,
        request: &Request,
        progress: &mut Progress,
    ) -> Result<Option<End>, Failure> {
        let now = self.session.env.now();
        let shares = progress.leaving_some_since.is_none_or(|since| now < since + PATIENCE);
        let has_returned = progress.has_returned
            || request.returned.iter().any(|(_, it)| !matches!(it, Settlement::Reject { .. }));
        // The first claim prepares the statement that also settles, so that no acknowledgement waits for that round trip.
        let sql = match progress.is_prepared && self.is_light(request) {
            true => single::TAKE,
            false => TAKE,
        };
        let take = self.take(sql, request, shares, has_returned);
        let rows = if progress.has_failed {
            self.session.turn(Lane::Consuming).await.take(Box::pin(take)).await
        } else {
            take.await
        };
        let claimed = rows.as_ref().map_or(0, |it| it.len().saturating_sub(1));
        progress.claim_limit.adapt(claimed, self.session.env.now() - now);
        if let Some((outlook, claimed)) = rows?.split_last() {
            progress.is_prepared = true;
            let now = self.session.env.now();
            self.buffer(claimed, now);
            if claimed.len() > 1 {
                progress.busy_until = Some(now + GATHER_TIME);
            }
            let more_in = outlook.get::<_, Option<i64>>("more_in");
            progress.claim_at = more_in.map(|ms| now + Duration::from_millis(ms.unsigned_abs()));
            let leaves_some = outlook.get("leaves_some");
            progress.has_returned = has_returned && leaves_some && claimed.is_empty();
            if leaves_some {
                progress.claim_at = Some(now + LOOK_AGAIN);
                let since = progress.leaving_some_since.filter(|_| claimed.is_empty());
                progress.leaving_some_since = since.or(Some(now));
            } else {
                progress.leaving_some_since = None;
                if claimed.len() == request.wanted && request.wanted > 0 {
                    progress.claim_at = Some(now);
                }
            }
        }
        let Some(changes) = request.changes else { return Ok(None) };
        if request.is_cancelled {
            let is_revoked = {
                let state = lock(&self.state);
                state.end == Some(End::Revoked) && state.changes == changes
            };
            if is_revoked || request.kept == 0 {
                let sql = "select postrider_broker.skip_flush(), postrider_broker.unsubscribe($1, $2, false)";
                self.session.query(Lane::Consuming, sql, &[&self.session.id, &self.id]).await?;
                return Ok(Some(if is_revoked { End::Revoked } else { End::Finished }));
            }
            if self.is_auto_delete && !progress.has_reported_cancel {
                let sql = "select postrider_broker.delete_if_abandoned($1)";
                self.session.query(Lane::Consuming, sql, &[&self.queue_id]).await?;
                progress.has_reported_cancel = true;
            }
        }
        self.stored.send_replace(changes);
        Ok(None)
    }

    /// Whether [`single::TAKE`] suits the request.
    fn is_light(&self, request: &Request) -> bool {
        request.acknowledged.is_empty()
            && request.returned.is_empty()
            && request.wanted > 0
            && single::is_worthwhile(&self.session)
            // During a long transaction, each look at the queue is slow.
            && !self.session.is_hindered.load(Ordering::Relaxed)
    }

    async fn take(
        &self,
        sql: &str,
        request: &Request,
        shares: bool,
        has_returned: bool,
    ) -> Result<Vec<Row>, Failure> {
        if !request.surplus.is_empty() {
            let sql = "select postrider_broker.put_back($1, $2, $3)";
            self.session
                .attempt(Lane::Consuming, sql, &[&self.session.id, &self.id, &request.surplus])
                .await?;
        }
        let (mut returned, mut delays, mut reasons) = (Vec::new(), Vec::new(), Vec::new());
        for (id, settlement) in &request.returned {
            let (delay, reason) = match settlement {
                Settlement::Retry { after } => (Some(format::delay_millis(*after)), None),
                Settlement::Reject { reason } => (None, Some(format::text(reason).to_string())),
                _ => (None, None),
            };
            returned.push(*id);
            delays.push(delay);
            reasons.push(reason);
        }
        let values: [&dyn Value; 11] = [
            &self.session.id,
            &self.id,
            &request.acknowledged,
            &returned,
            &delays,
            &reasons,
            &(request.kept as i32),
            &(request.wanted as i32),
            &request.is_cancelled,
            &shares,
            &has_returned,
        ];
        self.session.attempt(Lane::Consuming, sql, &values).await
    }

    fn buffer(&self, rows: &[Row], now: Instant) {
        if rows.is_empty() {
            return;
        }
        self.session.claimed.fetch_add(rows.len() as u64, Ordering::Relaxed);
        let claimed = claimed::read_all(&self.queue, rows);
        let mut state = lock(&self.state);
        let bytes = claimed.iter().map(|it| it.envelope.message.body.len()).sum();
        state.window.note_claimed(claimed.len(), bytes);
        if self.timeout.is_some() {
            state.claimed_at.extend(claimed.iter().map(|claimed| (claimed.id, now)));
        }
        state.buffer.extend(claimed.into_iter().map(|claimed| (claimed, now)));
        if state.is_cancelled {
            state.release_buffer();
        }
        drop(state);
        self.changed.notify_waiters();
    }
}

impl SettlementSink for Subscription {
    fn settle(&self, tag: u64, settlement: Settlement) {
        let (id, queue) = (tag.cast_signed(), || self.queue.to_string());
        if settlement == Settlement::Abandon {
            self.events.send(TransportEvent::Abandoned { queue: queue() });
        }
        let mut state = lock(&self.state);
        match state.end {
            Some(End::Deleted) => return,
            None if !self.session.is_lost() => {}
            _ => return self.events.send(TransportEvent::StaleSettlement { queue: queue() }),
        }
        state.unsettled -= 1;
        state.changes += 1;
        if !matches!(settlement, Settlement::Release | Settlement::Abandon) {
            state.last_settlement = state.changes;
        }
        state.claimed_at.remove(&id);
        match settlement {
            Settlement::Ack => {
                state.acknowledged.push(id);
                state.window.note_acknowledged();
            }
            other => state.returned.push_back((id, other)),
        }
        if state.is_cancelled {
            self.changed.notify_waiters();
        }
        // The first one has started the timer.
        let is_gathered = state.may_gather() && state.acknowledged.len() > 1;
        drop(state);
        if !is_gathered {
            self.signal.changed.notify_one();
        }
    }

    fn revocation(&self) -> Option<&Revocation> {
        self.timeout.as_ref().map(|(_, revocation)| revocation)
    }
}
