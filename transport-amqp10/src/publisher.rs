//! Each publisher has one link, or one for each address if the broker has no anonymous relay.

use std::{
    collections::{HashMap, VecDeque},
    pin::{Pin, pin},
    sync::{Arc, Mutex, PoisonError},
    task::{Context, Poll, ready},
    time::Duration,
};

use async_trait::async_trait;
use fe2o3_amqp::{
    Sendable, Sender,
    link::{DetachError, SendError, delivery::DeliveryFut},
};
use fe2o3_amqp_types::{
    definitions::{ReceiverSettleMode, SenderSettleMode},
    messaging::{Data, Outcome, Source, Target},
    primitives::Symbol,
};
use futures_util::{FutureExt, StreamExt, stream::FuturesUnordered};
use postrider_amqp::{
    Call, Connection, PendingPublish, PublisherLink, connection_lost, exchange_in_error,
};
use postrider_core::{Envelope, Error, ErrorKind, HeaderValue, Result, Verdict};
use tokio::{
    sync::mpsc,
    task::{JoinHandle, yield_now},
    time::{sleep, sleep_until, timeout},
};

use crate::{
    connection::Amqp10Connection,
    consumer::OUTCOMES,
    error::{condition, detach_error, send_error, sender_error},
    message, provisioned,
    sessions::{Role, SessionSlot},
};

const ATTACH_TIMEOUT: Duration = Duration::from_secs(10);

const DETACH_TIMEOUT: Duration = Duration::from_secs(2);

/// The pause before the next link to an address, because the broker may end that one too.
const REATTACH_PAUSE: Duration = Duration::from_millis(100);

/// The maximum number of messages to send before reading outcomes.
const MAX_BATCH: usize = 64;

/// A publisher is under load if its batches follow each other within this time.
const BUSY: Duration = Duration::from_micros(100);

/// Messages with smaller bodies fit into one frame, so they are never sent partially.
const MAX_SINGLE_FRAME_BODY: usize = 64 * 1024;

/// A message without credit is rejected early, because an expired message must not be sent.
const SEND_MARGIN: Duration = Duration::from_millis(10);

/// Above this, the least recently used link is replaced.
const MAX_LINKS: usize = 64;

const SIZE_EXCEEDED: &str = "amqp:link:message-size-exceeded";

/// Without an anonymous relay, messages are always confirmed.
pub(crate) async fn open(
    connection: Arc<Amqp10Connection>,
    call: Call,
    window: usize,
    confirms: bool,
) -> Result<Arc<dyn PublisherLink>> {
    if !connection.dialect().has_anonymous_relay() {
        return Ok(Arc::new(LinkPerAddress { connection, window, links: Mutex::default() }));
    }
    let (sender, mut unsent) = Unsent::new();
    let link = SenderLink::attach(&connection, call, None, confirms).await?;
    tokio::spawn(async move {
        let mut task = PublisherTask { connection, window, link, has_sent: false };
        task.run(&mut unsent).await;
        unsent.resend();
        task.detach().await;
    });
    Ok(Arc::new(SharedLink(sender)))
}

/// The messages that wait for a link.
struct Unsent {
    /// Older than those in the channel.
    batch: VecDeque<Arc<PendingPublish>>,
    channel: mpsc::UnboundedReceiver<Arc<PendingPublish>>,
}

impl Unsent {
    fn new() -> (mpsc::UnboundedSender<Arc<PendingPublish>>, Self) {
        let (sender, channel) = mpsc::unbounded_channel();
        (sender, Self { batch: VecDeque::new(), channel })
    }

    /// Moves up to `max` messages from the channel to the batch.
    fn fill(&mut self, max: usize) {
        self.batch.extend(std::iter::from_fn(|| self.channel.try_recv().ok()).take(max));
    }

    /// Waits for a message without a verdict; `false` if no more can arrive. Cancellation safe.
    async fn wait(&mut self) -> bool {
        loop {
            self.batch.retain(|message| !message.is_resolved());
            if !self.batch.is_empty() {
                return true;
            }
            let Some(message) = self.channel.recv().await else { return false };
            self.batch.push_back(message);
        }
    }

