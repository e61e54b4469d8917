//! Sends the copies of messages to their streams, and combines the answers into verdicts.
//!
//! A copy is sent again only if it was certainly not stored, or its stream would drop the repetition. In a queue with a single
//! active consumer, each key has one copy on its way, because a new leader could otherwise store a message after losing its predecessor.

use std::{
    collections::{BTreeMap, HashMap, HashSet, VecDeque, hash_map::Entry},
    fmt::Write,
    sync::{Arc, Mutex},
    time::Duration,
};

use async_nats::{Message, Subject};
use bytes::BytesMut;
use chrono::{DateTime, Utc};
use futures_util::StreamExt;
use postrider_core::{Overflow, Result, Verdict, sync::lock};
use tokio::{
    sync::Notify,
    task::yield_now,
    time::{Instant, sleep},
};

use crate::{
    letter::Letter,
    link::{Answer, Inbox, Link, code, with_advice},
    names::{last_numbers, short_hash},
    streams::{self, DELAYED},
    view::KnownQueue,
    wire::DUE,
};

/// The part of the server's `max_payload` that publishers leave for the headers of retries and dead letters.
pub(crate) const RESERVE_BYTES: usize = 4 << 10;

/// For the headers that control the server.
const CONTROL_BYTES: usize = 1 << 10;

/// Half of the default duplicate window.
const MAX_REPEAT_TIME: Duration = Duration::from_secs(60);

/// The copies that are encoded without yielding. The same thread must renew the lease.
const MAX_BATCH: usize = 128;

const RESEND_PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(crate) enum Destination {
    Queue(Arc<KnownQueue>),
    /// The subject of a plain client.
    Inbox(Subject),
    Delayed {
        subject: Subject,
        /// `None` in a stream without schedules.
        target: Option<String>,
        at: DateTime<Utc>,
    },
}

#[derive(Debug)]
struct Copy {
    letter: Arc<Letter>,
    to: Destination,
    /// `None` while no attempt is on its way.
    sent: Option<Instant>,
    /// The ID by which its stream drops a repetition, and the time of its first attempt.
    id: Option<(String, Instant)>,
    /// Whether an attempt has got no answer.
    may_be_stored: bool,
}

impl Copy {
    fn subject(&self) -> &Subject {
        match &self.to {
            Destination::Queue(queue) => &queue.subject,
            Destination::Inbox(subject) | Destination::Delayed { subject, .. } => subject,
        }
    }

    fn stream(&self, link: &Link) -> Option<String> {
        match &self.to {
            Destination::Queue(known) if !known.queue.exclusive => Some(known.stream.clone()),
            Destination::Delayed { .. } => Some(link.names.stream(DELAYED)),
            _ => None,
        }
    }

    /// In a cluster, each lasting message gets one, because a leader that steps down can store it without a confirm.
    fn new_id(&self, link: &Link, number: u64) -> Option<String> {
        let Letter { origin, deduplication_id, parcel, .. } = &*self.letter;
        let own = match (&self.to, deduplication_id) {
            (Destination::Inbox(_), _) => return None,
            (Destination::Queue(known), _) if known.queue.exclusive => return None,
            // All queues share this stream.
            (Destination::Delayed { subject, target, .. }, Some(id)) => {
                Some(short_hash(target.as_deref().unwrap_or(subject)) + id)
            }
            (_, id) => id.clone(),
        };
        let is_needed = link.is_cluster && parcel.envelope.message.durable;
        origin.clone().or(own).or_else(|| is_needed.then(|| format!("{}.{number}", link.id)))
    }

    /// What the copies have in common whose order must survive a fault.
    fn order(&self) -> Option<(String, String)> {
        let key = self.letter.parcel.envelope.message.key.as_deref().unwrap_or_default();
        matches!(&self.to, Destination::Queue(it) if it.queue.single_active_consumer)
            .then(|| (self.subject().to_string(), key.to_owned()))
    }
}

#[derive(Debug, Default)]
struct State {
    last: u64,
    /// Room for the next subjects of answers, so that many share an allocation.
    subjects: BytesMut,
    open: BTreeMap<u64, Copy>,
    /// The copies that wait for an open one of their key.
    behind: HashMap<(String, String), VecDeque<Copy>>,
    /// The streams that had no leader, and are being looked up.
    silent: HashSet<String>,
    /// The queues that have missed an event, by the name of their deleted stream.
    missed: HashMap<String, Arc<KnownQueue>>,
}

impl State {
    fn next_reply(&mut self, inbox: &str) -> Subject {
        self.last += 1;
        if self.subjects.capacity() < 2 * inbox.len() {
            self.subjects.reserve(4 << 10);
        }
        _ = write!(self.subjects, "{inbox}.{}", self.last);
        Subject::from_utf8(self.subjects.split()).expect("it was written as text")
    }
}

#[derive(Debug)]
pub(crate) struct Outbox {
    link: Arc<Link>,
    pub(crate) inbox: String,
    state: Mutex<State>,
    /// The copies that the thread of the session has not seen yet. Locked after `state`.
    new: Mutex<VecDeque<Copy>>,
    arrived: Notify,
    /// New copies wait while it is locked.
    pub(crate) gate: tokio::sync::Mutex<()>,
}

