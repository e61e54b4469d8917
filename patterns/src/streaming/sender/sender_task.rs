//! The background task that sends one stream.

use std::{sync::Arc, time::Duration};

use futures_util::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use postrider_core::{Address, Env, Envelope, Escaped, Message, Publisher, Verdict};
use tokio::{
    sync::watch,
    time::{Instant, sleep_until, timeout_at},
};
use uuid::Uuid;

use super::{
    reply_queue::ReplyQueue,
    source::{Chunks, Receipt},
    transfer::{Abort, FrameInbox, ReceivedFrame},
    window::{Source, Window},
};
use crate::{
    codec::Codec,
    io::standby,
    streaming::{
        ContentHash, Progress, StreamError, codes,
        limits::{KEEPALIVE, SILENCE},
        wire::{self, Chunk, Credit, Open, ToReceiver, ToSender},
    },
};

/// Timeout for the last frame to a receiver.
const FAREWELL_TIMEOUT: Duration = Duration::from_secs(2);

/// Pause before a rejected offer is repeated.
const PAUSE: Duration = Duration::from_millis(500);

/// How often an offer that no receiver has answered is also sent to the standby queue, which exists only around an outage.
const STANDBY_INTERVAL: Duration = Duration::from_secs(5);

enum Sent {
    Offer,
    StandbyOffer,
    Chunk { seq: u64, session: u32 },
    Other { session: u32 },
}

struct Session {
    queue: String,
    number: u32,
    /// The receiver grants credit when its handler starts to read.
    has_started: bool,
    /// The receiver's queue was missing. The next credit frame resumes the transfer.
    paused: bool,
}

pub(super) struct TransferPlan {
    pub(super) id: Uuid,
    pub(super) service: String,
    pub(super) offers: String,
    /// Whether receivers can have a standby queue.
    pub(super) is_cluster: bool,
    pub(super) replies: ReplyQueue,
    pub(super) codec: Codec,
    pub(super) open: Open,
    pub(super) window: u32,
    pub(super) accept_timeout: Duration,
    pub(super) idle_timeout: Duration,
}

pub(super) struct SenderTask {
    plan: TransferPlan,
    env: Env,
    publisher: Arc<dyn Publisher>,
    chunks: Chunks,
    window: Window,
    inbox: FrameInbox,
    progress: watch::Sender<Progress>,
    session: Option<Session>,
    sessions: u32,
    verdicts: FuturesUnordered<BoxFuture<'static, (Sent, Verdict)>>,
    unserved_since: Instant,
    /// Next offer if no frame arrives.
    offer_at: Instant,
    /// When the last offer expires.
    offer_ends: Instant,
    /// When the last offer is sent to the standby queue; `None` after it was stored there or answered.
    standby_at: Option<Instant>,
    /// Whether another receiver may accept the stream.
    offered: bool,
    last_received: Instant,
    last_sent: Instant,
}

impl SenderTask {
    pub(super) fn new(
        plan: TransferPlan,
        env: Env,
        publisher: Arc<dyn Publisher>,
        chunks: Chunks,
        inbox: FrameInbox,
        progress: watch::Sender<Progress>,
    ) -> Self {
        let now = env.now();
        Self {
            window: Window::new(plan.window.into()),
            plan,
            env,
            publisher,
            chunks,
            inbox,
            progress,
            session: None,
            sessions: 0,
            verdicts: FuturesUnordered::new(),
            unserved_since: now,
            offer_at: now,
            offer_ends: now,
            standby_at: None,
            offered: false,
            last_received: now,
            last_sent: now,
        }
    }

