//! An RPC server and client on fe2o3-amqp: direct reply-to, no outcomes for requests and replies, one disposition for each
//! request, and no decoding. With guarantees, a call has an ID, a deadline, confirms and decoding.

use std::{collections::HashMap, time::Duration};

use fe2o3_amqp::{Receiver, Sender};
use fe2o3_amqp_types::messaging::{
    ApplicationProperties, Data, Header, Message, MessageId, Properties,
};
use futures_util::{FutureExt, StreamExt, stream::FuturesUnordered};
use postrider_core::{CAUSATION_ID_HEADER, DEADLINE_HEADER, Env};
use tokio::{
    sync::{mpsc, oneshot},
    task::JoinHandle,
    time::timeout,
};

use super::{
    raw_amqp10::{Open, accepted},
    rpc_bodies,
};

const LIMIT_MILLIS: u32 = 30_000;

fn message(has_guarantees: bool, mut properties: Properties, body: Vec<u8>) -> Message<Data> {
    let mut message = Message::builder().data(Data::from(body)).build();
    if has_guarantees {
        let env = Env::system();
        let (id, now) = (env.new_id().to_string(), env.timestamp().timestamp_millis());
        let (headers, is_request) =
            (ApplicationProperties::builder(), properties.reply_to.is_some());
        let headers = match is_request {
            true => headers.insert(DEADLINE_HEADER, now + i64::from(LIMIT_MILLIS)),
            false => headers.insert(CAUSATION_ID_HEADER, id.clone()),
        };
        message.application_properties = Some(headers.build());
        message.header =
            Some(Header { ttl: is_request.then_some(LIMIT_MILLIS), ..Header::default() });
        properties.message_id = Some(id.into());
        properties.content_type = Some("application/msgpack".into());
        properties.creation_time = Some(now.into());
    }
    message.properties = Some(properties);
    message
}

/// A server and its client, on separate connections.
pub(super) struct Pair {
    stop: oneshot::Sender<()>,
    tasks: [JoinHandle<()>; 2],
}

/// Sends calls to the task of the client.
#[derive(Clone)]
pub(super) struct Client {
    calls: mpsc::UnboundedSender<oneshot::Sender<Data>>,
    has_guarantees: bool,
}

impl Client {
    pub(super) async fn call(&self) {
        let (sender, reply) = oneshot::channel();
        self.calls.send(sender).expect("a client");
        let reply = match self.has_guarantees {
            true => {
                timeout(Duration::from_millis(LIMIT_MILLIS.into()), reply).await.expect("in time")
            }
            false => reply.await,
        };
        rpc_bodies::check(self.has_guarantees, &reply.expect("answered").0);
    }
}

impl Pair {
    pub(super) async fn start(
        url: &str,
        queue: &str,
        has_guarantees: bool,
        concurrency: u16,
    ) -> (Self, Client) {
        let mut serving = Open::connect(url).await;
        let requests = serving.receiver(queue, 3 * concurrency).await;
        let replies = serving.call_sender(None, has_guarantees).await;
        let (stop, stopped) = oneshot::channel();
        let server = tokio::spawn(async move {
            serve(has_guarantees, requests, replies, stopped).await;
            serving.close().await;
        });
        let mut calling = Open::connect(url).await;
        let replies = calling.direct_receiver().await;
        let requests = calling.call_sender(Some(queue), has_guarantees).await;
        let (calls, waiting) = mpsc::unbounded_channel();
        let client = tokio::spawn(async move {
            call(has_guarantees, requests, replies, waiting).await;
            calling.close().await;
        });
        (Self { stop, tasks: [server, client] }, Client { calls, has_guarantees })
    }

    /// Drop the clients first.
    pub(super) async fn close(self) {
        drop(self.stop);
        for task in self.tasks {
            task.await.expect("no panic");
        }
    }
}

async fn serve(
    has_guarantees: bool,
    mut requests: Receiver,
    mut replies: Sender,
    mut stopped: oneshot::Receiver<()>,
) {
    let mut unconfirmed = FuturesUnordered::new();
    loop {
        let request = tokio::select! {
            Some((outcome, info)) = unconfirmed.next() => {
                accepted(&Result::expect(outcome, "an outcome"));
                requests.accept(info).await.expect("accepted");
                continue;
            }
            request = requests.recv::<Data>() => request.expect("delivered"),
            _ = &mut stopped => break,
        };
        let (info, Message { properties, body, .. }) = request.into_parts();
        let Properties { reply_to: to, correlation_id, .. } = properties.expect("properties");
        let body = rpc_bodies::reply(has_guarantees, body.0.into_vec());
        let reply = message(
            has_guarantees,
            Properties { to, correlation_id, ..Properties::default() },
            body,
        );
        let outcome = replies.send_batchable(reply).await.expect("sent");
        match has_guarantees {
            true => unconfirmed.push(outcome.map(|outcome| (outcome, info))),
            false => requests.accept(info).await.expect("accepted"),
        }
    }
    requests.close().await.expect("closed");
    replies.close().await.expect("closed");
}

async fn call(
    has_guarantees: bool,
    mut requests: Sender,
    mut replies: Receiver,
    mut calls: mpsc::UnboundedReceiver<oneshot::Sender<Data>>,
) {
    let reply_to = replies.source().as_ref().and_then(|source| source.address.clone());
    let (mut waiting, mut last_id) = (HashMap::new(), 0);
    let mut unconfirmed = FuturesUnordered::new();
    loop {
        tokio::select! {
            Some(outcome) = unconfirmed.next() => accepted(&Result::expect(outcome, "an outcome")),
            call = calls.recv() => {
                let Some(call) = call else { break };
                last_id += 1;
                waiting.insert(last_id, call);
                let (reply_to, correlation_id) = (reply_to.clone(), Some(MessageId::Ulong(last_id)));
                let properties = Properties { reply_to, correlation_id, ..Properties::default() };
                let request = message(has_guarantees, properties, rpc_bodies::request(has_guarantees));
                let outcome = requests.send_batchable(request).await.expect("sent");
                unconfirmed.extend(has_guarantees.then_some(outcome));
            }
            reply = replies.recv::<Data>() => {
                let (info, Message { properties, body, .. }) = reply.expect("delivered").into_parts();
                let id = properties.and_then(|properties| properties.correlation_id);
                let Some(MessageId::Ulong(id)) = id else { panic!("the reply has the ID {id:?}") };
                waiting.remove(&id).expect("a call").send(body).expect("awaited");
                // The reply is settled, so this only renews the credit.
                replies.accept(info).await.expect("accepted");
            }
        }
    }
    requests.close().await.expect("closed");
    replies.close().await.expect("closed");
}
