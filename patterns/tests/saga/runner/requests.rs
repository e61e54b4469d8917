//! Sagas that clients start by JSON messages.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use futures_util::FutureExt;
use postrider_core::{
    Address, Consumer, ConsumerOptions, Envelope, Error, ErrorKind, HeaderValue, Message,
    PublisherExt, PublisherOptions, Queue, Topology, Transport,
};
use postrider_patterns::{
    Defaults, HandlerError, headers,
    saga::{
        RunningSagas, SagaStatus, Sagas,
        steps::{Report, StepSaga},
    },
};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::{DAY, SECOND, World, connect, services::Log, wait_for};
use crate::support::test_store::{Point, test_store};

/// A client that only sends and receives JSON.
struct Client {
    transport: Arc<dyn Transport>,
    replies: Consumer,
}

impl Client {
    async fn new(world: &World) -> Self {
        let transport = connect(&world.broker);
        transport.declare(&Topology::new().queue(Queue::exclusive("client"))).await.unwrap();
        let replies = transport.consumer("client", ConsumerOptions::default()).await.unwrap();
        Self { transport, replies }
    }

    async fn send_to(&self, reply_to: &'static str, id: &'static str, body: &Value) {
        let request =
            Message::new(body.to_string()).with_correlation_id(id).with_reply_to(reply_to);
        let publisher = self.transport.publisher(PublisherOptions::default()).await.unwrap();
        let address = Address::exchange("saga_bus", "saga.transactions");
        publisher.publish(Envelope::new(address, request)).await.unwrap();
    }

    async fn send(&self, id: &'static str, body: &Value) {
        self.send_to("client", id, body).await;
    }

    /// Returns the next reply and its correlation ID.
    async fn reply(&mut self) -> (String, Value) {
        let reply = timeout(DAY, self.replies.recv()).await.expect("a reply").unwrap().unwrap();
        let id = reply.message().correlation_id.clone().unwrap().into_owned();
        let body = serde_json::from_slice(&reply.message().body).unwrap();
        reply.ack();
        (id, body)
    }

    async fn report(&mut self) -> Report {
        serde_json::from_value(self.reply().await.1).unwrap()
    }
}

/// Returns the status of the saga, and of each step.
fn statuses(reply: &Value) -> Vec<&str> {
    let steps = reply["steps"].as_array().unwrap().iter();
    let all = [&reply["status"]].into_iter().chain(steps.map(|step| &step["status"]));
    all.map(|status| status.as_str().unwrap()).collect()
}

async fn start(sagas: Sagas) -> RunningSagas {
    sagas.accept_requests(true).start().await.unwrap()
}

fn order(saga_id: &str) -> Value {
    let step = |id: &str, action: &str, compensation: Value| {
        json!({
            "step_id": id,
            "action_name": action,
            "action_data": 7,
            "compensate_data": if compensation.is_null() { json!({}) } else { json!(7) },
            "compensate_name": compensation,
        })
    };
    let steps = [
        step("stock", "shop.reserve", json!("shop.release")),
        step("money", "bank.charge", json!("bank.refund")),
        step("parcel", "shop.ship", Value::Null),
    ];
    json!({ "type": "execute_saga", "saga": { "saga_id": saga_id, "steps": steps } })
}

#[tokio::test(start_paused = true)]
async fn finished_steps_are_compensated_in_reverse_order() {
    let world = World::new().await;
    let (_sagas, mut client) = (start(world.sagas()).await, Client::new(&world).await);
    world.services.reject("ship");
    client.send("1", &order("7")).await;
    let (_, reply) = client.reply().await;
    assert_eq!(statuses(&reply), ["compensated", "compensated", "compensated", "failed"]);
    assert_eq!(reply["error"]["code"], "REFUSED");
    assert_eq!(world.services.log(), ["reserve", "charge", "refund", "release"]);

    world.services.reject("reserve");
    client.send("2", &order("8")).await;
    let (_, reply) = client.reply().await;
    assert_eq!(statuses(&reply), ["failed", "failed", "not_started", "not_started"]);
}

#[tokio::test(start_paused = true)]
async fn retries_and_timeouts_of_steps_are_respected() {
    let world = World::new().await;
    let (_sagas, mut client) = (start(world.sagas()).await, Client::new(&world).await);
    let attempts = Log::default();
    let log = attempts.clone();
    world.services.set("reserve", move || {
        log.push("reserve");
        async { Err(HandlerError::transient("busy")) }
    });
    let mut request = order("7");
    request["saga"]["steps"][0]["max_retries"] = json!(1);
    client.send("1", &request).await;
    assert_eq!(client.report().await.error.unwrap().message(), "busy");
    assert_eq!(attempts.items().len(), 2);

    world.services.set("reserve", || async {
        sleep(60 * SECOND).await;
        Ok("slow".into())
    });
    let mut request = order("8");
    request["saga"]["steps"][0]["timeout"] = json!(1.5);
    client.send("2", &request).await;
    let (_, reply) = client.reply().await;
    assert_eq!(statuses(&reply)[..2], ["compensated", "compensated"]);
    assert_eq!(reply["error"]["class"], "DEADLINE_EXCEEDED");
}

