//! RPC replies between AMQP 0.9.1 and AMQP 1.0.

use std::{env, sync::Arc, time::Duration};

use futures_util::StreamExt;
use lapin::{
    BasicProperties, ConnectionProperties,
    options::{BasicConsumeOptions, BasicPublishOptions},
    types::FieldTable,
};
use postrider_core::{ErrorKind, ReplyMode, Transport};
use postrider_patterns::{CallOptions, Context, Defaults, Naming, RpcClient, RpcServer, Running};
use postrider_transport_amqp10::Amqp10;
use postrider_transport_amqp091::Amqp091;
use serde_json::json;
use tokio::time::timeout;

const TIMEOUT: Duration = Duration::from_secs(20);

/// The URLs of each broker over AMQP 1.0 and 0.9.1.
const BROKERS: [[&str; 2]; 2] = [
    ["POSTRIDER_AMQP10_URL", "POSTRIDER_AMQP_URL"],
    ["POSTRIDER_AMQP10_URL_40", "POSTRIDER_AMQP_URL_40"],
];

/// The transports to a broker and their URLs, AMQP 1.0 first.
type Transports = ([Arc<dyn Transport>; 2], [String; 2]);

async fn brokers() -> Vec<Transports> {
    let mut brokers: Vec<Transports> = Vec::new();
    for variables in BROKERS {
        let [Ok(amqp10), Ok(amqp091)] = variables.map(env::var) else { continue };
        let amqp10_transport = Arc::new(Amqp10::connect(&amqp10).await.unwrap());
        let amqp091_transport = Arc::new(Amqp091::connect(&amqp091).await.unwrap());
        brokers.push(([amqp10_transport, amqp091_transport], [amqp10, amqp091]));
    }
    assert!(!brokers.is_empty(), "no broker; run eval \"$(scripts/brokers up --all)\"");
    brokers
}

/// Starts a service that returns its argument.
async fn echo(transport: &Arc<dyn Transport>) -> (Running, Defaults) {
    let naming = Naming::default().prefixed(&format!("replies-{}.", transport.env().new_id()));
    let defaults = Defaults::new().naming(naming);
    let server = RpcServer::new("echo")
        .method_named("say", |text: String, _: Context| async move { Ok(text) });
    (server.start(&defaults.clone().on(transport)).await.unwrap(), defaults)
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_of_both_protocols_reply_in_all_modes() {
    for (serving, [url, _]) in brokers().await {
        let default_mode = serving[0].capabilities().reply_mode;
        let mut servers = Vec::new();
        for serving in &serving {
            let (server, defaults) = echo(serving).await;
            servers.push(server);
            for mode in [ReplyMode::Direct, ReplyMode::TemporaryQueue, ReplyMode::ExclusiveQueue] {
                let calling = Amqp10::connect(&url).await.unwrap();
                let calling: Arc<dyn Transport> = Arc::new(calling);
                let client = RpcClient::builder(&defaults.clone().on(&calling));
                let client = match client.reply_mode(mode).connect().await {
                    Ok(client) => client,
                    Err(error) => {
                        assert_eq!(error.kind(), ErrorKind::Unsupported, "{mode:?}: {error}");
                        assert_ne!(mode, default_mode);
                        continue;
                    }
                };
                for text in ["hello", "again"] {
                    let options = CallOptions::default().with_timeout(TIMEOUT);
                    let reply = client.call_named("echo", "say", text, options).await;
                    let reply: String = reply.unwrap_or_else(|error| {
                        panic!("{mode:?} from {}: {error:?}", serving.url())
                    });
                    assert_eq!(reply, text);
                }
            }
        }
        for server in servers {
            server.stop(TIMEOUT).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn replies_over_amqp10_to_direct_callers_over_amqp091() {
    for (transports, [_, url]) in brokers().await {
        // Direct replies between protocols need RabbitMQ 4.2.
        if transports[0].capabilities().reply_mode != ReplyMode::Direct {
            continue;
        }
        let (server, _) = echo(&transports[0]).await;
        let connection = lapin::Connection::connect(&url, ConnectionProperties::default());
        let connection = connection.await.unwrap();
        let channel = connection.create_channel().await.unwrap();
        let options = BasicConsumeOptions { no_ack: true, ..BasicConsumeOptions::default() };
        let (direct, tag) = ("amq.rabbitmq.reply-to", "");
        let replies =
            channel.basic_consume(direct.into(), tag.into(), options, FieldTable::default());
        let mut replies = replies.await.unwrap();
        let properties = BasicProperties::default()
            .with_reply_to(direct.into())
            .with_correlation_id("7".into())
            .with_content_type("application/json".into());
        let request = json!({ "method": "say", "params": "hello" }).to_string();
        let publish = BasicPublishOptions::default();
        channel
            .basic_publish(
                "".into(),
                server.queue().into(),
                publish,
                request.as_bytes(),
                properties,
            )
            .await
            .unwrap();
        let reply = timeout(TIMEOUT, replies.next()).await.unwrap();
        let reply = reply.unwrap().unwrap();
        let body: serde_json::Value = serde_json::from_slice(&reply.data).unwrap();
        assert_eq!(body, json!({ "status": "success", "data": "hello" }));
        let id = reply.properties.correlation_id().as_ref().map(ToString::to_string);
        assert_eq!(id.as_deref(), Some("7"));
        server.stop(TIMEOUT).await;
        connection.close(200, "done".into()).await.unwrap();
    }
}
