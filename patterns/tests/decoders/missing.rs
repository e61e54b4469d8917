//! Envelopes of other systems at a consumer without their decoder.

use std::{collections::BTreeMap, future::ready};

use postrider_core::{Address, Message};
use postrider_patterns::{Task, Worker};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Value, json};

use super::reading::{assert_data, no_decoder, read};
use crate::support::{Patterns, World, publish, tests, wait_for_dead_letters};

tests! {
    in_memory:
        events_are_refused_instead_of_emptied,
        tasks_are_refused_instead_of_emptied,
        bodies_that_lose_nothing_are_read;
}

const MASS_TRANSIT: &str =
    r#"{"messageId":"1","messageType":["urn:message:A:B"],"message":{"email":"a"}}"#;
const CLOUD_EVENT: &str = r#"{"specversion":"1.0","type":"user","id":"1","data":{"email":"a"}}"#;
const NEST: &str = r#"{"pattern":"user","data":{"email":"a"}}"#;
const CELERY: &str = r#"[[],{"email":"a"},{"callbacks":null,"errbacks":null}]"#;

#[derive(Serialize, Deserialize)]
struct User {
    #[serde(alias = "messageId", skip_serializing)]
    #[expect(dead_code, reason = "a field that envelopes have too")]
    id: Option<String>,
    email: Option<String>,
}

impl Task for User {
    const TYPE: &'static str = "user";
    const QUEUE: &'static str = "users";
}

#[derive(Serialize, Deserialize)]
struct Flat<T> {
    #[serde(flatten)]
    inner: T,
}

#[derive(Serialize, Deserialize)]
struct Declared {
    message: Option<User>,
}

async fn check<T: Serialize + DeserializeOwned>(
    world: &World,
    body: &'static str,
    expected: Result<Value, &str>,
) {
    assert_data(read::<T>(world, no_decoder, Message::new(body)).await, expected);
}

async fn events_are_refused_instead_of_emptied(world: &World) {
    for (body, advice) in [
        (MASS_TRANSIT, "decoder::MassTransit"),
        (r#"{"specversion":"1.0","id":"1","data_base64":"e30="}"#, "decoder::CloudEvents"),
        (r#"{"specversion":"1.0","data":null,"data_base64":"e30="}"#, "decoder::CloudEvents"),
        (CELERY, "decoder::Celery"),
        (r#"{"task":"user","id":"1","args":["a"],"kwargs":{}}"#, "decoder::Celery"),
        (r#"{"TopicArn":"users","Message":"{}"}"#, "Amazon SNS; write a `Decoder`"),
    ] {
        check::<User>(world, body, Err(advice)).await;
        check::<Flat<User>>(world, body, Err(advice)).await;
        check::<Option<String>>(world, body, Err(advice)).await;
    }
    check::<User>(world, r#"{"region":"a","detail":{"email":"a"}}"#, Err("inside `detail`")).await;
}

async fn tasks_are_refused_instead_of_emptied(world: &World) {
    let transport = world.transport().await;
    let worker = Worker::new("users").concurrency(1).on(|_: User, _| ready(Ok(())));
    let _running = worker.start(&transport).await.unwrap();
    let cases = [
        (Message::new(CLOUD_EVENT), "decoder::CloudEvents"),
        (Message::new(CLOUD_EVENT.replace("email", "id")), "decoder::CloudEvents"),
        (Message::new(NEST).with_type("user"), "decoder::NestJs"),
        (Message::new(MASS_TRANSIT), "decoder::MassTransit"),
        (Message::new(CELERY).with_header("task", "user"), "decoder::Celery"),
    ];
    for (message, _) in &cases {
        publish(&*transport, Address::queue("users"), message.clone()).await;
    }
    let letters = wait_for_dead_letters(&world.dead_letters(&transport, "users"), 5).await;
    for (letter, (_, advice)) in letters.iter().zip(cases) {
        assert!(letter.error().unwrap().contains(advice), "{letter:?}");
    }
}

async fn bodies_that_lose_nothing_are_read(world: &World) {
    let user = json!({"email": "a"});
    for body in [
        CLOUD_EVENT,
        NEST,
        r#"{"messageType":"greeting","message":"hello","email":"a"}"#,
        r#"{"task":"greet","args":[1],"email":"a"}"#,
        r#"{"detail":{"id":"1"},"email":"a"}"#,
    ] {
        check::<User>(world, body, Ok(user.clone())).await;
    }
    check::<Declared>(world, MASS_TRANSIT, Ok(json!({"message": user}))).await;
    check::<Flat<Declared>>(world, MASS_TRANSIT, Ok(json!({"message": user}))).await;
    check::<()>(world, MASS_TRANSIT, Ok(Value::Null)).await;
    let whole = |body: &str| Ok(body.parse().unwrap());
    check::<Value>(world, MASS_TRANSIT, whole(MASS_TRANSIT)).await;
    check::<Flat<BTreeMap<String, Value>>>(world, MASS_TRANSIT, whole(MASS_TRANSIT)).await;
    check::<(Value, User, Value)>(world, CELERY, whole(CELERY)).await;
}