    pub(super) async fn run(mut self, abort: Abort) -> Result<Receipt, StreamError> {
        let exchanged = abort.token().run_until_cancelled(self.exchange()).await;
        let result = exchanged.unwrap_or_else(|| Err(abort.error()));
        let farewell = match &result {
            Ok(_) | Err(StreamError::Refused { .. }) => ToReceiver::Bye,
            // The receiver keeps its chunks, so that the transfer can be resumed.
            Err(error) if error.is_resumable() => return result,
            Err(error) => {
                let (code, reason) = (error.code().to_owned(), error.to_string());
                ToReceiver::Abort { code, reason }
            }
        };
        if let Some(session) = self.session.take() {
            self.send_farewell(session.queue, &farewell).await;
        }
        result
    }

    async fn exchange(&mut self) -> Result<Receipt, StreamError> {
        self.unserved_since = self.env.now();
        self.offer(self.plan.accept_timeout).await?;
        loop {
            while let Some(session) = self.ready()
                && let Some(chunk) = self.window.repeat()
            {
                self.send_chunk(session, chunk).await?;
            }
            let wants_next =
                self.ready().is_some() && self.chunks.close().is_none() && self.window.wants_next();
            let next_tick = self.next_tick();
            tokio::select! {
                biased;
                received = self.inbox.recv() => match received {
                    Some(received) => if let Some(receipt) = self.handle_frame(received).await? {
                        return Ok(receipt);
                    },
                    None => {
                        let reason = "the transport was closed".to_owned();
                        return Err(StreamError::Interrupted(reason));
                    }
                },
                Some((sent, verdict)) = self.verdicts.next() => self.handle_verdict(&sent, verdict)?,
                () = self.plan.replies.lost(), if self.session.is_none() => self.offer_at = self.env.now(),
                () = sleep_until(next_tick) => self.tick().await?,
                chunk = self.chunks.next(), if wants_next => self.send_next(chunk?).await?,
            }
        }
    }

    /// Returns the session if it accepts chunks.
    fn ready(&self) -> Option<u32> {
        let session = self.session.as_ref()?;
        (session.has_started && !session.paused).then_some(session.number)
    }

    async fn send_next(&mut self, chunk: Option<Chunk>) -> Result<(), StreamError> {
        self.check_received(self.window.received())?;
        if let Some(chunk) = chunk
            && self.window.push(chunk.clone())
            && let Some(session) = self.ready()
        {
            self.send_chunk(session, chunk).await?;
        }
        self.close().await
    }

    async fn send_chunk(&mut self, session: u32, chunk: Chunk) -> Result<(), StreamError> {
        let seq = chunk.seq;
        self.send_frame(ToReceiver::Chunk(chunk), Sent::Chunk { seq, session }).await
    }

    async fn close(&mut self) -> Result<(), StreamError> {
        match (self.chunks.close(), &self.session) {
            (Some(close), Some(session)) => {
                let (close, session) = (*close, session.number);
                self.send_frame(ToReceiver::Close(close), Sent::Other { session }).await
            }
            _ => Ok(()),
        }
    }

    async fn send_frame(&mut self, frame: ToReceiver, sent: Sent) -> Result<(), StreamError> {
        let Some(session) = &self.session else { return Ok(()) };
        let queue = session.queue.clone();
        let mut message = frame.message(self.plan.id, self.plan.codec);
        if !matches!(frame, ToReceiver::Chunk(_)) {
            // The reply queue may have been replaced since the offer.
            message.reply_to = Some(self.plan.replies.name().to_owned().into());
        }
        self.last_sent = self.env.now();
        self.send(queue, message, sent).await
    }

    /// May wait for the connection until the [deadline](Self::deadline).
    async fn send(
        &mut self,
        queue: String,
        message: Message,
        sent: Sent,
    ) -> Result<(), StreamError> {
        let envelope = Envelope::new(Address::queue(queue), message);
        match timeout_at(self.deadline(), self.publisher.send(envelope)).await {
            Ok(Ok(confirm)) => {
                self.verdicts.push(confirm.map(move |verdict| (sent, verdict)).boxed());
                Ok(())
            }
            Ok(Err(error)) if error.is_retryable() && self.session.is_some() => {
                self.handle_verdict(&sent, Verdict::Unroutable)
            }
            Ok(Err(error)) => Err(error.into()),
            Err(_late) => Err(self.timed_out()),
        }
    }