impl Outbox {
    pub(crate) fn new(link: Arc<Link>) -> Self {
        let (state, new, arrived, gate) = Default::default();
        Self { inbox: link.new_inbox(), link, state, new, arrived, gate }
    }

    pub(crate) fn push(
        &self,
        letter: Letter,
        destinations: impl ExactSizeIterator<Item = Destination>,
    ) {
        letter.expect_verdicts(destinations.len());
        let (letter, mut new) = (Arc::new(letter), lock(&self.new));
        let is_first = new.is_empty();
        if !self.link.loss.is_set() {
            new.extend(destinations.map(|to| Copy {
                letter: letter.clone(),
                to,
                sent: None,
                id: None,
                may_be_stored: false,
            }));
        }
        drop(new);
        if is_first {
            self.arrived.notify_one();
        }
    }

    /// Encodes messages on the thread that writes them, because freeing the memory of another thread is slow.
    pub(crate) async fn send_new(&self) -> Result<()> {
        let mut batch = Vec::new();
        loop {
            self.arrived.notified().await;
            let _open = self.gate.lock().await;
            if self.send_batch(&mut batch) {
                self.arrived.notify_one();
                yield_now().await;
            }
        }
    }

    /// Returns whether further copies may wait. `batch` only saves an allocation.
    fn send_batch(&self, batch: &mut Vec<Copy>) -> bool {
        let (mut state, mut new) = (lock(&self.state), lock(&self.new));
        let waiting = new.len();
        batch.extend(new.drain(..waiting.min(MAX_BATCH)));
        drop(new);
        for copy in batch.drain(..) {
            match copy.order().map(|order| state.behind.entry(order)) {
                Some(Entry::Occupied(waiting)) => waiting.into_mut().push_back(copy),
                first => {
                    first.map(Entry::or_default);
                    self.send(&mut state, copy);
                }
            }
        }
        waiting >= MAX_BATCH
    }

    fn send(&self, state: &mut State, mut copy: Copy) {
        let (mut headers, body, bytes) = copy.letter.parcel.encode();
        let reserve = if copy.letter.origin.is_some() { CONTROL_BYTES } else { RESERVE_BYTES };
        let max = self.link.max_payload().saturating_sub(reserve);
        if bytes > max {
            let why =
                format!("it has over {max} bytes with its headers; raise max_payload of NATS");
            return self.finish(state, &copy, &Verdict::TooLarge(why.into()));
        }
        let now = self.link.env.now();
        copy.id = copy.id.take().or_else(|| Some((copy.new_id(&self.link, state.last)?, now)));
        if let Some((id, _)) = &copy.id {
            headers.insert("Nats-Msg-Id", &**id);
        }
        let is_answered = match &copy.to {
            Destination::Queue(known) => {
                !known.queue.exclusive || known.queue.overflow == Overflow::RejectPublish
            }
            Destination::Inbox(_) => false,
            Destination::Delayed { target: None, at, .. } => {
                headers.insert(DUE, at.to_rfc3339());
                true
            }
            Destination::Delayed { target: Some(target), at, .. } => {
                headers.insert("Nats-Schedule", format!("@at {}", at.to_rfc3339()));
                headers.insert("Nats-Schedule-Target", &**target);
                true
            }
        };
        let reply = state.next_reply(&self.inbox);
        self.link.send_request(copy.subject().clone(), reply.clone(), headers, body);
        // A frozen subscriber must not hold up publishers. If there is none, the server reports that before this echo.
        if !is_answered {
            self.link.send(reply, "{}".into());
        }
        copy.sent = Some(now);
        state.open.insert(state.last, copy);
    }

    fn finish(&self, state: &mut State, copy: &Copy, verdict: &Verdict) {
        copy.letter.add_verdict(match verdict {
            Verdict::Rejected(why) if copy.may_be_stored => Verdict::Unknown(why.clone()),
            _ => verdict.clone(),
        });
        let Some(Entry::Occupied(mut waiting)) =
            copy.order().map(|order| state.behind.entry(order))
        else {
            return;
        };
        if verdict.is_accepted()
            && let Some(next) = waiting.get_mut().pop_front()
        {
            return self.send(state, next);
        }
        for next in waiting.remove() {
            next.letter.add_verdict(match verdict {
                Verdict::Unroutable => Verdict::Unroutable,
                _ => Verdict::Rejected("an earlier message with its key was not confirmed".into()),
            });
        }
    }

    fn finish_all(&self, verdict: impl Fn(&Copy) -> Option<Verdict>) {
        let mut state = lock(&self.state);
        let ended: Vec<_> = state
            .open
            .iter()
            .filter_map(|(number, copy)| Some((*number, verdict(copy)?)))
            .collect();
        for (number, verdict) in ended {
            if let Some(copy) = state.open.remove(&number) {
                self.finish(&mut state, &copy, &verdict);
            }
        }
    }

