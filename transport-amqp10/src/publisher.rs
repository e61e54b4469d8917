//! Each publisher has one link, or one for each address if the broker has no anonymous relay.

use std::{
    collections::HashMap,
    future::poll_fn,
    sync::{Arc, Mutex},
    time::Duration,
};

use async_trait::async_trait;
use fe2o3_amqp::{Sender, link::DetachError};
use fe2o3_amqp_types::{
    definitions::{ReceiverSettleMode, SenderSettleMode},
    messaging::{Source, Target},
    primitives::Symbol,
};
use postrider_amqp::{
    Call, Connection, OutgoingBytes, PendingPublish, PublisherLink, exchange_in_error, lock,
};
use postrider_core::{Envelope, Error, ErrorKind, HeaderValue, Result, Verdict};
use tokio::{
    task::JoinHandle,
    time::{sleep, timeout},
};

use crate::{
    connection::Amqp10Connection,
    consumer::OUTCOMES,
    error::{detach_error, sender_error},
    message, provisioned,
    sessions::{Role, SessionSlot},
    wire::Outbox,
};

const ATTACH_TIMEOUT: Duration = Duration::from_secs(10);

const DETACH_TIMEOUT: Duration = Duration::from_secs(2);

/// The pause before the next link to an address, because the broker may end that one too.
const REATTACH_PAUSE: Duration = Duration::from_millis(100);

/// Above this, the least recently used link is replaced.
const MAX_LINKS: usize = 64;

/// Without an anonymous relay, messages are always confirmed.
pub(crate) async fn open(
    connection: Arc<Amqp10Connection>,
    call: Call,
    window: usize,
    confirms: bool,
) -> Result<Arc<dyn PublisherLink>> {
    if !connection.dialect().has_anonymous_relay() {
        let routes = Routes::ByAddress(Mutex::default());
        return Ok(Arc::new(Publisher { connection, window, routes }));
    }
    let outbox = Arc::new(Outbox::new(connection.wire(), confirms.then_some(window)));
    let mut link = SenderLink::attach(&connection, call, &outbox, None, confirms).await?;
    let routes = Routes::Relay(OpenOutbox(outbox.clone()));
    let publisher = Arc::new(Publisher { connection: connection.clone(), window, routes });
    tokio::spawn(async move {
        leave_link(&outbox, link.serve(&connection, &outbox).await);
        resend(&outbox);
        link.detach(&connection).await;
    });
    Ok(publisher)
}

/// After it is dropped, the link ends with its last verdict.
#[derive(Debug)]
struct OpenOutbox(Arc<Outbox>);

impl Drop for OpenOutbox {
    fn drop(&mut self) {
        self.0.close();
    }
}

#[derive(Debug)]
struct Publisher {
    connection: Arc<Amqp10Connection>,
    window: usize,
    routes: Routes,
}

#[derive(Debug)]
enum Routes {
    Relay(OpenOutbox),
    ByAddress(Mutex<Links>),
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
    outbox: OpenOutbox,
    task: JoinHandle<()>,
    last_use: u64,
}

impl Publisher {
    fn outbox<'a>(&self, links: &'a mut Links, target: String) -> &'a Outbox {
        if links.open.len() >= MAX_LINKS && !links.open.contains_key(&target) {
            let oldest = links.open.iter().min_by_key(|(_, link)| link.last_use);
            let oldest = oldest.map(|(target, _)| target.clone()).unwrap_or_default();
            links.closing.retain(|_, task| !task.is_finished());
            if let Some(link) = links.open.remove(&oldest) {
                links.closing.insert(oldest, link.task);
            }
        }
        let link = links.open.entry(target).or_insert_with_key(|target| {
            let outbox = Arc::new(Outbox::new(self.connection.wire(), Some(self.window)));
            let previous = links.closing.remove(target);
            let serving =
                serve_address(self.connection.clone(), target.clone(), outbox.clone(), previous);
            AddressLink { outbox: OpenOutbox(outbox), task: tokio::spawn(serving), last_use: 0 }
        });
        links.uses += 1;
        link.last_use = links.uses;
        &link.outbox.0
    }
}

#[async_trait]
impl PublisherLink for Publisher {
    fn is_open(&self) -> bool {
        match &self.routes {
            Routes::Relay(outbox) => outbox.0.is_open(),
            Routes::ByAddress(_) => !self.connection.is_lost(),
        }
    }

    fn publish(&self, message: &Arc<PendingPublish>) -> bool {
        let (envelope, dialect) = (message.envelope(), self.connection.dialect());
        let head = message::encode_head(envelope, dialect);
        match &self.routes {
            Routes::Relay(outbox) => outbox.0.push(head, Some(message)),
            Routes::ByAddress(links) => self
                .outbox(&mut lock(links), dialect.target(&envelope.address))
                .push(head, Some(message)),
        }
    }