    /// Returns when the transfer fails unless a frame arrives.
    fn deadline(&self) -> Instant {
        match (&self.session, self.sessions) {
            (Some(_), _) => self.last_received + self.plan.idle_timeout,
            (None, 0) => self.unserved_since + self.plan.accept_timeout,
            (None, _) => self.unserved_since + self.plan.idle_timeout,
        }
    }

    fn timed_out(&self) -> StreamError {
        if self.session.is_some() {
            return StreamError::IdleTimeout { after: self.plan.idle_timeout };
        }
        let waited = self.env.now() - self.unserved_since;
        self.unavailable(format!("no receiver accepted it within {waited:?}"))
    }

    fn handle_verdict(&mut self, sent: &Sent, verdict: Verdict) -> Result<(), StreamError> {
        if self.handle_standby(sent, &verdict) || verdict.is_accepted() {
            return Ok(());
        }
        // After a lost connection, the next publish waits.
        let pauses = !matches!(verdict, Verdict::Unknown(_));
        let current = self.session.as_mut().map(|session| (session.number, session));
        match (sent, current) {
            (Sent::Offer, None) if self.sessions == 0 && pauses => {
                let reason = match verdict {
                    Verdict::Rejected(reason) | Verdict::TooLarge(reason) => {
                        format!("its queue rejects offers: {reason}")
                    }
                    _ => format!("there is no receiver (no queue '{}')", self.plan.offers),
                };
                return Err(self.unavailable(reason));
            }
            (Sent::Offer, _) => self.offer_at = self.env.now() + PAUSE,
            (Sent::Chunk { seq, session }, Some((number, current))) if *session == number => {
                current.paused |= pauses;
                self.window.mark_lost(*seq);
            }
            (Sent::Other { session }, Some((number, current))) if *session == number => {
                current.paused |= pauses;
            }
            _ => {}
        }
        Ok(())
    }

    /// Turns to the standby queue if the node of the offers' queue may be down. Returns whether the verdict is handled.
    fn handle_standby(&mut self, sent: &Sent, verdict: &Verdict) -> bool {
        let now = self.env.now();
        match (sent, verdict, self.standby_at) {
            (Sent::StandbyOffer, Verdict::Accepted, Some(_)) => {
                (self.standby_at, self.offer_at) = (None, self.offer_ends);
            }
            (Sent::StandbyOffer, _, _) => {}
            (Sent::Offer, Verdict::Accepted, Some(_)) => {
                self.standby_at = Some(now + STANDBY_INTERVAL);
            }
            (Sent::Offer, Verdict::Rejected(_), Some(_)) => {
                (self.standby_at, self.offer_at) = (Some(now), now + PAUSE);
            }
            (Sent::Offer, Verdict::Rejected(_), None) => return self.plan.is_cluster,
            _ => return false,
        }
        true
    }

    fn unavailable(&self, reason: String) -> StreamError {
        StreamError::Unavailable { service: self.plan.service.clone(), reason }
    }

    /// Returns the receipt of a complete transfer.
    async fn handle_frame(
        &mut self,
        received: ReceivedFrame,
    ) -> Result<Option<Receipt>, StreamError> {
        let ReceivedFrame { from, frame } = received;
        if let Some(session) = &mut self.session
            && wire::is_replacement(&session.queue, &from)
        {
            session.queue.clone_from(&from);
        }
        let current = self.session.as_ref().is_some_and(|session| session.queue == from);
        if !current && !self.accept_session(&from, &frame).await {
            return Ok(None);
        }
        self.last_received = self.env.now();
        self.offered = false;
        self.standby_at = None;
        self.offer_at = self.last_received + SILENCE;
        match frame {
            ToSender::Credit(credit) if credit.until == 0 => {}
            ToSender::Credit(credit) => self.credit(&credit).await?,
            ToSender::Done { length, hash } => return self.done(length, hash).await.map(Some),
            ToSender::Fail(fail) if fail.again => {
                tracing::debug!(id = %self.plan.id, fail = %Escaped(format!("{fail:?}")), "offering the stream again");
                if let Some(session) = self.session.take() {
                    self.send_farewell(session.queue, &ToReceiver::Bye).await;
                    if session.has_started {
                        self.unserved_since = self.env.now();
                    }
                }
                self.offer_at = self.env.now() + PAUSE;
            }
            ToSender::Fail(fail) => return Err(fail.into()),
        }
        Ok(None)
    }

