//! The AsyncAPI document of a service that uses each pattern.

use std::{collections::BTreeMap, sync::Arc};

use postrider::{
    CallOptions, Codec, Context, Defaults, Event, EventBus, HandlerError, Naming, Request,
    RpcClient, RpcServer, Service, Subscription, Task, TaskWithResult, Transport, WorkQueue,
    Worker,
    cqrs::{CommandBus, QueryBus},
    service::Contract,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{fail, run};

#[derive(Serialize, Deserialize, JsonSchema)]
struct Line {
    cents: u32,
    note: Option<String>,
    parts: Vec<Self>,
    size: (u8, u8),
    extra: Value,
}

#[derive(Serialize, Deserialize, JsonSchema)]
struct Paid {
    line: Line,
}

impl Event for Paid {
    const TYPE: &'static str = "order.paid";
}

#[derive(Serialize, Deserialize, JsonSchema)]
struct Print {
    copies: u32,
}

impl Task for Print {
    const TYPE: &'static str = "print";
}

impl TaskWithResult for Print {
    type Output = Vec<String>;
}

#[derive(Serialize, Deserialize, JsonSchema)]
struct Charge {
    cents: u32,
}

impl Request for Charge {
    const METHOD: &'static str = "charge";
    type Reply = bool;
}

async fn charge(request: Charge, _: Context) -> Result<bool, HandlerError> {
    if request.cents == 0 { Err(HandlerError::rejected("ZERO", "no amount")) } else { Ok(true) }
}

async fn connect(codec: Codec) -> Arc<dyn Transport> {
    let transport = postrider::connect("memory://").await.unwrap();
    Defaults::new().naming(Naming::default().prefixed("eu.")).codec(codec).on(&transport)
}

fn contract() -> Contract {
    Contract::new()
        .version("1.4.0")
        .sends_event::<Paid>()
        .sends_task::<Print>()
        .sends_call::<Charge>("billing")
        .sends_call::<Charge>("bank")
        .sends_command::<Charge>()
        .sends_query::<Charge>()
        .describe_event::<Paid>()
        .describe_task_with_result::<Print>()
        .describe_call::<Charge>("billing")
        .describe_command::<Charge>()
        .describe_query::<Charge>()
}

async fn billing(transport: &Arc<dyn Transport>) -> Service {
    let bus = EventBus::new(transport).await.unwrap();
    let paid = Subscription::durable("billing", "paid").on(|_: Paid, _| async { Ok(()) });
    let all = Subscription::ephemeral("screen").on_pattern("order.#", |_, _| async { Ok(()) });
    let print = |_: Print, _| async { Ok(vec!["page".to_owned()]) };
    Service::new("billing", transport)
        .subscription(&bus, paid)
        .subscription(&bus, all)
        .worker(Worker::new(Print::QUEUE).on_result(print))
        .rpc(RpcServer::new("billing").method(charge))
        .rpc(RpcServer::commands("billing").method(charge))
        .rpc(RpcServer::queries("billing").method(charge))
        .contract(contract())
}

fn target<'a>(document: &'a Value, reference: &Value) -> &'a Value {
    document.pointer(&reference["$ref"].as_str().unwrap()[1..]).unwrap()
}