#[tokio::test(start_paused = true)]
async fn a_repeated_request_starts_nothing_but_is_answered() {
    let world = World::new().await;
    let (sagas, mut client) = (start(world.sagas()).await, Client::new(&world).await);
    world.services.set("charge", || async {
        sleep(60 * SECOND).await;
        Ok("slow".into())
    });
    // The second one has the same correlation ID, like a redelivered message.
    for id in ["1", "1", "2"] {
        client.send(id, &order("7")).await;
        sleep(SECOND).await;
    }
    let (first, second) = (client.reply().await, client.reply().await);
    assert_eq!((first.0.as_str(), second.0.as_str()), ("1", "2"));
    assert_eq!(statuses(&first.1), ["completed"; 4]);
    assert_eq!(first.1, second.1);

    client.send("3", &order("7")).await;
    assert_eq!(client.reply().await, ("3".to_owned(), first.1));
    assert_eq!(world.services.log(), ["reserve", "charge", "ship"]);

    let mut other = order("7");
    other["saga"]["steps"][0]["action_data"] = json!(8);
    client.send("4", &other).await;
    let (id, reply) = client.reply().await;
    assert_eq!((id.as_str(), &reply["code"]), ("4", &json!("SAGA_EXISTS")));
    assert_eq!(sagas.status("7").await.unwrap().unwrap().status, SagaStatus::Completed);
}

#[tokio::test(start_paused = true)]
async fn the_reply_is_sent_after_the_first_instance_has_crashed() {
    let world = World::new().await;
    let mut client = Client::new(&world).await;
    let sagas = start(world.sagas()).await;
    world.services.set("charge", || async {
        sleep(5 * SECOND).await;
        Ok("slow".into())
    });
    client.send("1", &order("7")).await;
    wait_for_steps(&sagas, "7", 2).await;
    drop(sagas);
    // It does not accept requests itself.
    let _sagas = world.start().await;
    let (id, reply) = client.reply().await;
    assert_eq!((id.as_str(), statuses(&reply)), ("1", vec!["completed"; 4]));
    assert_eq!(world.services.log(), ["reserve", "charge", "ship"]);
}

#[tokio::test(start_paused = true)]
async fn a_stopped_instance_leaves_requests_to_others() {
    let world = World::new().await;
    let (sagas, mut client) = (start(world.sagas()).await, Client::new(&world).await);
    sagas.stop(SECOND).await;
    client.send("1", &order("7")).await;
    sleep(SECOND).await;
    let queue = client.transport.queue_info("saga_transactions").await.unwrap().unwrap();
    assert_eq!((queue.ready, queue.consumers), (1, 0));
    let _other = start(world.sagas()).await;
    assert_eq!(statuses(&client.reply().await.1), ["completed"; 4]);
}

async fn wait_for_steps(sagas: &RunningSagas, saga_id: &str, steps: usize) {
    while sagas.history(saga_id).await.unwrap().len() < steps {
        sleep(SECOND / 10).await;
    }
}

#[tokio::test(start_paused = true)]
async fn invalid_requests_are_dead_lettered_and_answered() {
    let world = World::new().await;
    let (_sagas, mut client) = (start(world.sagas()).await, Client::new(&world).await);
    let mut dead_letters = client
        .transport
        .consumer("dead_letter_saga_transactions", ConsumerOptions::default())
        .await
        .unwrap();
    let mut twice = order("7");
    twice["saga"]["steps"][1]["step_id"] = json!("stock");
    for (request, code, reason) in [
        (json!([]), "UNDECODABLE", "type"),
        (json!({"type": "execute_step"}), "UNDECODABLE", "execute_saga"),
        (json!({"type": "execute_saga", "saga": {"steps": []}}), "UNDECODABLE", "saga_id"),
        (twice, "INVALID", "step 'stock'"),
        (order(""), "INVALID", "empty"),
        (order(&"7".repeat(2_000)), "INVALID", "maximum is 1019"),
    ] {
        client.send("1", &request).await;
        let (_, reply) = client.reply().await;
        assert_eq!((&reply["status"], &reply["code"]), (&json!("error"), &json!(code)), "{reply}");
        assert!(reply["message"].as_str().unwrap().contains(reason), "{reply}");
        let letter = dead_letters.recv().await.unwrap().unwrap();
        let text = letter.message().headers.get(headers::ERROR_MESSAGE);
        assert_eq!(text.and_then(HeaderValue::as_text), reply["message"].as_str());
        letter.ack();
    }
}