    /// Returns whether a new receiver takes over the stream.
    async fn accept_session(&mut self, from: &str, frame: &ToSender) -> bool {
        match (&self.session, frame) {
            (Some(_), _) if !self.offered => {
                self.notify_superseded(from.to_owned()).await;
                return false;
            }
            // The new receiver may still fail, and the silent one may return.
            (Some(_), ToSender::Credit(credit)) if credit.until == 0 => {
                self.last_received = self.env.now();
                self.offer_at = self.last_received + SILENCE;
                return false;
            }
            (_, ToSender::Fail(fail)) if fail.again => {
                self.send_farewell(from.to_owned(), &ToReceiver::Bye).await;
                self.offer_at = self.env.now() + PAUSE;
                return false;
            }
            _ => {}
        }
        self.sessions += 1;
        let (queue, number) = (from.to_owned(), self.sessions);
        let session = Session { queue, number, has_started: false, paused: false };
        if let Some(former) = self.session.replace(session) {
            self.notify_superseded(former.queue).await;
        }
        true
    }

    async fn credit(&mut self, credit: &Credit) -> Result<(), StreamError> {
        self.check_received(credit.received)?;
        let Some(session) = &mut self.session else { return Ok(()) };
        session.paused = false;
        let begins = !std::mem::replace(&mut session.has_started, true);
        if begins {
            if let Source::SeekTo(chunk) = self.window.begin(credit) {
                self.chunks.seek_to(chunk).await?;
            }
        } else {
            self.window.credit(credit)?;
        }
        let (received, repeated) = (self.window.received(), self.window.repeated());
        let bytes = received.saturating_mul(self.plan.open.chunk_size.into());
        let max = self.chunks.close().map(|close| close.length).or(self.plan.open.length);
        let resumed = self.sessions - 1;
        self.progress.send_modify(|progress| {
            progress.bytes = max.map_or(bytes, |max| bytes.min(max));
            (progress.repeated, progress.resumed) = (repeated, resumed);
        });
        if begins || !credit.missing.is_empty() {
            // The end of the stream may have been lost with the chunks.
            self.close().await?;
        }
        Ok(())
    }

    /// The receiver must not claim more chunks than there are.
    fn check_received(&self, received: u64) -> Result<(), StreamError> {
        let chunk_size = u64::from(self.plan.open.chunk_size);
        let declared = || self.plan.open.length.map(|length| length.div_ceil(chunk_size));
        match self.chunks.close().map(|close| close.chunks).or_else(declared) {
            Some(chunks) if received > chunks => {
                let message = format!("the receiver claims {received} of {chunks} chunks");
                Err(StreamError::BrokenProtocol(message))
            }
            _ => Ok(()),
        }
    }

    /// A restarted sender must first read the payload again.
    async fn done(&mut self, length: u64, hash: ContentHash) -> Result<Receipt, StreamError> {
        let close = loop {
            match self.chunks.close() {
                Some(close) => break *close,
                None => drop(self.chunks.next().await?),
            }
        };
        if (close.length, close.hash) != (length, hash) {
            let message = format!("the receiver has {length} bytes with hash {hash}");
            return Err(StreamError::Corrupt(message));
        }
        self.progress.send_modify(|progress| progress.bytes = length);
        Ok(Receipt { id: self.plan.id, length, hash })
    }