    /// Resolves the messages if the broker refuses their address. Returns whether it does.
    fn refuse(&mut self, error: &Error) -> bool {
        if !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Unauthorized) {
            return false;
        }
        self.fill(usize::MAX);
        for message in self.batch.drain(..) {
            let is_to_queue = message.envelope().address.exchange_name().is_empty();
            message.resolve(match error.kind() {
                ErrorKind::NotFound if is_to_queue => Verdict::Unroutable,
                _ => Verdict::Rejected(error.message().to_owned().into()),
            });
        }
        true
    }

    /// Returns the messages to their publisher.
    fn resend(mut self) {
        self.channel.close();
        self.fill(usize::MAX);
        self.batch.iter().for_each(PendingPublish::resend);
    }
}

#[derive(Debug)]
struct SharedLink(mpsc::UnboundedSender<Arc<PendingPublish>>);

#[async_trait]
impl PublisherLink for SharedLink {
    fn is_open(&self) -> bool {
        !self.0.is_closed()
    }

    fn publish(&self, message: &Arc<PendingPublish>) -> bool {
        self.0.send(message.clone()).is_ok()
    }
}

#[derive(Debug)]
struct LinkPerAddress {
    connection: Arc<Amqp10Connection>,
    window: usize,
    links: Mutex<Links>,
}

#[derive(Debug, Default)]
struct Links {
    open: HashMap<String, AddressLink>,
    /// The next link to the same address waits for its replaced one, to preserve the order of messages.
    closing: HashMap<String, JoinHandle<()>>,
    uses: u64,
}

#[derive(Debug)]
struct AddressLink {
    messages: mpsc::UnboundedSender<Arc<PendingPublish>>,
    task: JoinHandle<()>,
    last_use: u64,
}

impl LinkPerAddress {
    /// Waits for the `previous` link to end.
    fn start(&self, target: String, previous: Option<JoinHandle<()>>) -> AddressLink {
        let (messages, unsent) = Unsent::new();
        let (connection, window) = (self.connection.clone(), self.window);
        let task = tokio::spawn(async move {
            if let Some(previous) = previous {
                let _ended = previous.await;
            }
            serve_address(connection, window, target, unsent).await;
        });
        AddressLink { messages, task, last_use: 0 }
    }
}

/// Attaches one link after the other. The messages stay in `unsent` meanwhile, so that later ones cannot overtake them.
async fn serve_address(
    connection: Arc<Amqp10Connection>,
    window: usize,
    target: String,
    mut unsent: Unsent,
) {
    loop {
        tokio::select! {
            biased;
            () = connection.status().lost() => return unsent.resend(),
            has_messages = unsent.wait() => if !has_messages {
                return;
            },
        }
        let call =
            Call { operation: "publish", deadline: connection.env().deadline(ATTACH_TIMEOUT) };
        let failure = match SenderLink::attach(&connection, call, Some(target.clone()), true).await
        {
            Ok(link) => {
                let connection = connection.clone();
                let mut task = PublisherTask { connection, window, link, has_sent: false };
                // A broker can refuse an address by ending the link before it grants credit.
                let failure = task.run(&mut unsent).await.filter(|_| !task.has_sent);
                task.detach().await;
                failure
            }
            Err(error) => Some(error),
        };
        if failure.is_some_and(|error| !unsent.refuse(&error)) && !connection.is_lost() {
            sleep(REATTACH_PAUSE).await;
        }
    }
}

#[async_trait]
impl PublisherLink for LinkPerAddress {
    fn is_open(&self) -> bool {
        !self.connection.is_lost()
    }

