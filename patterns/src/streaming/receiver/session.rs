//! The background task that receives one stream.

use std::{sync::Arc, time::Duration};

use futures_util::{StreamExt, stream::BoxStream};
use postrider_core::{
    Address, Confirm, Consumer, ConsumerOptions, Delivery, Envelope, Escaped, Queue,
    Result as CoreResult, Topology, TransportEvent, Verdict,
};
use tokio::{
    sync::{mpsc, oneshot, watch},
    task::JoinHandle,
    time::{Instant, sleep_until, timeout},
};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};
use uuid::Uuid;

use super::{
    incoming::{Begin, End, Piece},
    offers::{Reopen, Shared},
};
use crate::{
    codec::Codec,
    error::{ErrorClass, HandlerError},
    message::{random_id, well_formed},
    streaming::{
        Progress, StreamError, codes,
        integrity::Hasher,
        limits::KEEPALIVE,
        reassembly::{Accepted, Bounds, Reassembly},
        wire::{self, Close, Credit, Fail, Open, ToReceiver, ToSender},
    },
};

pub(super) type Handled = Result<(), HandlerError>;

/// Timeout for the last frame when the receiver stops, and minimum interval of repeated answers.
const FAREWELL_TIMEOUT: Duration = Duration::from_millis(300);

/// Time until the next tick after the sender has left, because there is nothing to do.
const IDLE_TICK: Duration = Duration::from_secs(24 * 60 * 60);

pub(super) struct Reader {
    pub(super) begin: oneshot::Receiver<Begin>,
    pub(super) pieces: mpsc::Sender<Piece>,
    pub(super) end: End,
    pub(super) progress: watch::Sender<Progress>,
}

pub(super) struct Session {
    shared: Arc<Shared>,
    id: Uuid,
    open: Arc<Open>,
    codec: Codec,
    queue: String,
    reply_to: String,
    window: u32,
    begin: Option<oneshot::Receiver<Begin>>,
    pieces: Option<mpsc::Sender<Piece>>,
    end: End,
    progress: watch::Sender<Progress>,
    reassembly: Option<Reassembly>,
    hasher: Hasher,
    /// Set after the hash was verified.
    complete: Option<Close>,
    /// Repeated until the sender confirms it.
    outcome: Option<ToSender>,
    /// The sender has aborted the stream or confirmed the outcome.
    is_closed: bool,
    granted: u64,
    last_received: Instant,
    last_sent: Instant,
    last_progress: Instant,
    /// How often missing chunks were requested since then.
    rounds: u32,
}

impl Session {
    pub(super) fn new(
        shared: Arc<Shared>,
        (id, open, codec): (Uuid, Arc<Open>, Codec),
        reply_to: String,
        window: u32,
        reader: Reader,
    ) -> Self {
        let name = random_id(shared.transport.env()).to_string();
        let queue = shared.naming.transfer_queue(&shared.service, &name);
        let now = shared.transport.env().now();
        Self {
            shared,
            id,
            open,
            codec,
            queue,
            reply_to,
            window,
            begin: Some(reader.begin),
            pieces: Some(reader.pieces),
            end: reader.end,
            progress: reader.progress,
            reassembly: None,
            hasher: Hasher::default(),
            complete: None,
            outcome: None,
            is_closed: false,
            granted: 0,
            last_received: now,
            last_sent: now,
            last_progress: now,
            rounds: 0,
        }
    }

    /// Returns the consumer of the transfer, and the confirm of its first frame.
    pub(super) async fn begin(&mut self) -> CoreResult<(Consumer, Confirm)> {
        let transport = &self.shared.transport;
        transport.declare(&self.topology()).await?;
        let prefetch = u16::try_from(self.window + 16).unwrap_or(u16::MAX);
        let options = ConsumerOptions::default().with_prefetch(prefetch);
        let consumer = transport.consumer(&self.queue, options).await?;
        self.last_sent = transport.env().now();
        let first = self.envelope(&ToSender::Credit(Credit::default()));
        Ok((consumer, self.shared.publisher.send(first).await?))
    }

