//! An RPC server and client on fe2o3-amqp: direct reply-to, no outcomes for requests and replies, one disposition for each
//! request, and no decoding.

use std::collections::HashMap;

use fe2o3_amqp::{Receiver, Sender};
use fe2o3_amqp_types::messaging::{Data, Message, MessageId, Properties};
use tokio::{
    sync::{mpsc, oneshot},
    task::JoinHandle,
};

use super::raw_amqp10::Open;
use crate::BODY;

fn message(properties: Properties, body: Data) -> Message<Data> {
    Message::builder().properties(properties).data(body).build()
}

/// A server and its client, on separate connections.
pub(super) struct Pair {
    stop: oneshot::Sender<()>,
    tasks: [JoinHandle<()>; 2],
}

/// Sends calls to the task of the client.
#[derive(Clone)]
pub(super) struct Client(mpsc::UnboundedSender<oneshot::Sender<Data>>);

impl Client {
    pub(super) async fn call(&self) {
        let (sender, reply) = oneshot::channel();
        self.0.send(sender).expect("a client");
        assert_eq!(reply.await.expect("answered").0.len(), BODY.len());
    }
}

impl Pair {
    pub(super) async fn start(url: &str, queue: &str, concurrency: u16) -> (Self, Client) {
        let mut serving = Open::connect(url).await;
        let requests = serving.receiver(queue, 3 * concurrency).await;
        let replies = serving.settled_sender(None).await;
        let (stop, stopped) = oneshot::channel();
        let server = tokio::spawn(async move {
            serve(requests, replies, stopped).await;
            serving.close().await;
        });
        let mut calling = Open::connect(url).await;
        let replies = calling.direct_receiver().await;
        let requests = calling.settled_sender(Some(queue)).await;
        let (calls, waiting) = mpsc::unbounded_channel();
        let client = tokio::spawn(async move {
            call(requests, replies, waiting).await;
            calling.close().await;
        });
        (Self { stop, tasks: [server, client] }, Client(calls))
    }

    /// Drop the clients first.
    pub(super) async fn close(self) {
        drop(self.stop);
        for task in self.tasks {
            task.await.expect("no panic");
        }
    }
}

async fn serve(mut requests: Receiver, mut replies: Sender, mut stopped: oneshot::Receiver<()>) {
    loop {
        let request = tokio::select! {
            request = requests.recv::<Data>() => request.expect("delivered"),
            _ = &mut stopped => break,
        };
        let (info, Message { properties, body, .. }) = request.into_parts();
        let Properties { reply_to: to, correlation_id, .. } = properties.expect("properties");
        let reply = message(Properties { to, correlation_id, ..Properties::default() }, body);
        replies.send(reply).await.expect("sent");
        requests.accept(info).await.expect("accepted");
    }
    requests.close().await.expect("closed");
    replies.close().await.expect("closed");
}

async fn call(
    mut requests: Sender,
    mut replies: Receiver,
    mut calls: mpsc::UnboundedReceiver<oneshot::Sender<Data>>,
) {
    let reply_to = replies.source().as_ref().and_then(|source| source.address.clone());
    let (mut waiting, mut last_id) = (HashMap::new(), 0);
    loop {
        tokio::select! {
            call = calls.recv() => {
                let Some(call) = call else { break };
                last_id += 1;
                waiting.insert(last_id, call);
                let (reply_to, correlation_id) = (reply_to.clone(), Some(MessageId::Ulong(last_id)));
                let properties = Properties { reply_to, correlation_id, ..Properties::default() };
                requests.send(message(properties, Data::from(BODY.to_vec()))).await.expect("sent");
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