    fn is_congested(&self) -> bool {
        self.connection.wire().writer().is_some_and(OutgoingBytes::is_congested)
    }

    async fn drained(&self) {
        if let Some(writer) = self.connection.wire().writer() {
            let _failed = poll_fn(|cx| writer.poll_ready(cx)).await;
        }
    }
}

/// Attaches one link after the other. The messages stay in `outbox` meanwhile, so that later ones cannot overtake them.
async fn serve_address(
    connection: Arc<Amqp10Connection>,
    target: String,
    outbox: Arc<Outbox>,
    previous: Option<JoinHandle<()>>,
) {
    if let Some(previous) = previous {
        let _ended = previous.await;
    }
    loop {
        tokio::select! {
            biased;
            () = connection.status().lost() => return resend(&outbox),
            has_messages = outbox.has_messages() => if !has_messages {
                return;
            },
        }
        let call =
            Call { operation: "publish", deadline: connection.env().deadline(ATTACH_TIMEOUT) };
        let refusal = match SenderLink::attach(
            &connection,
            call,
            &outbox,
            Some(target.clone()),
            true,
        )
        .await
        {
            Ok(mut link) => {
                let refusal = leave_link(&outbox, link.serve(&connection, &outbox).await);
                link.detach(&connection).await;
                refusal
            }
            Err(error) => leave_link(&outbox, Some(error)),
        };
        if refusal.is_some_and(|error| !refuse(&outbox, &error)) && !connection.is_lost() {
            sleep(REATTACH_PAUSE).await;
        }
    }
}

/// Resolves the messages that were sent. Returns `failure` if the link has sent none: a broker can refuse an address by
/// ending the link before it grants credit.
fn leave_link(outbox: &Outbox, failure: Option<Error>) -> Option<Error> {
    let (has_sent, messages) = outbox.leave_link();
    let mut why = "the link ended before the outcome".to_owned();
    if let Some(error) = &failure {
        reject_single(&messages, error);
        why = format!("{why}: {}", error.message());
    }
    for message in messages {
        message.resolve(Verdict::Unknown(why.clone().into()));
    }
    failure.filter(|_| !has_sent)
}

/// Resolves the unsent messages if the broker refuses their address. Returns whether it does.
fn refuse(outbox: &Outbox, error: &Error) -> bool {
    if !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Unauthorized) {
        return false;
    }
    for message in outbox.take_unsent() {
        let is_to_queue = message.envelope().address.exchange_name().is_empty();
        message.resolve(match error.kind() {
            ErrorKind::NotFound if is_to_queue => Verdict::Unroutable,
            _ => Verdict::Rejected(error.message().to_owned().into()),
        });
    }
    true
}

/// Returns the unsent messages to their publisher.
fn resend(outbox: &Outbox) {
    outbox.close();
    outbox.take_unsent().iter().for_each(PendingPublish::resend);
}

struct SenderLink {
    sender: Sender,
    slot: SessionSlot,
}

impl SenderLink {
    /// Without a target, each message contains its address.
    async fn attach(
        connection: &Amqp10Connection,
        call: Call,
        outbox: &Outbox,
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
        let name = format!("postrider {}", connection.env().new_id().simple());
        outbox.expect(&name);
        let sender = Sender::builder()
            .name(name)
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
        Ok(Self { sender, slot })
    }

    /// Runs until the outbox has finished, or the link ends. Returns the error of the broker, if any.
    async fn serve(&mut self, connection: &Amqp10Connection, outbox: &Outbox) -> Option<Error> {
        tokio::select! {
            biased;
            () = connection.status().lost() => return None,
            () = self.slot.ended().cancelled() => {}
            error = self.sender.on_detach() => if !matches!(error, DetachError::SessionStopped(_)) {
                return Some(detach_error("publish", &error));
            },
            () = outbox.finished() => return None,
        }
        // Until then, the next link could get the same session.
        tokio::select! {
            biased;
            () = connection.status().lost() => None,
            () = self.slot.ended().cancelled() => Some(self.slot.cause("publish")),
        }
    }

    async fn detach(self, connection: &Amqp10Connection) {
        let Self { sender, slot } = self;
        tokio::select! {
            biased;
            () = connection.status().lost() => {}
            () = slot.ended().cancelled() => {}
            detached = timeout(DETACH_TIMEOUT, sender.close()) => if detached.is_err() {
                slot.set_unusable();
            },
        }
    }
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