#[tokio::test(start_paused = true)]
async fn replies_to_clients_that_are_gone_are_dropped() {
    let world = World::new().await;
    let (sagas, client) = (start(world.sagas()).await, Client::new(&world).await);
    client.send_to("gone", "1", &order("7")).await;
    wait_for_steps(&sagas, "7", 1).await;
    wait_for(&sagas, "7", SagaStatus::Completed).await;
    sleep(SECOND).await;
    assert_eq!(world.store().messages(0, 10).await.unwrap(), []);
}

#[tokio::test(start_paused = true)]
async fn clients_can_ask_for_the_status() {
    let world = World::new().await;
    let (_sagas, mut client) =
        (start(world.sagas().max_active(1)).await, Client::new(&world).await);
    world.services.set("charge", || async {
        sleep(60 * SECOND).await;
        Err(HandlerError::rejected("NO_MONEY", "declined"))
    });
    world.services.reject("release");
    for (id, expected) in [
        ("7", ["running", "completed", "running", "not_started"]),
        ("8", ["pending", "not_started", "not_started", "not_started"]),
        ("7", ["stuck", "compensating", "failed", "not_started"]),
    ] {
        client.send_to("", "1", &order(id)).await;
        sleep(if expected[0] == "stuck" { 600 * SECOND } else { SECOND }).await;
        client.send("2", &json!({"type": "saga_status", "saga_id": id})).await;
        let (_, reply) = client.reply().await;
        assert_eq!(statuses(&reply), expected, "{reply}");
        let problem = reply["problem"].as_str().unwrap_or_default();
        assert_eq!(problem.contains("shop.release"), expected[0] == "stuck", "{reply}");
    }
    client.send("3", &json!({"type": "saga_status", "saga_id": "9"})).await;
    assert_eq!(client.reply().await.1["code"], "NOT_FOUND");
}

#[tokio::test(start_paused = true)]
async fn requests_wait_while_the_store_is_unavailable() {
    let world = World::new().await;
    let is_down = Arc::new(AtomicBool::new(false));
    let hook = {
        let is_down = Arc::clone(&is_down);
        move |_: Point| {
            let down = || Err(Error::new(ErrorKind::Unavailable, "commit", "the database is down"));
            std::future::ready(if is_down.load(Relaxed) { down() } else { Ok(()) }).boxed()
        }
    };
    let store = test_store(world.store.clone(), hook);
    let (_sagas, mut client) = (start(world.sagas_with(&store)).await, Client::new(&world).await);
    is_down.store(true, Relaxed);
    client.send("1", &order("7")).await;
    sleep(600 * SECOND).await;
    assert_eq!(world.services.log(), [""; 0]);
    is_down.store(false, Relaxed);
    assert_eq!(statuses(&client.reply().await.1), ["completed"; 4]);
}

#[tokio::test(start_paused = true)]
async fn a_request_that_is_revoked_during_its_commit_runs_one_saga() {
    for slow in [Point::BeforeCommit, Point::AfterCommit] {
        let world = World::new().await;
        world.broker.set_consumer_timeout(6 * SECOND);
        let is_armed = Arc::new(AtomicBool::new(false));
        let hook = {
            let is_armed = Arc::clone(&is_armed);
            move |point: Point| {
                let is_slow = point == slow && is_armed.swap(false, Relaxed);
                sleep(u32::from(is_slow) * 8 * SECOND).map(Ok).boxed()
            }
        };
        let store = test_store(world.store.clone(), hook);
        let (_sagas, mut client) =
            (start(world.sagas_with(&store)).await, Client::new(&world).await);
        sleep(SECOND / 7).await;
        is_armed.store(true, Relaxed);
        client.send("1", &order("7")).await;
        assert_eq!(statuses(&client.reply().await.1), ["completed"; 4], "{slow:?}");
        assert_eq!(world.services.log(), ["reserve", "charge", "ship"], "{slow:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn clients_do_not_receive_the_saga_of_another_tenant() {
    let world = World::new().await;
    let other = Defaults::new().tenant("other").on(&connect(&world.broker));
    let other = Sagas::new(&other, &world.store()).start().await.unwrap();
    let steps: StepSaga = serde_json::from_value(order("7")["saga"].take()).unwrap();
    other.run::<()>(StepSaga::NAME, "7", &steps).await.unwrap();

    let (_sagas, mut client) = (start(world.sagas()).await, Client::new(&world).await);
    let status = json!({"type": "saga_status", "saga_id": "7"});
    for (request, code) in [(order("7"), "SAGA_EXISTS"), (status, "NOT_FOUND")] {
        client.send("1", &request).await;
        assert_eq!(client.reply().await.1["code"], code);
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_with_the_same_steps_in_another_order_is_refused() {
    let world = World::new().await;
    let (_sagas, mut client) = (start(world.sagas()).await, Client::new(&world).await);
    let mut request = order("7");
    client.send("1", &request).await;
    client.report().await;
    request["saga"]["steps"].as_array_mut().unwrap().reverse();
    client.send("2", &request).await;
    assert_eq!(client.reply().await.1["code"], "SAGA_EXISTS");
}
