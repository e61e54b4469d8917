//! Sagas in every status, and each command that can wait for one.

mod functions;
mod shop;

use std::{sync::Arc, time::Duration};

use postrider::{
    ErrorClass, HandlerError, Naming, Sagas, Store, Transport,
    core::{Address, Env, Envelope, Message, PublisherExt, PublisherOptions, Queue, Topology},
    saga::{
        Outcome, SagaClient,
        SagaStatus::{self, Compensated, Compensating, Completed, Running, Stuck},
        steps::StepSaga,
    },
};
use serde_json::{Value, json};

use self::{functions::declined, shop::Shop};
use crate::{
    outbox::wait_until_empty,
    support::{CENTURY, TIMEOUT, assert_past, connect, past, receive, wait_until},
};

/// The ID, function, status and number of journal entries of each saga that [`write()`] leaves.
const STORED: [(&str, &str, SagaStatus, usize); 14] = [
    ("completed", "order", Completed, 5),
    ("cancelled", "order", Compensated, 5),
    ("waiting", "order", Running, 3),
    ("signalled", "order", Running, 3),
    ("cancelling", "order", Running, 3),
    ("sleeping", "remind", Running, 1),
    ("errors", "survive_errors", Running, 14),
    ("compensated", "decline", Compensated, 3),
    ("compensating", "decline", Compensating, 2),
    ("stuck-undo", "decline", Stuck, 2),
    ("skipped", "decline", Compensating, 2),
    ("stuck-step", "print", Stuck, 2),
    ("answered", "print", Running, 2),
    ("requested", StepSaga::NAME, Running, 2),
];

pub(crate) async fn write(store: &Arc<dyn Store>) {
    let transport = connect(past());
    let _shop = Shop::start(&transport, false).await;
    // By the clock of the store, a short lease from the past has expired at once.
    let sagas = Sagas::new(&transport, store).accept_requests(true).lease(CENTURY);
    let sagas =
        functions::register(sagas.hold_failures(Duration::ZERO), false).start().await.unwrap();
    for (id, name, ..) in STORED {
        match id {
            "requested" => request_step_saga(&transport).await,
            _ => sagas.start_saga(name, id, &input(id)).await.unwrap(),
        }
    }
    sagas.signal("completed", "paid", &100).await.unwrap();
    wait_for(&sagas, "cancelled", Running, 3).await;
    sagas.cancel("cancelled", "too late").await.unwrap();
    for (id, _, status, entries) in STORED {
        let needs_command = matches!(id, "skipped" | "answered");
        wait_for(&sagas, id, if needs_command { Stuck } else { status }, entries).await;
    }
    wait_until_empty(store).await;
    sagas.stop(TIMEOUT).await;

    // Without an instance, the commands stay in the store.
    let client = SagaClient::new(store);
    client.signal("signalled", "paid", &200).await.unwrap();
    client.cancel("cancelling", "too late").await.unwrap();
    client.skip("skipped", 0).await.unwrap();
    client.answer("answered", 1, &"by hand").await.unwrap();
}

pub(crate) async fn resume(store: &Arc<dyn Store>, env: &Env) {
    assert_stored(&SagaClient::new(store)).await;

    let transport = connect(env.clone());
    transport.declare(&Topology::new().queue(Queue::durable("reports"))).await.unwrap();
    let shop = Shop::start(&transport, true).await;
    let sagas = functions::register(Sagas::new(&transport, store), true);
    assert_eq!(sagas.verify().await.unwrap(), []);
    let sagas = sagas.start().await.unwrap();
    // A repeated start must recognize its saga.
    for (id, name, ..) in STORED {
        sagas.start_saga(name, id, &input(id)).await.unwrap();
    }
    for id in ["waiting", "errors"] {
        sagas.signal(id, "paid", &300).await.unwrap();
    }
    for id in ["stuck-undo", "stuck-step"] {
        sagas.retry(id).await.unwrap();
    }
    for (id, ..) in STORED {
        let info = async || sagas.status(id).await.unwrap().expect(id);
        wait_until(&format!("the saga '{id}' ends"), async || info().await.status.is_final()).await;
        assert_eq!(info().await.result, Some(outcome(id)), "{id}");
    }
    let remaining_calls = [
        "cancelling: release",
        "compensating: slow",
        "requested: slow",
        "signalled: ship",
        "stuck-undo: broken",
        "waiting: ship",
    ];
    assert_eq!(shop.calls(), remaining_calls);

    let reply = receive(&transport, "reports").await;
    assert_eq!(reply.correlation_id.as_deref(), Some("request-7"));
    let report: Value = serde_json::from_slice(&reply.body).unwrap();
    assert_eq!([&report["status"], &report["steps"][1]["step_id"]], ["completed", "b"]);
    sagas.stop(TIMEOUT).await;
}