    fn topology(&self) -> Topology {
        Topology::new().queue(Queue::exclusive(self.queue.clone()).replaceable())
    }

    /// Sets the outcome when the handler has finished or `kill` is cancelled.
    pub(super) async fn receive(
        &mut self,
        consumer: &mut Option<Consumer>,
        handler: JoinHandle<Handled>,
        reopens: &mut mpsc::Receiver<Reopen>,
        kill: &CancellationToken,
    ) {
        let mut handler = AbortOnDropHandle::new(handler);
        let mut events = self.shared.transport.events();
        loop {
            let has_next = self.reassembly.as_ref().is_some_and(Reassembly::has_next);
            let pieces = self.pieces.clone().filter(|_| has_next);
            let next_tick = self.next_tick();
            tokio::select! {
                biased;
                () = kill.cancelled() => return self.interrupt().await,
                handled = &mut handler => {
                    let handled = handled.unwrap_or_else(|error| {
                        Err(HandlerError::internal(error.to_string()))
                    });
                    self.conclude(handled);
                    return;
                }
                begin = wait_for_begin(&mut self.begin) => self.start_reading(begin).await,
                Some(reopen) = reopens.recv() => self.reopened(reopen).await,
                Some(Ok(permit)) = reserve(pieces) => self.pass_on(permit).await,
                delivery = received(consumer) => self.handle_frame(delivery, consumer).await,
                restored = restored(&mut events) => if restored { self.recover().await },
                () = sleep_until(next_tick) => self.tick().await,
            }
        }
    }

