//! A consumer of the application. It outlives its rows in the table of consumers.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt, mem,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use postrider_core::{
    ConsumerHealth, ConsumerOptions, Delivery, Error, ErrorKind, Escaped, Result, Revocation,
    Settlement, SettlementSink, TransportEvent,
    window::{MAX_WAIT, Window},
};
use tokio::{sync::Notify, task::coop, time::Instant};

use crate::{broker::consumers::Assigned, lock, mailbox::Mailbox};

pub(crate) type Subscriptions = Arc<Mutex<Vec<Arc<Subscription>>>>;

/// A row in the table of consumers.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Place {
    pub(crate) id: i64,
    pub(crate) queue: i64,
    pub(crate) timeout: Option<Duration>,
    /// Whether it may hold more than its prefetch.
    pub(crate) may_grow: bool,
}

/// What the file must learn about a subscription.
#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) place: Option<Place>,
    pub(crate) settled: Vec<(i64, Settlement)>,
    /// Inclusive ranges of tags that the application has not received, and that return to their places.
    pub(crate) surplus: Vec<(i64, i64)>,
    /// How many messages it wants to hold, if that exceeds its prefetch.
    pub(crate) grown: Option<usize>,
    /// Set after its cancellation: the first tag that the application has not received.
    pub(crate) unread_from: Option<i64>,
    /// Whether all its messages must return, after the consumer timeout.
    pub(crate) is_revoked: bool,
    /// Whether it needs a new row.
    pub(crate) joins: bool,
}

pub(crate) struct Subscription {
    pub(crate) queue: Arc<str>,
    pub(crate) options: ConsumerOptions,
    mailbox: Arc<Mailbox>,
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Default)]
struct State {
    /// `None` until it has a row, and after a loss.
    tenure: Option<Tenure>,
    has_joined: bool,
    is_cancelled: bool,
    /// Whether the thread has nothing more to do for it.
    has_ended: bool,
    error: Option<Error>,
}

/// What belongs to one row.
struct Tenure {
    place: Place,
    sink: Arc<Sink>,
    buffer: VecDeque<(Assigned, Instant)>,
    /// The last tags that were read from the file, and received by the application.
    fetched: i64,
    received: i64,
    unsettled: u64,
    /// They stay here until they are committed.
    settled: Vec<(i64, Settlement)>,
    surplus: Vec<(i64, i64)>,
    window: Window,
    /// By tag, if there is a consumer timeout.
    arrivals: BTreeMap<i64, Instant>,
    is_cancel_stored: bool,
}

impl Tenure {
    /// Gives up the end of the buffer.
    fn keep_at_most(&mut self, messages: usize) {
        let kept = messages.saturating_sub(self.unsettled as usize);
        if let Some((first, _)) = self.buffer.get(kept) {
            self.surplus.push((first.tag, self.fetched));
            self.arrivals.split_off(&first.tag);
            self.buffer.truncate(kept);
        }
    }
}

impl fmt::Debug for Subscription {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Subscription").field(&self.queue).finish()
    }
}

impl State {
    /// Returns the tenure, unless its deliveries were revoked.
    fn valid(&mut self) -> Option<&mut Tenure> {
        self.tenure.as_mut().filter(|it| !it.sink.revocation.is_revoked())
    }
}

// For the application.
impl Subscription {
    pub(crate) fn new(queue: &str, options: ConsumerOptions, mailbox: Arc<Mailbox>) -> Arc<Self> {
        Arc::new(Self {
            queue: queue.into(),
            options,
            mailbox,
            state: Mutex::default(),
            changed: Notify::new(),
        })
    }

    async fn wait_for<T>(&self, mut find: impl FnMut(&mut State) -> Option<T>) -> T {
        loop {
            let changed = self.changed.notified();
            if let Some(found) = find(&mut lock(&self.state)) {
                return found;
            }
            changed.await;
        }
    }

    pub(crate) async fn joined(&self) -> Result<()> {
        self.wait_for(|state| {
            match state.has_joined || state.is_cancelled && state.error.is_none() {
                true => Some(Ok(())),
                false => state.error.take().map(Err),
            }
        })
        .await
    }

    pub(crate) async fn next(&self) -> Option<Result<Delivery>> {
        // A queue that is never empty must not starve other tasks.
        coop::consume_budget().await;
        self.wait_for(|state| {
            if state.is_cancelled {
                return Some(state.error.take().map(Err));
            }
            let tenure = state.valid()?;
            let (Assigned { tag, envelope, info }, arrival) = tenure.buffer.pop_front()?;
            (tenure.received, tenure.unsettled) = (tag, tenure.unsettled + 1);
            let delivery =
                Delivery::new(envelope, info, tag.cast_unsigned(), Arc::clone(&tenure.sink) as _);
            Some(Some(Ok(delivery.with_arrival(Some(arrival)))))
        })
        .await
    }