    fn publish(&self, message: &Arc<PendingPublish>) -> bool {
        let target = self.connection.dialect().target(&message.envelope().address);
        let mut links = self.links.lock().unwrap_or_else(PoisonError::into_inner);
        links.uses += 1;
        let uses = links.uses;
        if let Some(link) = links.open.get_mut(&target) {
            link.last_use = uses;
            if link.messages.send(message.clone()).is_ok() {
                return true;
            }
            links.open.remove(&target);
        }
        if links.open.len() >= MAX_LINKS {
            let oldest = links.open.iter().min_by_key(|(_, link)| link.last_use);
            let oldest = oldest.map(|(target, _)| target.clone()).unwrap_or_default();
            links.closing.retain(|_, task| !task.is_finished());
            if let Some(link) = links.open.remove(&oldest) {
                links.closing.insert(oldest, link.task);
            }
        }
        let previous = links.closing.remove(&target);
        let link = AddressLink { last_use: uses, ..self.start(target.clone(), previous) };
        let is_sent = link.messages.send(message.clone()).is_ok();
        links.open.insert(target, link);
        is_sent
    }
}

struct SenderLink {
    sender: Sender,
    slot: SessionSlot,
    confirms: bool,
}

impl SenderLink {
    /// Without a target, each message contains its address.
    async fn attach(
        connection: &Amqp10Connection,
        call: Call,
        target: Option<String>,
        confirms: bool,
    ) -> Result<Self> {
        if let Some(target) =
            target.as_deref().filter(|_| connection.dialect().refusal_ends_session())
        {
            provisioned::probe(connection, call, target).await?;
        }
        let slot = connection.session_slot(Role::Publisher, call).await?;
        let source = Source::builder().outcomes(OUTCOMES.map(Symbol::from).to_vec()).build();
        let sender = Sender::builder()
            .name(format!("postrider {}", connection.env().new_id().simple()))
            .source(source)
            .target(Target { address: target, ..Target::default() })
            .sender_settle_mode(if confirms {
                SenderSettleMode::Unsettled
            } else {
                SenderSettleMode::Settled
            })
            .receiver_settle_mode(ReceiverSettleMode::First);
        let attaching = slot.attach(call.operation, |session| Box::pin(sender.attach(session)));
        let sender = connection.wait_for(call, attaching).await??;
        let sender = sender.map_err(|error| sender_error(call.operation, &error))?;
        Ok(Self { sender, slot, confirms })
    }

    /// Waits until the broker ends the link or its session. Cancellation safe.
    async fn ended(&mut self) -> Error {
        match self.sender.on_detach().await {
            DetachError::SessionStopped(_) => {
                // Until then, the next link could get the same session.
                self.slot.ended().cancelled().await;
                self.slot.cause("publish")
            }
            error => detach_error("publish", &error),
        }
    }

    async fn detach(self) {
        let Self { sender, slot, .. } = self;
        tokio::select! {
            biased;
            () = slot.ended().cancelled() => {}
            detached = timeout(DETACH_TIMEOUT, sender.close()) => if detached.is_err() {
                slot.set_unusable();
            },
        }
    }
}

struct Sent {
    message: Arc<PendingPublish>,
    outcome: DeliveryFut<Result<Outcome, SendError>>,
}

impl Future for Sent {
    type Output = (Arc<PendingPublish>, Result<Outcome, SendError>);

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let outcome = ready!(Pin::new(&mut self.outcome).poll(cx));
        Poll::Ready((self.message.clone(), outcome))
    }
}

#[derive(Default)]
struct Unconfirmed {
    sent: FuturesUnordered<Sent>,
    failed: Vec<Arc<PendingPublish>>,
}

impl Unconfirmed {
    /// Waits for the next outcome and resolves its message; `None` if there are no messages. Returns an error if the link
    /// has ended. Cancellation safe.
    async fn next(&mut self) -> Option<Result<()>> {
        let (message, outcome) = self.sent.next().await?;
        let resolved = resolve(&message, outcome);
        if resolved.is_err() {
            self.failed.push(message);
        }
        Some(resolved)
    }

    /// The client library does not complete the outcomes of an ended link.
    fn into_messages(mut self) -> Vec<Arc<PendingPublish>> {
        self.failed.extend(self.sent.iter().map(|sent| sent.message.clone()));
        self.failed
    }
}

