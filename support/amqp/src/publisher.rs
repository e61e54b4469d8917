use std::{
    collections::VecDeque,
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use futures_util::future::Either;
use postrider_core::{
    Confirm, ConfirmSender, Envelope, Error, ErrorKind, Escaped, Publisher, PublisherOptions,
    Result, Verdict, connection::send_batch,
};
use tokio::{
    sync::{Notify, Semaphore},
    task::yield_now,
    time::{Instant, sleep, sleep_until, timeout, timeout_at},
};

use crate::{
    Client, ClientHandle, PublisherLink,
    lent_link::{InUse, LentLink},
    lock, no_answer,
    protocol::Call,
};

const LINK_PAUSE: Duration = Duration::from_millis(50);

/// A message without a verdict.
#[derive(Debug)]
pub struct PendingPublish {
    envelope: Envelope,
    deadline: Instant,
    publisher: Arc<PublisherState>,
    /// `None` after the verdict.
    confirm: Mutex<Option<(ConfirmSender, InUse)>>,
    is_sent: AtomicBool,
}

impl PendingPublish {
    /// The message and its address.
    #[must_use]
    pub const fn envelope(&self) -> &Envelope {
        &self.envelope
    }

    /// The deadline, at which the message gets the verdict `Unknown`, or `Rejected` if it was not
    /// sent.
    #[must_use]
    pub const fn deadline(&self) -> Instant {
        self.deadline
    }

    /// Sets the verdict. Only the first call has an effect.
    pub fn resolve(&self, verdict: Verdict) {
        self.resolve_with(|| verdict);
    }

    /// `verdict` runs when the message already counts as resolved.
    fn resolve_with(&self, verdict: impl FnOnce() -> Verdict) {
        let Some((confirm, in_use)) = lock(&self.confirm).take() else { return };
        let verdict = verdict();
        if matches!(verdict, Verdict::Unroutable) {
            self.publisher.client.delay_queues().note_unroutable(&self.envelope.address);
        }
        drop(in_use);
        confirm.resolve(verdict);
        self.publisher.window.add_permits(1);
    }

    /// Whether the message has a verdict, for example because the deadline has passed.
    #[must_use]
    pub fn is_resolved(&self) -> bool {
        lock(&self.confirm).is_none()
    }

    /// Records that the message may have reached the broker.
    pub fn set_sent(&self) {
        self.is_sent.store(true, Ordering::Release);
    }

    /// Sends the message over the next link. Call this if the link ended before the broker handled
    /// the message.
    pub fn resend(self: &Arc<Self>) {
        self.is_sent.store(false, Ordering::Release);
        lock(&self.publisher.unsent).push(self.clone());
        let publisher = self.publisher.clone();
        tokio::spawn(async move { publisher.resend().await });
    }

    fn expire(&self) {
        self.resolve_with(|| {
            self.publisher.link.set_suspect();
            match self.is_sent.load(Ordering::Acquire) {
                true => Verdict::Unknown("the broker did not confirm the message in time".into()),
                false => Verdict::Rejected("the message could not be sent in time".into()),
            }
        });
    }
}

impl Drop for PendingPublish {
    fn drop(&mut self) {
        self.resolve(Verdict::Unknown(
            "the connection was lost before the broker confirmed the message".into(),
        ));
    }
}

#[derive(Debug, Default)]
struct Deadlines {
    messages: VecDeque<(Instant, Weak<PendingPublish>)>,
    /// `None` if no timer task is running.
    next: Option<Instant>,
}

#[derive(Debug)]
struct PublisherState {
    client: Arc<Client>,
    options: PublisherOptions,
    window: Semaphore,
    link: Arc<LentLink>,
    /// Locked while a link is opened.
    opening: tokio::sync::Mutex<()>,
    /// Messages of ended links, which the next link sends first.
    unsent: Mutex<Vec<Arc<PendingPublish>>>,
    deadlines: Mutex<Deadlines>,
    earlier_deadline: Notify,
}

impl PublisherState {
    fn open_link(&self) -> Option<Arc<dyn PublisherLink>> {
        if !self.client.accepts_publishes() {
            return None;
        }
        self.link.get()
    }

    /// Opens the link if necessary.
    async fn link(&self, deadline: Instant) -> Result<Arc<dyn PublisherLink>> {
        match self.open_link() {
            Some(link) => Ok(link),
            // Boxed, because this future is part of that of each message.
            None => {
                Box::pin(self.next_link(deadline)).await.map_err(|it| self.client.name_limit(it))
            }
        }
    }

    async fn next_link(&self, deadline: Instant) -> Result<Arc<dyn PublisherLink>> {
        let opening = timeout_at(deadline, self.opening.lock()).await;
        let _opening = opening.map_err(|_| no_answer("publish"))?;
        loop {
            if let Some(link) = self.open_link() {
                break Ok(link);
            }
            let connection = match self.client.publishing_connection(deadline).await {
                Ok(connection) => connection,
                Err(error) => break Err(error),
            };
            let call = Call { operation: "publish", deadline };
            let PublisherOptions { confirms, window, .. } = self.options;
            let opened = match self.link.get().or_else(|| self.client.links().borrow(&self.link)) {
                Some(link) => Ok(link),
                None if confirms => connection.open_publisher(call, &self.client, window).await,
                None => connection.open_unconfirmed_publisher(call, &self.client, window).await,
            };
            match opened {
                Ok(link) => {
                    self.send_unsent(&*link);
                    self.link.replace(Some(link.clone()));
                    break Ok(link);
                }
                Err(error) if error.kind() == ErrorKind::Unauthorized => break Err(error),
                Err(error) if self.client.env().now() >= deadline => break Err(error),
                Err(error) => {
                    tracing::debug!(error = %Escaped(&error), "cannot open a link for publishing; retrying");
                    sleep(LINK_PAUSE).await;
                }
            }
        }
    }

    /// Sends the unsent messages, also if the next link was opened before they were returned.
    async fn resend(&self) {
        let deadline = self.client.env().deadline(Duration::MAX);
        while !lock(&self.unsent).is_empty() {
            match self.link(deadline).await {
                Ok(link) => self.send_unsent(&*link),
                Err(error) => self.reject_unsent(&error),
            }
            yield_now().await;
        }
    }

    fn reject_unsent(&self, error: &Error) {
        let why = match error.kind() {
            ErrorKind::Closed => "the transport was closed before the message was sent",
            _ => error.message(),
        };
        for message in lock(&self.unsent).drain(..) {
            message.resolve(Verdict::Rejected(why.to_owned().into()));
        }
    }

    fn send_unsent(&self, link: &dyn PublisherLink) {
        let mut unsent = lock(&self.unsent);
        unsent.retain(|message| !message.is_resolved());
        let sent = unsent.iter().take_while(|message| link.publish(message)).count();
        unsent.drain(..sent);
    }
    fn watch_deadline(self: &Arc<Self>, message: &Arc<PendingPublish>) {
        let deadline = message.deadline;
        let mut deadlines = lock(&self.deadlines);
        // Most verdicts arrive in order, which limits the list to the window.
        while deadlines.messages.front().is_some_and(|(_, message)| message.strong_count() == 0) {
            deadlines.messages.pop_front();
        }
        deadlines.messages.push_back((deadline, Arc::downgrade(message)));
        match deadlines.next {
            None => {
                deadlines.next = Some(deadline);
                tokio::spawn(expire(
                    Arc::downgrade(self),
                    self.client.shutdown().clone(),
                    deadline,
                ));
            }
            Some(next) if deadline < next => {
                deadlines.next = Some(deadline);
                self.earlier_deadline.notify_one();
            }
            Some(_) => {}
        }
    }

    fn expire(&self) -> Option<Instant> {
        let now = self.client.env().now();
        let mut expired = Vec::new();
        let next = {
            let mut deadlines = lock(&self.deadlines);
            deadlines.messages.retain(|(deadline, message)| {
                let Some(message) = message.upgrade() else { return false };
                let is_over = *deadline <= now;
                if is_over {
                    expired.push(message);
                }
                !is_over
            });
            deadlines.next = deadlines.messages.iter().map(|(deadline, _)| *deadline).min();
            deadlines.next
        };
        expired.iter().for_each(|message| message.expire());
        next
    }
}

/// Resolves expired messages until no message is pending.
async fn expire(
    publisher: Weak<PublisherState>,
    shutdown: tokio_util::sync::CancellationToken,
    mut next: Instant,
) {
    loop {
        let earlier = async {
            match publisher.upgrade() {
                Some(publisher) => publisher.earlier_deadline.notified().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = sleep_until(next) => {}
            () = earlier => {}
        }
        let Some(publisher) = publisher.upgrade() else { return };
        match publisher.expire() {
            Some(deadline) => next = deadline,
            None => return,
        }
    }
}

/// Does not keep the transport open.
#[derive(Debug)]
pub(crate) struct MessageSender(Arc<PublisherState>);

impl MessageSender {
    pub(crate) fn new(client: &Arc<Client>, options: PublisherOptions) -> Result<Self> {
        let max = Semaphore::MAX_PERMITS.min(u32::MAX as usize);
        if options.window == 0 || options.window > max {
            let why = format!("the window must be from 1 to {max} messages");
            return Err(Error::new(ErrorKind::Invalid, "publisher", why));
        }
        Ok(Self(Arc::new(PublisherState {
            client: client.clone(),
            window: Semaphore::new(options.window),
            link: client.links().add(&options),
            options,
            opening: tokio::sync::Mutex::default(),
            unsent: Mutex::default(),
            deadlines: Mutex::default(),
            earlier_deadline: Notify::new(),
        })))
    }

    pub(crate) fn deadline(&self) -> Instant {
        self.0.client.env().deadline(self.0.options.timeout)
    }
    async fn acquire(&self, deadline: Instant) -> Result<()> {
        let publisher = &self.0;
        if let Ok(permit) = publisher.window.try_acquire() {
            permit.forget();
            return Ok(());
        }
        match timeout_at(deadline, publisher.window.acquire()).await {
            Ok(Ok(permit)) => {
                permit.forget();
                Ok(())
            }
            _ => Err(Error::new(
                ErrorKind::Unavailable,
                "publish",
                "the window is full, and the broker confirms no messages",
            )),
        }
    }

    pub(crate) async fn send(&self, mut envelope: Envelope) -> Result<Confirm> {
        let publisher = &self.0;
        let (deadline, in_use) = (self.deadline(), publisher.link.hold());
        let mut link = publisher.link(deadline).await?;
        publisher.client.readdress(&mut envelope);
        let exchange = envelope.address.exchange_name();
        let call = Call { operation: "publish", deadline };
        if !link.is_exchange_verified(exchange) && !link.has_exchange(call, exchange).await? {
            return Ok(no_exchange(exchange));
        }
        self.acquire(deadline).await?;
        let (sender, confirm) = Confirm::pending();
        let sender = sender.counted_in(publisher.client.unconfirmed());
        let message = Arc::new(PendingPublish {
            envelope,
            deadline,
            publisher: publisher.clone(),
            confirm: Mutex::new(Some((sender, in_use))),
            is_sent: AtomicBool::new(false),
        });
        loop {
            if link.is_congested() && timeout_at(deadline, link.drained()).await.is_err() {
                return Err(no_answer("publish"));
            }
            // The broker may have stopped accepting messages.
            if publisher.client.accepts_publishes() && link.publish(&message) {
                break;
            }
            link = publisher.link(deadline).await?;
        }
        if publisher.options.confirms || !message.is_resolved() {
            publisher.watch_deadline(&message);
        }
        Ok(confirm)
    }
    async fn open(&self) -> Result<()> {
        self.0.link(self.deadline()).await.map(drop)
    }

    async fn flush(&self) -> Result<()> {
        let PublisherState { options, window, .. } = &*self.0;
        let all = u32::try_from(options.window).unwrap_or(u32::MAX);
        match timeout(options.timeout, window.acquire_many(all)).await {
            Ok(_permits) => Ok(()),
            Err(_elapsed) => {
                let why = "the broker has not confirmed all messages";
                Err(Error::new(ErrorKind::TimedOut, "flush", why))
            }
        }
    }
}

impl Drop for MessageSender {
    fn drop(&mut self) {
        if let Some(link) = self.0.link.replace(None) {
            link.close();
        }
    }
}
#[derive(Debug)]
pub(crate) struct AmqpPublisher {
    client: Arc<ClientHandle>,
    sender: MessageSender,
}

impl AmqpPublisher {
    pub(crate) async fn open(client: Arc<ClientHandle>, options: PublisherOptions) -> Result<Self> {
        let sender = MessageSender::new(client.client(), options)?;
        // During a resource alarm, the link is opened later.
        if client.client().accepts_publishes() {
            sender.open().await?;
        }
        Ok(Self { client, sender })
    }

    fn check(&self, envelope: &Envelope) -> Result<()> {
        let client = self.client.client();
        envelope.check("publish", client.capabilities())?;
        match client.current_connection() {
            Some(connection) => connection.check_envelope("publish", envelope),
            None => Ok(()),
        }
    }

    fn dispatch(&self, envelope: Envelope) -> impl Future<Output = Result<Confirm>> {
        match envelope.delay.is_zero() {
            true => Either::Left(self.sender.send(envelope)),
            false => Either::Right(Box::pin(self.delay(envelope))),
        }
    }

    async fn delay(&self, mut envelope: Envelope) -> Result<Confirm> {
        let client = self.client.client();
        let call = Call { operation: "publish", deadline: self.sender.deadline() };
        let exchange = envelope.address.exchange_name();
        if !exchange.is_empty() {
            let connection = client.publishing_connection(call.deadline).await?;
            if !connection.has_exchange(call, exchange).await? {
                return Ok(no_exchange(exchange));
            }
        }
        client.readdress(&mut envelope);
        let envelope = client.delay_queues().route(client, envelope, call).await?;
        self.sender.send(envelope).await
    }
}

fn no_exchange(name: &str) -> Confirm {
    Confirm::ready(Verdict::Rejected(format!("there is no exchange '{name}'").into()))
}

#[async_trait]
impl Publisher for AmqpPublisher {
    async fn send(&self, envelope: Envelope) -> Result<Confirm> {
        self.check(&envelope)?;
        self.dispatch(envelope).await
    }

    async fn send_batch(&self, envelopes: Vec<Envelope>) -> Result<Vec<Confirm>> {
        for envelope in &envelopes {
            self.check(envelope)?;
        }
        send_batch(envelopes, |envelope| self.dispatch(envelope)).await
    }

    async fn flush(&self) -> Result<()> {
        self.sender.flush().await
    }
}
