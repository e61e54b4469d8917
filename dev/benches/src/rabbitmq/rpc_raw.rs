//! An RPC server and client on lapin.
//!
//! Without [`Extra`]s they do the least that a call needs: direct reply-to, no confirms, one acknowledgement for each
//! request, and no decoding.

use std::{
    collections::HashMap,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::{StreamExt, future::join};
use lapin::{
    BasicProperties, Channel, Connection,
    message::Delivery,
    options::{
        BasicAckOptions, BasicConsumeOptions, BasicPublishOptions, BasicQosOptions,
        ConfirmSelectOptions, QueueDeclareOptions,
    },
    types::{AMQPValue, FieldTable, ShortString},
};
use postrider_core::{CAUSATION_ID_HEADER, DEADLINE_HEADER, Env};
use postrider_patterns::Request;
use tokio::{sync::oneshot, time::timeout};

use super::{raw, rpc_bodies};
use crate::echo::Echo;

const LIMIT: Duration = Duration::from_secs(30);

const DIRECT: &str = "amq.rabbitmq.reply-to";

/// Deliveries for each combined acknowledgement.
const ACK_BATCH: u64 = 48;

/// Something that a call can use, at a cost for the broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Extra {
    /// Message ID, type, content type and timestamp.
    Properties,
    /// The deadline of a request, and the causation ID of a reply.
    Headers,
    /// A time to live for each request.
    Expiry,
    Mandatory,
    RequestConfirms,
    ReplyConfirms,
    /// A maximum length and an expiry of the request queue.
    QueueLimits,
    /// An exclusive queue instead of direct reply-to.
    ReplyQueue,
    /// Combined acknowledgements of replies. Needs the reply queue.
    ReplyAcks,
    /// A second connection on each side, for publishing. Needs the reply queue.
    Connections,
    /// Combined acknowledgements of requests, which is a saving.
    CombinedAcks,
    /// Bodies in MessagePack, which both sides decode.
    Decoding,
}

pub(super) type Extras = &'static [Extra];

/// What a call of Postrider has: an ID, a deadline, confirms and decoding.
pub(super) const GUARANTEES: Extras = &[
    Extra::Properties,
    Extra::Headers,
    Extra::Expiry,
    Extra::Mandatory,
    Extra::RequestConfirms,
    Extra::ReplyConfirms,
    Extra::QueueLimits,
    Extra::Decoding,
];

/// The connections and channels of one side.
struct Side {
    extras: Extras,
    connections: Vec<Connection>,
    consuming: Channel,
    publishing: Channel,
}

impl Side {
    async fn open(url: &str, extras: Extras, confirms: Extra, prefetch: u16) -> Self {
        let mut connections = vec![raw::connect(url).await];
        let consuming = connections[0].create_channel().await.expect("a channel");
        consuming.basic_qos(prefetch, BasicQosOptions::default()).await.expect("a prefetch");
        let mut publishing = consuming.clone();
        if extras.contains(&Extra::Connections) {
            connections.push(raw::connect(url).await);
            publishing = connections[1].create_channel().await.expect("a channel");
        }
        if extras.contains(&confirms) {
            publishing.confirm_select(ConfirmSelectOptions::default()).await.expect("confirms");
        }
        Self { extras, connections, consuming, publishing }
    }

    fn has(&self, extra: Extra) -> bool {
        self.extras.contains(&extra)
    }

    async fn consume(&self, queue: &str, no_ack: bool) -> lapin::Consumer {
        let options = BasicConsumeOptions { no_ack, ..BasicConsumeOptions::default() };
        let consuming =
            self.consuming.basic_consume(queue.into(), "".into(), options, FieldTable::default());
        consuming.await.expect("consuming")
    }

    fn properties(&self, id: ShortString, header: (&str, AMQPValue)) -> BasicProperties {
        let mut properties = BasicProperties::default().with_correlation_id(id);
        if self.has(Extra::Properties) {
            let env = Env::system();
            properties = properties
                .with_message_id(env.new_id().to_string().into())
                .with_type(Echo::METHOD.into())
                .with_content_type("application/msgpack".into())
                .with_timestamp(env.timestamp().timestamp().cast_unsigned());
        }
        if self.has(Extra::Headers) {
            let mut headers = FieldTable::default();
            headers.insert(header.0.into(), header.1);
            properties = properties.with_headers(headers);
        }
        properties
    }

    /// Waits for the confirm, if there is one.
    async fn publish(&self, queue: ShortString, body: &[u8], properties: BasicProperties) {
        let options =
            BasicPublishOptions { mandatory: self.has(Extra::Mandatory), immediate: false };
        let sent = self.publishing.basic_publish("".into(), queue, options, body, properties).await;
        sent.expect("sent").await.expect("confirmed");
    }