    /// Returns the buffered messages. The others can still be settled.
    pub(crate) fn cancel(&self) {
        let mut state = lock(&self.state);
        state.is_cancelled = true;
        if let Some(tenure) = &mut state.tenure {
            tenure.buffer.clear();
        }
        drop(state);
        self.changed.notify_waiters();
        self.mailbox.ring();
    }

    pub(crate) fn is_cancelled(&self) -> bool {
        lock(&self.state).is_cancelled
    }

    pub(crate) fn unsettled(&self) -> u64 {
        lock(&self.state).valid().map_or(0, |it| it.unsettled)
    }

    pub(crate) fn health(&self) -> Option<ConsumerHealth> {
        let mut state = lock(&self.state);
        let (buffered, unsettled) =
            state.valid().map_or((0, 0), |it| (it.buffer.len() as u64, it.unsettled));
        (!state.is_cancelled)
            .then(|| ConsumerHealth::new(self.queue.to_string(), buffered, unsettled))
    }

    /// Waits until the file has the cancellation and the settlements so far. With `all`, also waits for the later ones.
    pub(crate) async fn stored(&self, all: bool) {
        let is_stored = |it: &Tenure| {
            it.is_cancel_stored && it.settled.is_empty() && (!all || it.unsettled == 0)
        };
        self.wait_for(|state| {
            (state.has_ended || state.tenure.as_ref().is_some_and(is_stored)).then_some(())
        })
        .await;
    }
}

// For the thread.
impl Subscription {
    pub(crate) fn has_ended(&self) -> bool {
        lock(&self.state).has_ended
    }

    /// Returns its row and the last tag that was read.
    pub(crate) fn progress(&self) -> Option<(Place, i64)> {
        lock(&self.state).tenure.as_ref().map(|it| (it.place, it.fetched))
    }

    /// Whether it may have to return a surplus, although nothing happens.
    pub(crate) fn exceeds_prefetch(&self) -> bool {
        let mut state = lock(&self.state);
        state
            .valid()
            .is_some_and(|it| it.buffer.len() > it.window.min.saturating_sub(it.unsettled as usize))
    }

    pub(crate) fn request(&self, now: Instant) -> Option<Request> {
        let mut state = lock(&self.state);
        let is_cancelled = state.is_cancelled;
        let Some(tenure) = &mut state.tenure else {
            if is_cancelled {
                state.has_ended = true;
                self.changed.notify_waiters();
            }
            let joining = Request {
                place: None,
                settled: Vec::new(),
                surplus: Vec::new(),
                grown: None,
                unread_from: None,
                is_revoked: false,
                joins: true,
            };
            return (!is_cancelled).then_some(joining);
        };
        if let (Some(limit), Some((_, oldest))) =
            (tenure.place.timeout, tenure.arrivals.first_key_value())
            && *oldest + limit <= now
        {
            // Before the messages return, so that no handler takes its delivery for valid.
            tenure.sink.revocation.revoke(limit);
            tenure.arrivals.clear();
            tracing::warn!(
                queue = %Escaped(&self.queue), after = ?limit,
                "consumer timeout exceeded; the broker redelivers all unsettled messages"
            );
        }
        let is_revoked = tenure.sink.revocation.is_revoked();
        let unread_from = (is_cancelled && !tenure.is_cancel_stored).then_some(tenure.received + 1);
        let size = tenure.window.size(now);
        let is_late = tenure.buffer.front().is_some_and(|(_, arrival)| now >= *arrival + MAX_WAIT);
        if is_late {
            tenure.keep_at_most(size);
        }
        // Released messages would overtake those that were put back before them.
        let unread = unread_from.filter(|_| tenure.window.max > tenure.window.min);
        let has_changes = !tenure.settled.is_empty() || !tenure.surplus.is_empty();
        (is_revoked || unread_from.is_some() || has_changes).then(|| Request {
            place: Some(tenure.place),
            settled: tenure.settled.clone(),
            surplus: tenure
                .surplus
                .iter()
                .copied()
                .chain(unread.map(|first| (first, i64::MAX)))
                .collect(),
            grown: (size > tenure.window.min && !is_late && !is_cancelled).then_some(size),
            unread_from,
            is_revoked,
            joins: is_revoked && !is_cancelled,
        })
    }

