use postrider_core::{Address, Exchange, Message, Queue};
use postrider_patterns::{
    CallOptions, Codec, CommandBus, Context, HandlerError, QueryBus, Request, RpcClient, RpcServer,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{
    support::{SECOND, declare_queue, publish, take, text, with_codec},
    wire::{CODECS, START, assert_body, bind, connect},
};

#[derive(Serialize, Deserialize)]
struct Name {
    name: String,
}

impl Request for Name {
    const METHOD: &'static str = "name_user";
    type Reply = u32;
}

fn name(name: &str) -> Name {
    Name { name: name.to_owned() }
}

fn with_id(id: &str) -> CallOptions {
    CallOptions::default().with_idempotency_key(id)
}

#[track_caller]
fn assert_properties(request: &Message) {
    assert!(request.reply_to.as_ref().unwrap().starts_with("reply_client_"));
    assert_eq!(request.message_type.as_deref(), Some("name_user"));
    assert_eq!(request.ttl, Some(30 * SECOND));
    assert!(!request.durable && request.correlation_id.is_some());
    assert!(request.headers.iter().all(|(name, _)| name == "postrider-fingerprint"));
}

#[tokio::test(start_paused = true)]
async fn command() {
    for codec in CODECS {
        let transport = connect().await;
        bind(&*transport, Exchange::topic("command_bus"), "all", "commands.name_user").await;
        let client = RpcClient::new(&with_codec(&transport, codec)).await.unwrap();
        let commands = CommandBus::with_client(client).await.unwrap();
        let (ann, metadata) = (name("Ann"), json!({"by": 1}));
        let command = tokio::select! {
            biased;
            command = take(&*transport, "all") => command,
            outcome = commands.send_with("7", &ann, &metadata, with_id("c-1")) => panic!("{outcome:?}"),
        };
        assert_body(
            &command,
            codec,
            r#"{"command_id":"c-1","command_type":"name_user","aggregate_id":"7","data":{"name":"Ann"},"timestamp":"2026-01-01T00:00:00.000Z","metadata":{"by":1}}"#,
            "86aa636f6d6d616e645f6964a3632d31ac636f6d6d616e645f74797065a96e616d655f75\
             736572ac6167677265676174655f6964a137a46461746181a46e616d65a3416e6ea97469\
             6d657374616d70b8323032362d30312d30315430303a30303a30302e3030305aa86d6574\
             616461746181a2627901",
        );
        assert_properties(&command);
    }
}

#[tokio::test(start_paused = true)]
async fn query() {
    for codec in CODECS {
        let transport = connect().await;
        bind(&*transport, Exchange::topic("query_bus"), "all", "queries.name_user").await;
        let client = RpcClient::new(&with_codec(&transport, codec)).await.unwrap();
        let queries = QueryBus::with_client(client).await.unwrap();
        let ann = name("Ann");
        let query = tokio::select! {
            biased;
            query = take(&*transport, "all") => query,
            outcome = queries.ask_with(&ann, with_id("q-1")) => panic!("{outcome:?}"),
        };
        assert_body(
            &query,
            codec,
            r#"{"query_id":"q-1","query_type":"name_user","parameters":{"name":"Ann"},"timestamp":"2026-01-01T00:00:00.000Z"}"#,
            "84a871756572795f6964a3712d31aa71756572795f74797065a96e616d655f75736572aa\
             706172616d657465727381a46e616d65a3416e6ea974696d657374616d70b8323032362d\
             30312d30315430303a30303a30302e3030305a",
        );
        assert_properties(&query);
    }
}

async fn number(name: Name, _: Context) -> Result<u32, HandlerError> {
    if name.name.is_empty() {
        return Err(HandlerError::rejected("NO_NAME", "the name is empty"));
    }
    Ok(7)
}

/// Sends a request of a plain client, and returns the reply.
async fn answer(server: RpcServer, address: Address, codec: Codec, request: Value) -> [Message; 2] {
    let transport = connect().await;
    bind(&*transport, Exchange::topic("command_bus"), "command_results", "results.*").await;
    let _server = server.method(number).start(&transport).await.unwrap();
    declare_queue(&*transport, Queue::exclusive("replies")).await;
    let message = Message::new(codec.encode(&request).unwrap())
        .with_content_type(codec.content_type())
        .with_reply_to("replies")
        .with_correlation_id("call-1");
    let is_command = request.get("command_id").is_some();
    publish(&*transport, address, message).await;
    let reply = take(&*transport, "replies").await;
    assert_eq!(reply.correlation_id.as_deref(), Some("call-1"));
    let result =
        if is_command { take(&*transport, "command_results").await } else { reply.clone() };
    [reply, result]
}

#[tokio::test(start_paused = true)]
async fn results_of_commands() {
    for codec in CODECS {
        for (name, json, msgpack) in [
            (
                "Ann",
                format!(r#"{{"success":true,"data":7,"error":null,"timestamp":"{START}"}}"#),
                "84a773756363657373c3a46461746107a56572726f72c0a974696d657374616d70b83230\
                 32362d30312d30315430303a30303a30302e3030305a",
            ),
            (
                "",
                format!(
                    r#"{{"success":false,"data":null,"error":"the name is empty","timestamp":"{START}"}}"#
                ),
                "84a773756363657373c2a464617461c0a56572726f72b1746865206e616d652069732065\
                 6d707479a974696d657374616d70b8323032362d30312d30315430303a30303a30302e30\
                 30305a",
            ),
        ] {
            let address = Address::exchange("command_bus", "commands.name_user");
            let request = json!({
                "command_id": "c-1", "command_type": "name_user", "aggregate_id": "7", "data": {"name": name},
            });
            for message in answer(RpcServer::commands("users"), address, codec, request).await {
                assert_body(&message, codec, &json, msgpack);
                assert_errors(&message, name);
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn answers_to_queries() {
    for codec in CODECS {
        for (name, json, msgpack) in [
            (
                "Ann",
                r#"{"success":true,"data":7,"error":null,"cached":false}"#,
                "84a773756363657373c3a46461746107a56572726f72c0a6636163686564c2",
            ),
            (
                "",
                r#"{"success":false,"data":null,"error":"the name is empty","cached":false}"#,
                "84a773756363657373c2a464617461c0a56572726f72b1746865206e616d652069732065\
                 6d707479a6636163686564c2",
            ),
        ] {
            let address = Address::exchange("query_bus", "queries.name_user");
            let request = json!({"query_type": "name_user", "parameters": {"name": name}});
            let [reply, _] = answer(RpcServer::queries("users"), address, codec, request).await;
            assert_body(&reply, codec, json, msgpack);
            assert_errors(&reply, name);
        }
    }
}

#[track_caller]
fn assert_errors(reply: &Message, name: &str) {
    let (class, code) =
        if name.is_empty() { (Some("REJECTED"), Some("NO_NAME")) } else { (None, None) };
    assert_eq!(text(reply, "postrider-error-class"), class);
    assert_eq!(text(reply, "postrider-error-code"), code);
}