/// Returns the first message of each operation, by its action, its exchange or queue, and its address.
fn messages(document: &Value) -> BTreeMap<String, &Value> {
    let entry = |operation: &Value| {
        let channel = target(document, &operation["channel"]);
        let binding = &channel["bindings"]["amqp"];
        let name = binding["exchange"]["name"].as_str().unwrap_or("queue");
        let (action, address) = (operation["action"].as_str(), channel["address"].as_str());
        let key = format!("{} {name} {}", action.unwrap(), address.unwrap());
        (key, target(document, &operation["messages"][0]))
    };
    document["operations"].as_object().unwrap().values().map(entry).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn prints_the_same_document_as_the_service_has_before_its_start() {
    let service = billing(&connect(Codec::MessagePack).await).await;
    let planned = service.asyncapi().unwrap();
    let running = service.admin("127.0.0.1:0".parse().unwrap()).start().await.unwrap();
    let address = running.admin_address().unwrap().to_string();
    let document: Value = serde_json::from_str(&run(&["asyncapi", &address])).unwrap();
    assert_eq!(document, planned);
    assert_eq!(running.monitor().snapshot().sends.len(), 6);

    assert_eq!(document["info"], json!({ "title": "billing", "version": "1.4.0" }));
    assert_eq!(document["defaultContentType"], "application/msgpack");
    let messages = messages(&document);
    let expected = [
        "receive eu.command_bus commands.charge",
        "receive eu.event_bus order.paid",
        "receive eu.event_bus order.{words2}",
        "receive eu.query_bus queries.charge",
        "receive queue eu.print",
        "receive queue eu.rpc_billing",
        "send eu.command_bus commands.charge",
        "send eu.event_bus order.paid",
        "send eu.query_bus queries.charge",
        "send queue eu.print",
        "send queue eu.rpc_bank",
        "send queue eu.rpc_billing",
    ];
    assert_eq!(messages.keys().collect::<Vec<_>>(), expected);
    // The method of the same name at another service was not described.
    let params = |key: &str| &messages[key]["payload"]["properties"]["params"];
    assert_eq!(params("send queue eu.rpc_bank"), &json!({}));
    assert_eq!(
        target(&document, params("receive queue eu.rpc_billing"))["required"],
        json!(["cents"])
    );
    // The service always writes an optional field, and reads messages without it.
    let has_note = |key: &str| {
        let paid = target(&document, &messages[key]["payload"]["properties"]["data"]);
        let line = target(&document, &paid["properties"]["line"]);
        line["required"].as_array().unwrap().contains(&json!("note"))
    };
    assert!(has_note("send eu.event_bus order.paid"));
    assert!(!has_note("receive eu.event_bus order.paid"));
}

#[tokio::test]
async fn has_messages_without_a_contract_once_they_are_sent_in_their_content_type() {
    let transport = connect(Codec::MessagePack).await;
    let running = Service::new("shop", &transport).start().await.unwrap();
    assert_eq!(running.asyncapi()["operations"], json!({}));
    let json = Defaults::of(&transport).codec(Codec::Json).on(&transport);
    let queue = WorkQueue::new(&json).await.unwrap();
    queue.submit(&Print { copies: 1 }).await.unwrap();
    let document = running.asyncapi();
    assert_eq!(messages(&document)["send queue eu.print"]["contentType"], "application/json");
}

#[test]
fn explains_an_address_without_a_service() {
    assert!(fail(1, &["asyncapi", "no address"]).contains("Service::admin"));
}

mod tag_asyncapi {
    use std::{
        collections::BTreeSet,
        env,
        io::Write,
        process::{Command, Stdio},
    };

    use postrider::core::{
        Address, Binding, ConsumerOptions, Envelope, Message, PublisherExt, PublisherOptions,
        Queue, Topology,
    };

    use super::*;

    /// Returns the errors in a document, and in bodies of its messages.
    fn validate(document: &Value, bodies: &[Value]) -> String {
        let modules =
            env::var("POSTRIDER_ASYNCAPI").expect("the output of scripts/asyncapi-validator");
        let mut node = Command::new("node");
        node.args(["--eval", include_str!("asyncapi.cjs")]).env("NODE_PATH", modules);
        let mut node = node.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let input = json!({ "document": document, "bodies": bodies }).to_string();
        node.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
        let output = node.wait_with_output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    async fn take(transport: &Arc<dyn Transport>, queue: &str) -> Envelope {
        let mut consumer = transport.consumer(queue, ConsumerOptions::default()).await.unwrap();
        let delivery = consumer.recv().await.unwrap().unwrap();
        let envelope = Envelope::clone(delivery.envelope());
        delivery.ack();
        envelope
    }

    /// Returns a message of each pattern, as its client sends it.
    async fn sent_messages() -> Vec<Envelope> {
        let transport = connect(Codec::Json).await;
        let client = RpcClient::new(&transport).await.unwrap();
        let commands = CommandBus::new(&transport).await.unwrap();
        let queries = QueryBus::new(&transport).await.unwrap();
        let events = EventBus::new(&transport).await.unwrap();
        let mut topology = Topology::new().queue(Queue::classic("eu.rpc_billing"));
        for exchange in ["eu.event_bus", "eu.command_bus", "eu.query_bus"] {
            topology = topology.bind(Binding::queue(exchange, "eu.rpc_billing", "#"));
        }
        transport.declare(&topology).await.unwrap();
        let mut consumer =
            transport.consumer("eu.rpc_billing", ConsumerOptions::default()).await.unwrap();
        let line = |parts| Line { cents: 1, note: None, parts, size: (1, 2), extra: json!([7]) };
        events.publish(&Paid { line: line(vec![line(Vec::new())]) }).await.unwrap();
        WorkQueue::new(&transport).await.unwrap().submit(&Print { copies: 2 }).await.unwrap();
        let mut sent = vec![take(&transport, "eu.print").await];
        let request = Charge { cents: 5 };
        let requests = async {
            tokio::join!(
                client.call_with("billing", &request, CallOptions::default()),
                commands.send("order-7", &request),
                queries.ask(&request),
            )
        };
        let receive = async {
            while sent.len() < 5 {
                let delivery = consumer.recv().await.unwrap().unwrap();
                sent.push(Envelope::clone(delivery.envelope()));
                delivery.ack();
            }
        };
        tokio::select! {
            results = requests => panic!("{results:?}"),
            () = receive => sent,
        }
    }

    /// Returns the first reply of a new service, or the last report.
    async fn reply(address: &Address, message: Message) -> Value {
        let transport = connect(Codec::Json).await;
        let _running = billing(&transport).await.start().await.unwrap();
        transport.declare(&Topology::new().queue(Queue::classic("replies"))).await.unwrap();
        let publisher = transport.publisher(PublisherOptions::default()).await.unwrap();
        let message = message.with_reply_to("replies");
        publisher.publish(Envelope::new(address.clone(), message)).await.unwrap();
        loop {
            let body: Value =
                serde_json::from_slice(&take(&transport, "replies").await.message.body).unwrap();
            if body["state"] != "running" {
                return body;
            }
        }
    }

    #[tokio::test]
    #[ignore = "needs Node.js"]
    async fn the_document_is_valid_and_describes_real_messages_and_replies() {
        let document = billing(&connect(Codec::Json).await).await.asyncapi().unwrap();
        let case = |message: &Value, body: &Value| json!({ "schema": format!("{}/payload", message["$ref"].as_str().unwrap()), "body": body });
        let mut bodies = Vec::new();
        for Envelope { address, message, .. } in sent_messages().await {
            let body: Value = serde_json::from_slice(&message.body).unwrap();
            let is_of_address =
                |it: &&Value| target(&document, &it["channel"])["address"] == address.routing_key();
            for operation in
                document["operations"].as_object().unwrap().values().filter(is_of_address)
            {
                bodies.push(case(&operation["messages"][0], &body));
                let described =
                    &target(&document, &operation["messages"][0])["payload"]["properties"];
                let keys =
                    |map: &Value| map.as_object().unwrap().keys().cloned().collect::<BTreeSet<_>>();
                assert_eq!(keys(described), keys(&body));
                let replies = operation["reply"]["messages"].as_array().into_iter().flatten();
                for (described, cents) in replies.zip([5, 0]) {
                    let mut request = message.clone();
                    let text =
                        body.to_string().replace(r#""cents":5"#, &format!(r#""cents":{cents}"#));
                    request.body = text.into();
                    request.deadline = None;
                    bodies.push(case(described, &reply(&address, request).await));
                }
            }
        }
        // In both directions: five messages, a report, and three results and errors.
        assert_eq!(bodies.len(), 2 * (5 + 1 + 3 * 2));
        assert_eq!(validate(&document, &bodies), "");
    }

    #[tokio::test]
    #[ignore = "needs Node.js"]
    async fn the_validator_rejects_broken_documents_and_bodies() {
        let mut document = billing(&connect(Codec::Json).await).await.asyncapi().unwrap();
        let message = document["operations"]["send.print"]["messages"][0]["$ref"].as_str().unwrap();
        let body = json!({ "type": "print", "params": { "copies": "two" } });
        let bodies = [json!({ "schema": format!("{message}/payload"), "body": body })];
        document["operations"]["send.print"]["action"] = "publish".into();
        document["operations"]["receive.print"]["channel"]["$ref"] = "#/channels/gone".into();
        document["channels"]["eu.print"]["bindings"]["amqp"]["is"] = "topic".into();
        let errors = validate(&document, &bodies);
        for error in [
            "send.print/action must be equal to one of the allowed values",
            "#/channels/gone does not exist",
            "bindings/amqp/is must be equal to one of the allowed values",
            "params/copies must be integer",
        ] {
            assert!(errors.contains(error), "no {error} in\n{errors}");
        }
    }
}
