//! Sagas whose steps need nothing but queues, and those that need more than the broker has.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use postrider_core::{Capability, Delay};
use postrider_patterns::{
    Event, HandlerError, Request, Saga, SagaClient, Sagas, Service, Store, SubmitOptions, Task,
    TaskWithResult, Worker,
    saga::{SagaInfo, SagaInput, SagaStatus, TaskStep},
};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::scenarios::{Outcome, Stage};

#[derive(Serialize, Deserialize)]
struct Pack(u32);

impl Task for Pack {
    const TYPE: &'static str = "pack";
}

impl TaskWithResult for Pack {
    type Output = u32;
}

impl TaskStep for Pack {
    type Value = u32;
}

impl Event for Pack {
    const TYPE: &'static str = "packed";
}

impl Request for Pack {
    const METHOD: &'static str = "unpack";
    type Reply = ();
}

impl SagaInput for Pack {
    const NAME: &'static str = "packing";
    type Output = u32;
}

/// The ID of each saga whose reservation was undone, and a line for each run of the step before the last.
type Undone = Arc<Mutex<Vec<String>>>;

/// The input names the last step.
async fn order(saga: Saga, last: String, undone: Undone) -> Result<u32, HandlerError> {
    if last == "first_call" {
        return saga.call_named("bank", "charge", &()).await;
    }
    let id = saga.id().to_owned();
    let (saga_id, counted) = (id.clone(), Arc::clone(&undone));
    let release = move |_| {
        undone.lock().unwrap().push(id.clone());
        async { Ok(()) }
    };
    saga.run("reserve", |_| async { Ok(()) }).undo_run(release).await?;
    let packed = saga.child(&Pack(saga.signal("paid").await?)).await?;
    let note = move |_| {
        counted.lock().unwrap().push(format!("before {saga_id}"));
        async { Ok(()) }
    };
    saga.run("note", note).await?;
    match &*last {
        "fail" => return Err(HandlerError::rejected("PLANNED", "it fails")),
        "call" => saga.call_named("bank", "charge", &()).await?,
        "undo" => drop(saga.task(&Pack(1)).undo_at("bank", &Pack(1)).await?),
        "event" => saga.publish(&Pack(1)).await?,
        "delay" => {
            let later = SubmitOptions::default().with_delay(Duration::from_secs(1));
            saga.task(&Pack(1)).options(later).await?;
        }
        _ => {}
    }
    Ok(packed)
}

async fn outcome(store: &Arc<dyn Store>, id: &str) -> SagaInfo {
    loop {
        let saga = SagaClient::new(store).status(id).await.unwrap().unwrap();
        if saga.status.is_final() || saga.status == SagaStatus::Stuck {
            return saga;
        }
        sleep(Duration::from_millis(20)).await;
    }
}

pub(super) async fn run(Stage { transport, store, .. }: Stage) -> Outcome {
    let undone = Undone::default();
    let noted = Arc::clone(&undone);
    let sagas = Sagas::new(&transport, &store)
        .on("order", move |saga, last| order(saga, last, Arc::clone(&noted)))
        .function(|saga: Saga, pack: Pack| async move { saga.task(&pack).await });
    let handle = sagas.handle();
    let worker = Worker::new("pack").store(&store).on_result(async |Pack(n), _| Ok(n * 2));
    let service = Service::new("shop", &transport).worker(worker).with_sagas(sagas).start().await?;
    let sagas = handle.get().await?;
    let place = async |last: &str| {
        sagas.start_saga("order", last, &last).await.unwrap();
        SagaClient::new(&store).signal(last, "paid", &7).await.unwrap();
        outcome(&store, last).await
    };
    assert_eq!(place("none").await.result.unwrap()?, 14);
    assert_eq!(place("fail").await.status, SagaStatus::Compensated);

    let broker = transport.capabilities();
    let has_calls = broker.has(Capability::TemporaryQueues);
    if !has_calls {
        let refusal = Sagas::new(&transport, &store).accept_requests(true).start().await.err();
        assert!(refusal.is_some_and(|it| it.message().contains("`temporary_queues`")));
    }
    for (last, capability, is_supported) in [
        ("first_call", "temporary_queues", has_calls),
        ("call", "temporary_queues", has_calls),
        ("undo", "temporary_queues", has_calls),
        ("event", "bindings", has_calls || broker.has_bindings()),
        ("delay", "delayed_publish", broker.delayed_publish != Delay::None),
    ] {
        if !is_supported {
            let saga = place(last).await;
            let problem = saga.problem.as_deref().unwrap_or_default();
            assert!(problem.contains(&format!("`{capability}`")), "{saga:?}");
            SagaClient::new(&store).retry(last).await.unwrap();
        }
    }
    sleep(Duration::from_secs(1)).await;
    let mut lines = undone.lock().unwrap().clone();
    assert!(
        lines.iter().all(|line| lines.iter().filter(|it| *it == line).count() == 1),
        "{lines:?}"
    );
    lines.retain(|line| !line.starts_with("before"));
    assert_eq!(lines, ["fail"]);
    drop(sagas);
    service.stop().await;
    Ok(())
}