    /// Notes that a request is committed. `joined` is set if it has asked for a row.
    pub(crate) fn set_stored(
        self: &Arc<Self>,
        request: &Request,
        joined: Option<Result<Place>>,
        now: Instant,
    ) {
        let mut state = lock(&self.state);
        if request.is_revoked {
            state.tenure = None;
        } else if let Some(tenure) = &mut state.tenure {
            tenure.settled.drain(..request.settled.len());
            tenure.surplus.clear();
            if let Some(first) = request.unread_from {
                tenure.is_cancel_stored = true;
                tenure.arrivals.split_off(&first);
            }
        }
        match joined {
            Some(Ok(place)) => {
                let sink = Arc::new(Sink {
                    subscription: Arc::clone(self),
                    place,
                    revocation: Revocation::default(),
                    is_stale: AtomicBool::new(false),
                });
                let (buffer, fetched, received, unsettled, settled, arrivals, is_cancel_stored) =
                    Default::default();
                let ConsumerOptions { prefetch, max_prefetch, .. } = self.options;
                let max = max_prefetch.filter(|_| place.may_grow).unwrap_or(prefetch);
                state.has_joined = true;
                state.tenure = Some(Tenure {
                    place,
                    sink,
                    buffer,
                    fetched,
                    received,
                    unsettled,
                    settled,
                    surplus: Vec::new(),
                    window: Window::new(prefetch.into(), max.into(), now),
                    arrivals,
                    is_cancel_stored,
                });
            }
            Some(Err(error)) => self.fail(&mut state, error),
            None if !state.is_cancelled => return,
            None => {}
        }
        self.changed.notify_waiters();
    }

    pub(crate) fn deliver(&self, messages: Vec<Assigned>, last_tag: i64, now: Instant) {
        let mut state = lock(&self.state);
        let is_cancelled = state.is_cancelled;
        let Some(tenure) = &mut state.tenure else { return };
        tenure.fetched = last_tag;
        if !is_cancelled {
            let bytes = messages.iter().map(|it| it.envelope.message.body.len()).sum();
            tenure.window.note_claimed(messages.len(), bytes);
            tenure.arrivals.extend(
                messages.iter().filter(|_| tenure.place.timeout.is_some()).map(|it| (it.tag, now)),
            );
            tenure.buffer.extend(messages.into_iter().map(|it| (it, now)));
        }
        drop(state);
        self.changed.notify_waiters();
    }

    /// Ends it, because its row has gone while the session lasts.
    pub(crate) fn set_deleted(&self) {
        let mut state = lock(&self.state);
        state.tenure = None;
        self.fail(&mut state, Error::new(ErrorKind::NotFound, "consume", "the queue was deleted"));
        self.changed.notify_waiters();
    }

    fn fail(&self, state: &mut State, error: Error) {
        state.has_ended = true;
        if !mem::replace(&mut state.is_cancelled, true) {
            if state.has_joined {
                let (queue, cause) = (self.queue.to_string(), error.message().to_owned());
                self.mailbox.events.send(TransportEvent::ConsumerCancelled { queue, cause });
            }
            state.error = Some(error.with_context("queue", &*self.queue));
        }
    }

    /// Forgets its row, after the end of the session. With `is_final`, it gets no other.
    pub(crate) fn set_lost(&self, is_final: bool) {
        let mut state = lock(&self.state);
        if let Some(tenure) = state.tenure.take() {
            tenure.sink.is_stale.store(true, Ordering::Release);
            let is_decided = |(_, it): &(_, Settlement)| {
                !matches!(it, Settlement::Release | Settlement::Abandon)
            };
            if state.is_cancelled && tenure.settled.iter().any(is_decided) {
                self.mailbox
                    .events
                    .send(TransportEvent::UnconfirmedSettlements { queue: self.queue.to_string() });
            }
        }
        state.is_cancelled |= is_final;
        state.has_ended |= state.is_cancelled;
        self.changed.notify_waiters();
    }
}

/// Settles the deliveries of one row.
#[derive(Debug)]
struct Sink {
    subscription: Arc<Subscription>,
    place: Place,
    revocation: Revocation,
    is_stale: AtomicBool,
}

impl SettlementSink for Sink {
    fn settle(&self, tag: u64, settlement: Settlement) {
        let Subscription { queue, mailbox, state, .. } = &*self.subscription;
        if settlement == Settlement::Abandon {
            mailbox.events.send(TransportEvent::Abandoned { queue: queue.to_string() });
        }
        let mut state = lock(state);
        match state.valid().filter(|it| it.place.id == self.place.id) {
            Some(tenure) => {
                tenure.unsettled -= 1;
                if settlement == Settlement::Ack {
                    tenure.window.note_acknowledged();
                }
                tenure.arrivals.remove(&tag.cast_signed());
                tenure.settled.push((tag.cast_signed(), settlement));
                // While there are others, the thread looks again by itself.
                if tenure.settled.len() == 1 {
                    drop(state);
                    mailbox.ring();
                }
            }
            None if self.is_stale.load(Ordering::Acquire) || self.revocation.is_revoked() => {
                mailbox.events.send(TransportEvent::StaleSettlement { queue: queue.to_string() });
            }
            // The message was deleted with its queue.
            None => {}
        }
    }

    fn revocation(&self) -> Option<&Revocation> {
        self.place.timeout.map(|_| &self.revocation)
    }
}