    /// Repeats the unanswered copies that have an ID. `is_lost` decides by the time of the last attempt.
    pub(crate) fn repeat(&self, is_lost: impl Fn(Instant) -> bool) {
        let (now, mut state) = (self.link.env.now(), lock(&self.state));
        let is_due = |copy: &Copy| {
            copy.sent.is_some_and(&is_lost)
                && copy.id.as_ref().is_some_and(|it| now < it.1 + MAX_REPEAT_TIME)
        };
        for (_, copy) in state.open.extract_if(.., |_, copy| is_due(copy)).collect::<Vec<_>>() {
            self.send(&mut state, Copy { may_be_stored: true, ..copy });
        }
    }

    /// The number of attempts so far.
    pub(crate) fn sent(&self) -> u64 {
        lock(&self.state).last
    }

    pub(crate) fn awaits_answers(&self) -> bool {
        lock(&self.state).open.values().any(|it| it.sent.is_some())
    }

    /// Gives up the copies that are late. `is_lost` decides about one that was sent at some time, and may be for a queue.
    pub(crate) fn expire(&self, is_lost: impl Fn(Instant, Option<&KnownQueue>) -> bool) {
        let now = self.link.env.now();
        self.finish_all(|copy| {
            let queue =
                if let Destination::Queue(queue) = &copy.to { Some(&**queue) } else { None };
            let is_late = now >= copy.letter.deadline;
            match copy.sent {
                None => is_late.then(|| Verdict::Rejected("its stream has no leader".into())),
                Some(sent) => (is_late || is_lost(sent, queue))
                    .then(|| Verdict::Unknown("NATS has not confirmed it".into())),
            }
        });
    }

    pub(crate) fn deny(&self, subject: &str) {
        let verdict = || Verdict::Rejected(format!("the user may not publish to {subject}").into());
        self.finish_all(|copy| copy.subject().eq_ignore_ascii_case(subject).then(verdict));
    }

    pub(crate) fn take_missed(&self) -> HashMap<String, Arc<KnownQueue>> {
        std::mem::take(&mut lock(&self.state).missed)
    }

    pub(crate) fn is_empty(&self) -> bool {
        let state = lock(&self.state);
        state.open.is_empty() && lock(&self.new).is_empty()
    }

    /// Call this after the loss of the connection.
    pub(crate) fn clear(&self) {
        *lock(&self.state) = State::default();
        lock(&self.new).clear();
    }

    pub(crate) async fn receive(self: Arc<Self>, answers: Inbox) {
        let mut batches = answers.ready_chunks(256);
        while let Some(batch) = batches.next().await {
            let mut state = lock(&self.state);
            batch.iter().for_each(|answer| self.answered(&mut state, answer));
        }
    }

    fn answered(
        self: &Arc<Self>,
        state: &mut State,
        Message { subject, payload, status, .. }: &Message,
    ) {
        let Some([number]) = last_numbers(subject) else { return };
        let Some(mut copy) = state.open.remove(&number) else { return };
        if status.is_none() && (payload.starts_with(br#"{"stream""#) || payload == "{}") {
            return self.finish(state, &copy, &Verdict::Accepted);
        }
        let answer = Answer::parse(payload);
        let is_passing = answer.as_ref().is_some_and(Answer::is_passing);
        let verdict = match (
            answer.as_ref().and_then(|it| Some((it.code(), it.refusal()?))),
            copy.stream(&self.link),
        ) {
            (Some((code, why)), _) if code::TOO_LARGE.contains(&code) => {
                Verdict::TooLarge(why.to_owned().into())
            }
            (Some((code, why)), stream) if !is_passing => Verdict::Rejected(
                with_advice(
                    &format!("{why} in {}", stream.as_deref().unwrap_or(copy.subject())),
                    code,
                )
                .into(),
            ),
            // Another subscriber of the subject has answered.
            (None, _) if status.is_none() => return drop(state.open.insert(number, copy)),
            (_, None) => Verdict::Unroutable,
            (_, Some(stream)) => {
                if state.silent.insert(stream.clone()) {
                    tokio::spawn(self.clone().resend(stream));
                }
                copy.sent = None;
                return drop(state.open.insert(number, copy));
            }
        };
        self.finish(state, &copy, &verdict);
    }

    /// Sends the copies for a stream again when it has a leader.
    async fn resend(self: Arc<Self>, stream: String) {
        let is_gone = matches!(streams::find(&self.link, &stream).await, Ok(None));
        if !is_gone {
            sleep(RESEND_PAUSE).await;
        }
        let mut state = lock(&self.state);
        state.silent.remove(&stream);
        let is_refused =
            |copy: &Copy| copy.sent.is_none() && copy.stream(&self.link).as_ref() == Some(&stream);
        for (_, copy) in state.open.extract_if(.., |_, copy| is_refused(copy)).collect::<Vec<_>>() {
            match &copy.to {
                _ if !is_gone => self.send(&mut state, copy),
                Destination::Queue(known) => {
                    if copy.letter.is_event() {
                        state.missed.insert(stream.clone(), known.clone());
                    }
                    self.finish(&mut state, &copy, &Verdict::Unroutable);
                }
                _ => self.finish(
                    &mut state,
                    &copy,
                    &Verdict::Rejected(format!("{stream} was deleted").into()),
                ),
            }
        }
    }
}