fn input(id: &str) -> Value {
    match id {
        "sleeping" => json!(2),
        "compensated" => json!("release"),
        "compensating" => json!("slow"),
        "stuck-undo" | "skipped" => json!("broken"),
        "requested" => {
            let step = |step_id, action| {
                json!({
                    "step_id": step_id, "action_name": action, "action_data": id, "max_retries": 5,
                    "compensate_name": "shop.release", "compensate_data": id, "timeout": 90.5,
                })
            };
            json!({ "steps": [step("a", "shop.reserve"), step("b", "shop.slow")] })
        }
        _ => Value::Null,
    }
}

fn outcome(id: &str) -> Outcome {
    match id {
        "completed" => Ok(json!(100)),
        "signalled" => Ok(json!(200)),
        "waiting" => Ok(json!(300)),
        "sleeping" => Ok(json!(2)),
        "errors" => Ok(json!(13)),
        // Step 1 of the same run, after one refusal.
        "stuck-step" => Ok(json!("run/1/1")),
        "answered" => Ok(json!("by hand")),
        "requested" => Ok(Value::Null),
        "cancelled" | "cancelling" => Err(HandlerError::new(ErrorClass::Cancelled, "too late")),
        _ => Err(declined()),
    }
}

/// Starts a saga by a message, so that it stores a reply address.
async fn request_step_saga(transport: &Arc<dyn Transport>) {
    let saga = json!({ "saga_id": "requested", "steps": input("requested")["steps"] });
    let request = Message::new(json!({ "type": "execute_saga", "saga": saga }).to_string())
        .with_content_type("application/json")
        .with_reply_to("reports")
        .with_correlation_id("request-7");
    let address = Address::exchange(Naming::default().saga_exchange(), "saga.execute");
    let publisher = transport.publisher(PublisherOptions::default()).await.unwrap();
    publisher.publish(Envelope::new(address, request)).await.unwrap();
}

async fn wait_for(client: &SagaClient, id: &str, status: SagaStatus, entries: usize) {
    wait_until(&format!("the saga '{id}' is {status:?} with {entries} entries"), async || {
        client.status(id).await.unwrap().is_some_and(|info| info.status == status)
            && client.history(id).await.unwrap().len() == entries
    })
    .await;
}

async fn assert_stored(client: &SagaClient) {
    for (id, name, status, entries) in STORED {
        let listed = client.list(Some(status), "", STORED.len()).await.unwrap();
        let info = listed.into_iter().find(|info| info.id == id).expect(id);
        let journal = client.history(id).await.unwrap();
        assert_eq!((&*info.name, journal.len()), (name, entries), "{id}");
        assert_eq!(info.result, status.is_final().then(|| outcome(id)), "{id}");
        assert_eq!(info.ended_at.is_some(), status.is_final(), "{id}");
        assert_eq!(info.stuck_since.is_some(), status == Stuck, "{id}");
        assert_eq!(info.problem.is_some_and(|it| it.contains("declined")), status == Stuck, "{id}");
        let times = journal.iter().map(|entry| entry.at).chain([info.started_at]);
        times.chain(info.ended_at).chain(info.stuck_since).for_each(assert_past);
    }
    // A replay does not compare these options.
    let step = &client.history("waiting").await.unwrap()[0].steps[0];
    assert_eq!((step.retries, step.timeout), (Some(5), Some(Duration::from_millis(90_500))));
}