    /// Repeats the outcome until the sender confirms it, the idle timeout passes or the receiver stops.
    pub(super) async fn linger(
        mut self,
        mut consumer: Option<Consumer>,
        mut reopens: mpsc::Receiver<Reopen>,
        session_guard: impl Send,
        stop: &CancellationToken,
    ) {
        let env = self.shared.transport.env().clone();
        let until = env.now() + self.shared.settings.idle_timeout;
        self.last_received = env.now();
        self.reassembly = None;
        let mut events = self.shared.transport.events();
        self.repeat_outcome().await;
        while !self.is_closed && env.now() < until {
            let next_tick = (self.last_sent + KEEPALIVE).min(until);
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                Some(reopen) = reopens.recv() => self.reopened(reopen).await,
                delivery = received(&mut consumer) => self.handle_frame(delivery, &mut consumer).await,
                restored = restored(&mut events) => if restored { self.repeat_outcome().await },
                () = sleep_until(next_tick) => self.repeat_outcome().await,
            }
        }
        drop(session_guard);
        // A new session answers later offers.
        while let Ok(reopen) = reopens.try_recv() {
            self.reopened(reopen).await;
        }
        drop(consumer);
        self.remove_queue().await;
    }

    pub(super) async fn remove_queue(&self) {
        if let Err(error) = self.shared.transport.remove(&self.topology()).await {
            tracing::debug!(queue = %self.queue, error = %Escaped(&error), "queue of a stream not removed");
        }
    }

    pub(super) const fn is_done(&self) -> bool {
        matches!(self.outcome, Some(ToSender::Done { .. }))
    }

    /// Another receiver may continue.
    async fn interrupt(&mut self) {
        let stopped = StreamError::Interrupted("the receiver is stopping".to_owned());
        if self.outcome.is_none() {
            self.outcome = Some(ToSender::Fail(Fail::of(&stopped, true)));
        }
        self.end_reader(stopped);
        let _in_time = timeout(FAREWELL_TIMEOUT, self.repeat_outcome()).await;
    }

    fn conclude(&mut self, handled: Handled) {
        self.pieces = None;
        if self.outcome.is_some() || self.is_closed {
            return;
        }
        self.outcome = Some(match (handled, self.complete) {
            (Ok(()), Some(close)) => ToSender::Done { length: close.length, hash: close.hash },
            (Ok(()), None) => ToSender::Fail(Fail {
                code: codes::NOT_READ.to_owned(),
                class: ErrorClass::Cancelled,
                message: "the handler returned before the end of the stream".to_owned(),
                again: false,
            }),
            (Err(error), _) => {
                tracing::warn!(id = %self.id, error = %Escaped(&error), "stream handler failed");
                self.record_failure(&error);
                ToSender::Fail(Fail {
                    code: error.code().to_owned(),
                    class: error.class(),
                    message: error.reply_message("receiver", false).into_owned(),
                    again: error.code() == codes::BUSY,
                })
            }
        });
    }

    fn record_failure(&self, error: impl std::fmt::Display) {
        self.shared.counters.last_failure.set(self.shared.transport.env().timestamp(), error);
    }

    fn fail(&mut self, error: StreamError) {
        if self.complete.is_some() || self.outcome.is_some() {
            return;
        }
        tracing::warn!(id = %self.id, error = %Escaped(&error), "stream failed");
        self.record_failure(&error);
        self.outcome = Some(ToSender::Fail(Fail::of(&error, error.is_resumable())));
        self.end_reader(error);
    }

    fn end_reader(&mut self, error: StreamError) {
        self.end.set(Err(error));
        self.pieces = None;
        self.reassembly = None;
    }

    async fn start_reading(&mut self, begin: Begin) {
        let bounds = self.bounds();
        self.reassembly = Some(Reassembly::new(bounds, begin.chunks));
        self.hasher = begin.hasher;
        self.last_progress = self.shared.transport.env().now();
        self.progress.send_modify(|progress| {
            progress.bytes = begin.chunks * bounds.chunk_size;
            progress.resumed += u32::from(begin.chunks > 0);
        });
        self.credit(Vec::new()).await;
    }

    fn bounds(&self) -> Bounds {
        Bounds {
            chunk_size: self.open.chunk_size.into(),
            window: self.window.into(),
            declared: self.open.length,
            max_length: self.shared.settings.max_length,
        }
    }

    /// Handles another offer of the same stream, after a restart of the sender or a lost answer.
    async fn reopened(&mut self, reopen: Reopen) {
        if *self.open != reopen.open {
            let busy = StreamError::Busy(format!("stream {}", self.id));
            let refusal = ToSender::Fail(Fail::of(&busy, false));
            self.shared.send_to(self.id, reopen.codec, reopen.reply_to, None, &refusal).await;
            return;
        }
        if self.reply_to != reopen.reply_to {
            self.progress.send_modify(|progress| progress.resumed += 1);
        }
        (self.reply_to, self.codec) = (reopen.reply_to, reopen.codec);
        self.last_received = self.shared.transport.env().now();
        // The sender has returned and needs the outcome.
        self.is_closed &= self.outcome.is_none();
        self.recover().await;
    }

    async fn recover(&mut self) {
        let missing = self.reassembly.as_ref().map(Reassembly::lost);
        self.credit(missing.unwrap_or_default()).await;
    }

    /// Sends a credit frame, or the outcome if there is one.
    async fn credit(&mut self, missing: Vec<(u64, u64)>) {
        if self.outcome.is_some() {
            return self.repeat_outcome().await;
        }
        let credit = match &self.reassembly {
            Some(reassembly) => {
                self.granted = reassembly.until();
                let (received, until) = (reassembly.received(), self.granted);
                Credit { received, until, missing }
            }
            // There is no credit before the handler starts to read.
            None => Credit::default(),
        };
        self.send_unconfirmed(&ToSender::Credit(credit)).await;
    }

    pub(super) async fn repeat_outcome(&mut self) {
        if !self.is_closed
            && let Some(outcome) = self.outcome.clone()
            && self.send_frame(&outcome).await.is_err()
        {
            tracing::debug!(id = %self.id, "outcome not published; retrying");
        }
    }

    /// Frames are repeated, so their confirm does not matter.
    async fn send_unconfirmed(&mut self, frame: &ToSender) {
        self.last_sent = self.shared.transport.env().now();
        match self.shared.publisher.send(self.envelope(frame)).await {
            Ok(_verdict) => {}
            Err(error) => {
                tracing::debug!(id = %self.id, error = %Escaped(&error), "frame not published");
            }
        }
    }

    async fn send_frame(&mut self, frame: &ToSender) -> CoreResult<Verdict> {
        self.last_sent = self.shared.transport.env().now();
        Ok(self.shared.publisher.send(self.envelope(frame)).await?.await)
    }

    fn envelope(&self, frame: &ToSender) -> Envelope {
        let message = frame.message(self.id, self.codec).with_reply_to(self.queue.clone());
        Envelope::new(Address::queue(self.reply_to.clone()), message)
    }

    async fn pass_on(&mut self, permit: mpsc::OwnedPermit<Piece>) {
        let Some(reassembly) = &mut self.reassembly else { return };
        let Some(body) = reassembly.take() else { return };
        let (until, window) = (reassembly.until(), u64::from(self.window));
        self.hasher.update(&body);
        self.progress.send_modify(|progress| progress.bytes += body.len() as u64);
        permit.send(Piece { body, prefix: self.hasher.current() });
        if !self.complete_if_all() && until - self.granted >= window.div_ceil(4) {
            self.credit(Vec::new()).await;
        }
    }

    fn complete_if_all(&mut self) -> bool {
        let Some(close) = self.reassembly.as_ref().and_then(Reassembly::end).copied() else {
            return false;
        };
        let hash = self.hasher.current();
        if hash == close.hash {
            self.end.set(Ok(close));
            (self.complete, self.pieces, self.reassembly) = (Some(close), None, None);
        } else {
            let message = format!("the hash is {hash}, expected {}", close.hash);
            self.fail(StreamError::Corrupt(message));
        }
        true
    }

    async fn handle_frame(
        &mut self,
        delivery: Option<CoreResult<Delivery>>,
        consumer: &mut Option<Consumer>,
    ) {
        let delivery = match delivery {
            // A malformed chunk is requested again.
            Some(Ok(delivery)) => match well_formed(delivery) {
                Some(delivery) => delivery,
                None => return,
            },
            ended => {
                *consumer = None;
                self.fail(match ended {
                    Some(Err(error)) => error.into(),
                    _ => StreamError::Interrupted("the transport was closed".to_owned()),
                });
                return self.repeat_outcome().await;
            }
        };
        let ours = wire::stream_id(delivery.message()) == Some(self.id);
        let frame = ToReceiver::read(delivery.message());
        let reply_to = delivery.message().reply_to.as_deref();
        let moved =
            reply_to.filter(|new| wire::is_replacement(&self.reply_to, new)).map(str::to_owned);
        let sent_at = delivery.message().timestamp;
        delivery.ack();
        if !ours {
            return;
        }
        if let Some(time) = sent_at {
            self.shared.sender_clocks.note(&self.reply_to, time, self.shared.transport.env().now());
        }
        if let Some(reply_to) = moved {
            self.reply_to = reply_to;
            self.recover().await;
        }
        self.last_received = self.shared.transport.env().now();
        let result = match frame {
            Ok(Some(frame)) => self.apply(frame).await,
            Ok(None) => Ok(()),
            Err(error) => Err(error),
        };
        if let Err(error) = result {
            self.fail(error);
            self.repeat_outcome().await;
        }
    }

    async fn apply(&mut self, frame: ToReceiver) -> Result<(), StreamError> {
        match frame {
            ToReceiver::Chunk(chunk) => {
                let Some(reassembly) = &mut self.reassembly else { return Ok(()) };
                let before = reassembly.received();
                if reassembly.accept(chunk)? == Accepted::Duplicate {
                    self.progress.send_modify(|progress| progress.repeated += 1);
                }
                if reassembly.received() > before {
                    (self.last_progress, self.rounds) = (self.last_received, 0);
                }
            }
            ToReceiver::Alive { sent } => {
                if let Some(reassembly) = &mut self.reassembly {
                    reassembly.note_sent(sent);
                }
                self.answer_if_over().await;
            }
            ToReceiver::Close(close) => {
                if let Some(reassembly) = &mut self.reassembly {
                    reassembly.close(close)?;
                    if self.complete_if_all() && self.outcome.is_some() {
                        self.repeat_outcome().await;
                    }
                }
                self.answer_if_over().await;
            }
            ToReceiver::Abort { code, reason } => {
                self.is_closed = true;
                if self.complete.is_none() && self.outcome.is_none() {
                    let error = match code.as_str() {
                        codes::UNKNOWN_STREAM => StreamError::Interrupted(reason),
                        _ => StreamError::Aborted { reason },
                    };
                    tracing::debug!(id = %self.id, error = %Escaped(&error), "stream aborted by the sender");
                    self.end_reader(error);
                }
            }
            ToReceiver::Bye => self.is_closed = true,
        }
        Ok(())
    }

    /// Repeats the outcome, because a sender that still sends frames has missed it.
    async fn answer_if_over(&mut self) {
        if self.last_sent + FAREWELL_TIMEOUT <= self.last_received {
            self.repeat_outcome().await;
        }
    }

    fn next_tick(&self) -> Instant {
        let settings = &self.shared.settings;
        if self.is_closed {
            return self.last_received + IDLE_TICK;
        }
        let tick = (self.last_sent + KEEPALIVE).min(self.last_received + settings.idle_timeout);
        let waits = self.reassembly.as_ref().is_some_and(|chunks| !chunks.gaps().is_empty());
        if waits { tick.min(self.last_progress + settings.gap_timeout) } else { tick }
    }

    async fn tick(&mut self) {
        let now = self.shared.transport.env().now();
        let settings = &self.shared.settings;
        if self.is_closed {
            return;
        }
        if now >= self.last_received + settings.idle_timeout {
            // Report the timeout only once.
            self.last_received = now;
            self.fail(StreamError::IdleTimeout { after: settings.idle_timeout });
            return self.repeat_outcome().await;
        }
        let gaps = self.reassembly.as_ref().map(Reassembly::gaps).unwrap_or_default();
        if let Some(&(first, _)) = gaps.first()
            && now >= self.last_progress + settings.gap_timeout
        {
            let (rounds, max) = (self.rounds, settings.gap_rounds);
            if rounds >= max {
                self.fail(StreamError::ChunksMissing { first, rounds });
                return self.repeat_outcome().await;
            }
            (self.rounds, self.last_progress) = (rounds + 1, now);
            return self.credit(gaps).await;
        }
        if now >= self.last_sent + KEEPALIVE {
            self.credit(Vec::new()).await;
        }
    }
}

/// Waits forever if the handler never starts to read.
async fn wait_for_begin(begin: &mut Option<oneshot::Receiver<Begin>>) -> Begin {
    if let Some(receiver) = begin {
        let started = receiver.await;
        *begin = None;
        if let Ok(started) = started {
            return started;
        }
    }
    std::future::pending().await
}

async fn reserve(
    pieces: Option<mpsc::Sender<Piece>>,
) -> Option<Result<mpsc::OwnedPermit<Piece>, mpsc::error::SendError<()>>> {
    Some(pieces?.reserve_owned().await)
}

async fn received(consumer: &mut Option<Consumer>) -> Option<CoreResult<Delivery>> {
    match consumer {
        Some(consumer) => consumer.recv().await,
        None => std::future::pending().await,
    }
}

async fn restored(events: &mut BoxStream<'static, TransportEvent>) -> bool {
    match events.next().await {
        Some(event) => matches!(
            event,
            TransportEvent::Restored { .. } | TransportEvent::ResourceRestored { .. }
        ),
        None => std::future::pending().await,
    }
}
