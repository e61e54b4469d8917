//! What the handlers of each pattern receive for envelopes and plain bodies.

use std::{collections::BTreeMap, future::ready, net::IpAddr};

use postrider_core::{Address, Message, Queue};
use postrider_patterns::{
    Codec, Event, EventBus, Request, RpcClient, RpcServer, Subscription, Task, Worker, headers,
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use uuid::Uuid;

use crate::{
    support::{declare_queue, in_time, publish, take, text},
    wire::{CODECS, bodies::encodings, connect},
};

trait Payload: Serialize + DeserializeOwned + Send + Sync + 'static {}
impl<T: Serialize + DeserializeOwned + Send + Sync + 'static> Payload for T {}

#[derive(Serialize, Deserialize)]
struct Invite<T>(T);

impl<T: Payload> Event for Invite<T> {
    const TYPE: &'static str = "invite";
}

impl<T: Payload> Task for Invite<T> {
    const TYPE: &'static str = "invite";
}

impl<T: Payload> Request for Invite<T> {
    const METHOD: &'static str = "invite";
    type Reply = Option<Optional>;
}

#[derive(Serialize, Deserialize)]
struct Optional {
    email: Option<String>,
}

#[derive(Debug, Clone, Copy)]
enum Pattern {
    Event,
    Task,
    Call,
    Query,
    Command,
}

impl Pattern {
    const ALL: [Self; 5] = [Self::Event, Self::Task, Self::Call, Self::Query, Self::Command];
    const PLAIN: [Self; 4] = [Self::Event, Self::Task, Self::Call, Self::Query];

    /// Replaces `TYPE` and `PAYLOAD` by the fields of the envelope.
    fn body(self, template: &str) -> Value {
        let (marker, payload) = match self {
            Self::Event => (r#""event_type""#, r#""data""#),
            Self::Task => (r#""type""#, r#""params""#),
            Self::Call => (r#""method""#, r#""params""#),
            Self::Query => (r#""query_type""#, r#""parameters""#),
            Self::Command => (r#""command_id":"1","command_type""#, r#""data""#),
        };
        let body = template.replace("TYPE", &format!(r#"{marker}:"invite""#));
        serde_json::from_str(&body.replace("PAYLOAD", payload)).unwrap()
    }

    /// Returns what a handler of `T` receives, or the error.
    async fn deliver<T: Payload>(self, message: Message) -> Result<Value, String> {
        let transport = connect().await;
        let (sender, mut received) = mpsc::unbounded_channel();
        let handler = move |invite: Invite<T>, _| {
            sender.send(json!(invite)).unwrap();
            ready(Ok(()))
        };
        let serve =
            |server: RpcServer| server.method_named("invite", handler.clone()).start(&transport);
        let bus = EventBus::new(&transport).await.unwrap();
        let _running = (
            bus.subscribe(Subscription::durable("mail", "all").unordered().on(handler.clone()))
                .await
                .unwrap(),
            Worker::new("invite").on(handler.clone()).start(&transport).await.unwrap(),
            serve(RpcServer::new("mail")).await.unwrap(),
            serve(RpcServer::queries("mail")).await.unwrap(),
            serve(RpcServer::commands("mail")).await.unwrap(),
        );
        let (queue, errors) = match self {
            Self::Event => ("mail.all", "dead_letter_mail.all"),
            Self::Task => ("invite", "dead_letter_invite"),
            Self::Call => ("rpc_mail", "replies"),
            Self::Query => ("queries_mail", "replies"),
            Self::Command => ("command_invite", "replies"),
        };
        declare_queue(&*transport, Queue::exclusive("replies")).await;
        let message = message.with_type("invite").with_reply_to("replies");
        publish(&*transport, Address::queue(queue), message).await;
        let failed = tokio::select! {
            biased;
            value = received.recv() => return Ok(value.unwrap()),
            failed = in_time(take(&*transport, errors)) => failed,
        };
        let reply = String::from_utf8_lossy(&failed.body).replace('\\', "");
        Err(text(&failed, headers::ERROR_MESSAGE).map_or(reply, str::to_owned))
    }
}

/// `expected` is the received value as JSON, or a part of the error.
async fn check<T: Payload>(patterns: &[Pattern], template: &str, expected: Result<&str, &str>) {
    for pattern in patterns {
        for codec in CODECS {
            let message = Message::new(codec.encode(&pattern.body(template)).unwrap());
            match (
                pattern.deliver::<T>(message.with_content_type(codec.content_type())).await,
                expected,
            ) {
                (Ok(value), Ok(json)) if value == pattern.body(json) => {}
                (Err(error), Err(cause)) if error.contains(cause) => {}
                (found, _) => {
                    panic!("{pattern:?}, {codec}, {template}: {found:?}, not {expected:?}")
                }
            }
        }
    }
}

const EMAIL: &str = r#"{"email":"a"}"#;
const NO_EMAIL: &str = r#"{"email":null}"#;
const AMBIGUOUS: Result<&str, &str> = Err(r#""email" is ambiguous"#);

#[tokio::test(start_paused = true)]
async fn a_plain_body_is_the_payload() {
    let plain = &Pattern::PLAIN;
    check::<Optional>(plain, EMAIL, Ok(EMAIL)).await;
    check::<Option<Optional>>(plain, EMAIL, Ok(EMAIL)).await;
    check::<BTreeMap<String, String>>(plain, EMAIL, Ok(EMAIL)).await;
    for body in [EMAIL, r#"["a"]"#, "7", r#"{"email":"a","version":"1.2","timestamp":7}"#] {
        check::<Value>(plain, body, Ok(body)).await;
    }
    check::<Optional>(plain, r#"{"email":7}"#, Err("expected a string")).await;
    check::<Optional>(&[Pattern::Command], EMAIL, Err("command_id")).await;
}

#[tokio::test(start_paused = true)]
async fn envelopes_may_be_empty_or_have_more_fields() {
    for (body, expected) in [
        ("{TYPE}", NO_EMAIL),
        (r#"{TYPE,"trace":7}"#, NO_EMAIL),
        (r#"{TYPE,PAYLOAD:null,"metadata":[1]}"#, NO_EMAIL),
        (r#"{TYPE,PAYLOAD:{"email":"a","more":1},"email":"b"}"#, EMAIL),
    ] {
        check::<Optional>(&Pattern::ALL, body, Ok(expected)).await;
    }
    check::<()>(&Pattern::ALL, r#"{TYPE,"trace":7}"#, Ok("null")).await;
    check::<Value>(&Pattern::ALL, r#"{TYPE,"trace":7}"#, Ok("null")).await;
    let unnamed = &[Pattern::Event, Pattern::Task];
    check::<()>(unnamed, r#"{"trace":7}"#, Ok("null")).await;
    check::<Optional>(unnamed, r#"{PAYLOAD:{"email":"a"},"email":"b"}"#, Ok(EMAIL)).await;
}

#[tokio::test(start_paused = true)]
async fn the_timestamp_may_have_any_type() {
    for timestamp in ["1767225600", "0.5", "true", "null", r#""today""#, "[1]", r#"{"s":1}"#] {
        let body = format!(r#"{{TYPE,PAYLOAD:{EMAIL},"timestamp":{timestamp}}}"#);
        check::<Optional>(&Pattern::ALL, &body, Ok(EMAIL)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_error_names_an_ambiguous_field() {
    check::<Optional>(&Pattern::ALL, r#"{TYPE,"email":"a"}"#, AMBIGUOUS).await;
    check::<BTreeMap<String, String>>(&Pattern::ALL, r#"{TYPE,"email":"a"}"#, AMBIGUOUS).await;
    check::<Optional>(&Pattern::PLAIN, r#"{PAYLOAD:{"size":1},"email":"a"}"#, AMBIGUOUS).await;
    let misplaced = Err(r#""payload" is ambiguous"#);
    check::<Optional>(&Pattern::PLAIN, r#"{"payload":{"email":"a"}}"#, misplaced).await;
    check::<Optional>(&Pattern::ALL, r#"{TYPE,"payload":{"email":"a"}}"#, misplaced).await;
}

#[tokio::test(start_paused = true)]
async fn a_payload_may_share_names_with_the_envelope() {
    #[derive(Serialize, Deserialize)]
    struct Letter {
        email: String,
        #[serde(skip_serializing_if = "Option::is_none")]
        data: Option<Value>,
        #[serde(skip_serializing_if = "Option::is_none")]
        r#type: Option<String>,
    }
    let letter = r#"{"email":"a","data":{"size":1},"type":"welcome"}"#;
    check::<Letter>(&Pattern::PLAIN, letter, Ok(letter)).await;
    for (body, expected) in [
        (r#"{TYPE,"email":"a"}"#, Ok(EMAIL)),
        (r#"{"data":{"email":"a"}}"#, Ok(EMAIL)),
        (r#"{"data":{"email":"a"},"email":7}"#, Ok(EMAIL)),
        (r#"{"data":{"email":"a"},"email":"b"}"#, AMBIGUOUS),
    ] {
        check::<Letter>(&[Pattern::Event], body, expected).await;
    }
}

#[tokio::test(start_paused = true)]
async fn each_pattern_accepts_each_encoding_and_the_text_form() {
    let payload = json!([Uuid::from_u128(7), "192.0.2.1"]);
    for pattern in Pattern::ALL {
        for message in encodings(&pattern.body(&format!("{{TYPE,PAYLOAD:{payload}}}"))) {
            let received = pattern.deliver::<(Uuid, IpAddr)>(message).await;
            assert_eq!(received.as_ref(), Ok(&payload), "{pattern:?}");
        }
        let xml = Message::new("{}").with_content_type("text/xml");
        let error = pattern.deliver::<()>(xml).await.unwrap_err();
        assert!(error.contains("unsupported content type"), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn replies_are_read_like_requests() {
    let transport = connect().await;
    declare_queue(&*transport, Queue::classic("rpc_mail")).await;
    let client = RpcClient::new(&transport).await.unwrap();
    let call = async |reply: Message| {
        let server = async {
            let request = take(&*transport, "rpc_mail").await;
            let reply = reply.with_correlation_id(request.correlation_id.unwrap());
            publish(&*transport, Address::queue(request.reply_to.unwrap()), reply).await;
        };
        let ((), reply) = tokio::join!(server, client.call("mail", &Invite(())));
        reply.map(|reply| json!(reply))
    };
    for reply in encodings(&json!({"status": "success", "data": {"email": "a"}})) {
        assert_eq!(call(reply).await.unwrap(), json!({"email": "a"}));
    }
    let empty = Message::new(r#"{"status":"success","took":3}"#);
    assert_eq!(call(empty).await.unwrap(), Value::Null);
    let error = call(Message::new(r#"{"status":"success","email":"a"}"#)).await.unwrap_err();
    assert!(error.to_string().contains("ambiguous"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn fields_of_an_event_have_defaults() {
    let transport = connect().await;
    let (sender, mut received) = mpsc::unbounded_channel();
    let all = Subscription::durable("mail", "all").unordered().on_pattern("#", move |event, _| {
        let metadata: Value = event.metadata().unwrap();
        let (id, aggregate) = (event.event_id(), event.aggregate_id());
        sender.send(json!([event.event_type(), id, aggregate, event.version(), metadata])).unwrap();
        ready(Ok(()))
    });
    let _running = EventBus::new(&transport).await.unwrap().subscribe(all).await.unwrap();
    let full = json!({"event_type": "body", "event_id": u64::MAX, "aggregate_id": -7, "version": 2, "metadata": [1]});
    for (message, expected) in [
        (Message::new(r#"{"data":1,"aggregate_id":null}"#), json!(["key", "m", null, 1, null])),
        (Message::new(r#"["a"]"#).with_type("property"), json!(["property", "m", null, 1, null])),
        (
            Message::new(Codec::MessagePack.encode(&full).unwrap()).with_type("property"),
            json!(["body", u64::MAX.to_string(), "-7", 2, [1]]),
        ),
    ] {
        let address = Address::exchange("event_bus", "key");
        publish(&*transport, address, message.with_message_id("m")).await;
        assert_eq!(in_time(received.recv()).await, Some(expected));
    }
    check::<Value>(&[Pattern::Event], r#"{"data":1,"version":"two"}"#, Err("`version`")).await;
}