    async fn close(&self) {
        for connection in &self.connections {
            raw::close(connection).await;
        }
    }
}

async fn ack_in_batches(delivery: &Delivery) {
    if delivery.delivery_tag.is_multiple_of(ACK_BATCH) {
        delivery.ack(BasicAckOptions { multiple: true }).await.expect("acked");
    }
}

pub(super) struct Server(Arc<Side>);

impl Server {
    pub(super) async fn start(url: &str, queue: &str, extras: Extras, concurrency: u16) -> Self {
        let side = Arc::new(Side::open(url, extras, Extra::ReplyConfirms, 3 * concurrency).await);
        let (requests, server) = (side.consume(queue, false).await, Self(side.clone()));
        // Before the replies, which are finished in any order.
        let requests = requests.then(move |request| async move {
            if let Some(request) =
                request.as_ref().ok().filter(|_| extras.contains(&Extra::CombinedAcks))
            {
                ack_in_batches(request).await;
            }
            request
        });
        tokio::spawn(requests.for_each_concurrent(usize::from(concurrency), move |request| {
            let side = side.clone();
            async move {
                let Ok(request) = request else { return };
                answer(&side, request).await;
            }
        }));
        server
    }

    pub(super) async fn close(self) {
        self.0.close().await;
    }
}

async fn answer(side: &Side, mut request: Delivery) {
    let (to, id) = (request.properties.reply_to(), request.properties.correlation_id());
    let (to, id) = (to.clone().expect("an address"), id.clone().expect("an ID"));
    let cause = (CAUSATION_ID_HEADER, AMQPValue::LongString(id.as_str().into()));
    let body = rpc_bodies::reply(side.has(Extra::Decoding), std::mem::take(&mut request.data));
    side.publish(to, &body, side.properties(id, cause)).await;
    if !side.has(Extra::CombinedAcks) {
        request.ack(BasicAckOptions::default()).await.expect("acked");
    }
}

pub(super) struct Client {
    side: Side,
    queue: String,
    reply_to: String,
    waiting: Arc<Mutex<HashMap<String, oneshot::Sender<Vec<u8>>>>>,
    next: AtomicU64,
}

impl Client {
    pub(super) async fn connect(url: &str, queue: &str, extras: Extras) -> Arc<Self> {
        let side = Side::open(url, extras, Extra::RequestConfirms, 1_000).await;
        let mut reply_to = DIRECT.to_owned();
        if side.has(Extra::ReplyQueue) {
            let options = QueueDeclareOptions { exclusive: true, ..QueueDeclareOptions::default() };
            let declared = side.consuming.queue_declare("".into(), options, FieldTable::default());
            reply_to = declared.await.expect("declared").name().to_string();
        }
        let acks = side.has(Extra::ReplyAcks);
        let mut replies = side.consume(&reply_to, !acks).await;
        let (queue, waiting, next) = (queue.to_owned(), Arc::default(), AtomicU64::new(0));
        let client = Arc::new(Self { side, queue, reply_to, waiting, next });
        let waiting = client.waiting.clone();
        tokio::spawn(async move {
            while let Some(Ok(reply)) = replies.next().await {
                if acks {
                    ack_in_batches(&reply).await;
                }
                let id = reply.properties.correlation_id().as_ref().expect("an ID").as_str();
                let call = waiting.lock().unwrap_or_else(PoisonError::into_inner).remove(id);
                call.expect("a call").send(reply.data).expect("awaited");
            }
        });
        client
    }

    pub(super) async fn call(&self) {
        let id = self.next.fetch_add(1, Ordering::Relaxed).to_string();
        let (sender, reply) = oneshot::channel();
        let deadline = (DEADLINE_HEADER, AMQPValue::LongLongInt(i64::MAX));
        let properties = self.side.properties(id.as_str().into(), deadline);
        let mut properties = properties.with_reply_to(self.reply_to.as_str().into());
        if self.side.has(Extra::Expiry) {
            properties = properties.with_expiration(LIMIT.as_millis().to_string().into());
        }
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner).insert(id, sender);
        let is_encoded = self.side.has(Extra::Decoding);
        let body = rpc_bodies::request(is_encoded);
        let sent = self.side.publish(self.queue.as_str().into(), &body, properties);
        let ((), reply) = join(sent, timeout(LIMIT, reply)).await;
        rpc_bodies::check(is_encoded, &reply.expect("in time").expect("answered"));
    }

    pub(super) async fn close(&self) {
        self.side.close().await;
    }
}