struct PublisherTask {
    connection: Arc<Amqp10Connection>,
    window: usize,
    link: SenderLink,
    has_sent: bool,
}

impl PublisherTask {
    /// As [`serve`](Self::serve), and then resolves the messages that were sent.
    async fn run(&mut self, unsent: &mut Unsent) -> Option<Error> {
        let mut unconfirmed = Unconfirmed::default();
        let failure = self.serve(unsent, &mut unconfirmed).await;
        let messages = unconfirmed.into_messages();
        let mut why = "the link ended before the outcome".to_owned();
        if let Some(error) = &failure {
            reject_single(&messages, error);
            why = format!("{why}: {}", error.message());
        }
        for message in messages {
            message.resolve(Verdict::Unknown(why.clone().into()));
        }
        failure
    }

    async fn detach(self) {
        if !self.connection.is_lost() {
            self.link.detach().await;
        }
    }

    /// Runs until the publisher is dropped and all messages have verdicts, or until the link ends. Returns the error of the
    /// broker, if any.
    async fn serve(&mut self, unsent: &mut Unsent, unconfirmed: &mut Unconfirmed) -> Option<Error> {
        let connection = self.connection.clone();
        let mut lost = pin!(connection.status().lost());
        let mut ended = pin!(self.link.slot.ended().clone().cancelled_owned());
        let (mut is_open, mut last_batch) = (true, connection.env().now());
        while is_open || !unconfirmed.sent.is_empty() {
            while let Some(message) = unsent.batch.front() {
                if let Err(error) = self.send(message, unconfirmed).await {
                    return Some(error);
                }
                unsent.batch.pop_front();
            }
            // Messages beyond the window have expired without an outcome, so the broker is too far behind.
            if unconfirmed.sent.len() >= 2 * self.window {
                return None;
            }
            tokio::select! {
                biased;
                () = &mut lost => return None,
                Some(resolved) = unconfirmed.next() => {
                    if let Err(error) = resolved {
                        return Some(error);
                    }
                }
                () = &mut ended => return Some(self.link.slot.cause("publish")),
                message = unsent.channel.recv(), if is_open => {
                    let Some(message) = message else {
                        is_open = false;
                        continue;
                    };
                    // Under load, other tasks publish first, so that one write sends all messages.
                    if last_batch.elapsed() < BUSY {
                        yield_now().await;
                    }
                    last_batch = connection.env().now();
                    unsent.batch.push_back(message);
                    unsent.fill(MAX_BATCH - 1);
                }
                // The client library fails no outcomes if the broker detaches a link without closing it.
                error = self.link.ended() => return Some(error),
            }
        }
        None
    }

    /// After an error, the link is unusable, and the broker has not received the whole message.
    async fn send(
        &mut self,
        message: &Arc<PendingPublish>,
        unconfirmed: &mut Unconfirmed,
    ) -> Result<()> {
        if message.is_resolved() {
            return Ok(());
        }
        // `FrameRewriter` removes the data section around the encoded message.
        let encoded = Data::from(message::encode(message.envelope(), self.connection.dialect()));
        let SenderLink { sender, slot, confirms } = &mut self.link;
        let sendable = Sendable::builder().message(encoded).settled(!*confirms).build();
        let mut sending = pin!(sender.send_batchable(sendable));
        let sent = match sending.as_mut().now_or_never() {
            Some(sent) => sent,
            None => loop {
                tokio::select! {
                    biased;
                    sent = &mut sending => break sent,
                    () = self.connection.status().lost() => return Err(connection_lost("publish")),
                    () = slot.ended().cancelled() => return Err(slot.cause("publish")),
                    Some(resolved) = unconfirmed.next() => resolved?,
                    () = sleep_until(message.deadline() - SEND_MARGIN) => {
                        message.resolve(Verdict::Rejected("the message could not be sent in time".into()));
                        if message.envelope().message.body.len() < MAX_SINGLE_FRAME_BODY {
                            return Ok(());
                        }
                        // A partial message makes the link unusable.
                        let why = "a message was sent partially";
                        return Err(Error::new(ErrorKind::Unavailable, "publish", why));
                    }
                }
            },
        };
        match sent {
            Ok(outcome) => {
                message.set_sent();
                self.has_sent = true;
                unconfirmed.sent.push(Sent { message: message.clone(), outcome });
                Ok(())
            }
            Err(SendError::MessageSizeExceeded(_)) => {
                message
                    .resolve(Verdict::TooLarge("it exceeds the maximum size of the link".into()));
                Ok(())
            }
            Err(SendError::MessageEncodeError) => {
                message.resolve(Verdict::Rejected("the message cannot be encoded".into()));
                Ok(())
            }
            Err(error) => Err(send_error("publish", &error)),
        }
    }
}