    fn next_tick(&self) -> Instant {
        let offer_at = self.standby_at.map_or(self.offer_at, |at| at.min(self.offer_at));
        let tick = offer_at.min(self.deadline());
        if self.session.is_some() { tick.min(self.last_sent + KEEPALIVE) } else { tick }
    }

    async fn tick(&mut self) -> Result<(), StreamError> {
        let now = self.env.now();
        if now >= self.deadline() {
            return Err(self.timed_out());
        }
        if now >= self.offer_at {
            let ttl = match self.sessions {
                0 => (self.deadline() - now).max(Duration::from_millis(1)),
                _ => SILENCE,
            };
            self.offer(ttl).await?;
        } else if self.standby_at.is_some_and(|at| now >= at) {
            self.standby_at = Some(now + STANDBY_INTERVAL);
            let offer =
                self.offer_message((self.offer_ends - now).max(Duration::from_millis(1)))?;
            self.send(standby::name(&self.plan.offers), offer, Sent::StandbyOffer).await?;
        }
        if now >= self.last_sent + KEEPALIVE {
            match (self.chunks.close(), &self.session) {
                (Some(_), _) => self.close().await?,
                (None, Some(session)) => {
                    let session = session.number;
                    let alive = ToReceiver::Alive { sent: self.window.next() };
                    self.send_frame(alive, Sent::Other { session }).await?;
                }
                _ => {}
            }
            self.last_sent = now;
        }
        Ok(())
    }

    /// The offer expires after `ttl`, which includes the wait for the reply queue.
    async fn offer(&mut self, ttl: Duration) -> Result<(), StreamError> {
        let begin = self.env.now();
        if timeout_at(self.deadline(), self.plan.replies.available()).await.is_err() {
            return Err(self.timed_out());
        }
        let now = self.env.now();
        let ttl = ttl.saturating_sub(now - begin).max(Duration::from_millis(1));
        let message = self.offer_message(ttl)?;
        (self.offer_at, self.offer_ends) = (now + ttl, now + ttl);
        // The broker takes seconds to reject a message to a frozen node.
        self.standby_at = self.plan.is_cluster.then(|| now + standby::LOOKUP_TIMEOUT);
        self.offered = true;
        self.send(self.plan.offers.clone(), message, Sent::Offer).await
    }

    fn offer_message(&self, ttl: Duration) -> Result<Message, StreamError> {
        Ok(wire::open(self.plan.id, self.plan.codec, &self.plan.open)?
            .with_reply_to(self.plan.replies.name().to_owned())
            .with_message_id(self.env.new_id().to_string())
            .with_timestamp(self.env.timestamp())
            .with_ttl(Duration::from_millis(u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX))))
    }

    fn notify_superseded(&self, queue: String) -> impl Future<Output = ()> + use<> {
        let (code, reason) =
            (codes::SUPERSEDED.to_owned(), "another receiver has the stream".to_owned());
        self.send_farewell(queue, &ToReceiver::Abort { code, reason })
    }

    /// If the frame is lost, later frames of the receiver get the same answer.
    fn send_farewell(
        &self,
        queue: String,
        farewell: &ToReceiver,
    ) -> impl Future<Output = ()> + use<> {
        let (id, publisher) = (self.plan.id, Arc::clone(&self.publisher));
        let envelope = Envelope::new(Address::queue(queue), farewell.message(id, self.plan.codec));
        let until = self.env.now() + FAREWELL_TIMEOUT;
        async move {
            let published = async { publisher.send(envelope).await?.await.into_result() };
            match timeout_at(until, published).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => {
                    tracing::debug!(%id, error = %Escaped(&error), "last frame not published");
                }
                Err(_late) => tracing::debug!(%id, "last frame not published in time"),
            }
        }
    }
}