/// Returns an error, and does not resolve the message, if the link has ended.
fn resolve(message: &PendingPublish, outcome: Result<Outcome, SendError>) -> Result<()> {
    message.resolve(match outcome.map_err(|error| send_error("publish", &error))? {
        Outcome::Accepted(_) => Verdict::Accepted,
        Outcome::Released(_) => Verdict::Unroutable,
        Outcome::Rejected(rejected) => {
            let is_too_large =
                rejected.error.as_ref().is_some_and(|error| condition(error) == SIZE_EXCEEDED);
            let reason = rejected.error.and_then(|error| error.description);
            let reason = reason.unwrap_or_else(|| "a queue rejected the message".to_owned()).into();
            if is_too_large { Verdict::TooLarge(reason) } else { Verdict::Rejected(reason) }
        }
        Outcome::Modified(_) => {
            Verdict::Rejected("the broker cannot accept the message now".into())
        }
    });
    Ok(())
}

/// Rejects the message that ended the session, if it is the only one to the address in the error.
fn reject_single(messages: &[Arc<PendingPublish>], error: &Error) {
    let mut candidates = messages.iter().filter(|message| forbids(error, message.envelope()));
    if let (Some(message), None) = (candidates.next(), candidates.next()) {
        message.resolve(Verdict::Rejected(error.message().to_owned().into()));
    }
}

/// The error may be that of another publisher in the session, so a topic in it has to match too.
fn forbids(error: &Error, envelope: &Envelope) -> bool {
    let text = error.message();
    let copies = envelope.message.headers.get("x-cc").and_then(HeaderValue::as_list);
    let copies = copies.into_iter().flatten().filter_map(HeaderValue::as_text);
    let mut keys = copies.chain([envelope.address.routing_key()]);
    let has_topic = text.split_once("access to topic '").is_none_or(|(_, topic)| {
        keys.any(|key| topic.strip_prefix(key).is_some_and(|it| it.starts_with("' in exchange")))
    });
    error.kind() == ErrorKind::Unauthorized
        && exchange_in_error(text) == Some(envelope.address.exchange_name())
        && has_topic
}

#[cfg(test)]
mod tests {
    use postrider_core::{Address, Message};

    use super::*;

    #[test]
    fn a_refused_topic_does_not_reject_other_topics() {
        let refusal = |what| {
            let text = format!("write access to {what} in vhost '/' refused for user 'shop'");
            Error::new(ErrorKind::Unauthorized, "publish", text)
        };
        let exchange = refusal("exchange 'audit'");
        let topic = refusal("topic 'orders.paid' in exchange 'audit'");
        for (name, key, expected) in [
            ("audit", "orders.paid", (true, true)),
            ("audit", "orders", (true, false)),
            ("events", "orders.paid", (false, false)),
        ] {
            let envelope = Envelope::new(Address::exchange(name, key), Message::new(""));
            assert_eq!(
                (forbids(&exchange, &envelope), forbids(&topic, &envelope)),
                expected,
                "{key}"
            );
        }
        let mut copied = Envelope::new(Address::exchange("audit", "orders"), Message::new(""));
        copied.message.headers.set("x-cc", HeaderValue::List(vec!["orders.paid".into()]));
        assert!(forbids(&topic, &copied));
    }
}
