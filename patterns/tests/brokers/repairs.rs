//! A bad deploy and its repair, and changes of waiting tasks, on any broker.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::try_join_all;
use postrider_patterns::{
    ChangeOutcome, Context, DeadLetterFilter, DeadLetters, HandlerError, Jitter, RedriveOptions,
    RetryPolicy, RpcServer, RunningService, Saga, SagaClient, Sagas, Service, StoredStatus,
    SubmitOptions, Task, TaskWithResult, WorkQueue, Worker,
    operations::{RepairOptions, SagaRepair},
    saga::{SagaFilter, SagaQuery, TaskStep},
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::scenarios::{Outcome, Stage};

const PAUSE: Duration = Duration::from_millis(200);
const HOUR: Duration = Duration::from_secs(3_600);

#[derive(Serialize, Deserialize)]
struct Pack(u64);

impl Task for Pack {
    const TYPE: &'static str = "pack";
}

impl TaskWithResult for Pack {
    type Output = u64;
}

impl TaskStep for Pack {
    type Value = u64;
}

/// How often each effect has happened.
type Ledger = Arc<Mutex<BTreeMap<(&'static str, u64), u32>>>;

/// Each order meets one bug of the broken release.
async fn order(saga: Saga, order: u64, is_broken: bool) -> Result<(), HandlerError> {
    saga.call_named::<()>("bank", "charge", &order).undo_named("refund", &order).await?;
    saga.signal::<()>("paid").await?;
    match order % 6 {
        0 => assert!(!is_broken, "a bug in the function"),
        1 => saga.call_named("bank", "invoice", &order).await?,
        2 => saga.call_named("bank", "panics", &order).retries(0).await?,
        3 => saga.call_named("depot", "ship", &order).retries(0).await?,
        4 => drop(saga.task(&Pack(order)).await?),
        _ if is_broken => drop(saga.call_named::<String>("bank", "number", &order).await?),
        _ => drop(saga.call_named::<u64>("bank", "number", &order).await?),
    }
    Ok(())
}

async fn deploy(
    stage: &Stage,
    ledger: &Ledger,
    is_broken: bool,
) -> postrider_core::Result<RunningService> {
    let book = |name: &'static str, reply: Value| {
        let ledger = Arc::clone(ledger);
        move |order: u64, _: Context| {
            assert!(!(is_broken && name == "panics"), "a bug in a handler");
            *ledger.lock().unwrap().entry((name, order)).or_default() += 1;
            std::future::ready(Ok(reply.clone()))
        }
    };
    let serve = |name, methods: &[&'static str]| {
        let add = |server: RpcServer, &name: &&'static str| {
            server.method_named(
                name,
                book(name, if name == "number" { json!(7) } else { Value::Null }),
            )
        };
        methods.iter().fold(RpcServer::new(name), add).idempotent_with(&stage.store)
    };
    let methods = ["charge", "refund", "panics", "number", "invoice"];
    let pack = async move |Pack(order), _| {
        if is_broken {
            Err(HandlerError::unsupported("a bug").with_code("NOT_CONFIGURED"))
        } else {
            Ok(order)
        }
    };
    let sagas = Sagas::new(&stage.transport, &stage.store)
        .on("order", move |saga, it| order(saga, it, is_broken));
    let service = Service::new("shop", &stage.transport)
        .store(&stage.store)
        .rpc(serve("bank", &methods[..5 - usize::from(is_broken)]))
        .worker(
            Worker::new("pack")
                .store(&stage.store)
                .on_result(move |task, context| async move { pack(task, context).await }),
        )
        .with_sagas(sagas.hold_failures(HOUR));
    if is_broken { service } else { service.rpc(serve("depot", &["ship"])) }.start().await
}

pub(super) async fn bad_deploy(stage: Stage, orders: u64) -> Outcome {
    let (ledger, client) = (Ledger::default(), SagaClient::new(&stage.store).on(&stage.transport));
    let ids: Vec<_> = (0..orders).map(|order| format!("order-{order}")).collect();
    let good = deploy(&stage, &ledger, false).await?;
    let starter = Sagas::new(&stage.transport, &stage.store)
        .on("order", |saga, it| order(saga, it, false))
        .start()
        .await?;
    for (id, order) in ids.iter().zip(0_u64..) {
        starter.start_saga("order", id, &order).await?;
    }
    starter.stop(HOUR).await;
    good.stop().await;

    let broken = deploy(&stage, &ledger, true).await?;
    try_join_all(ids.iter().map(|id| client.signal(id, "paid", &()))).await?;
    while client.counts().await?.stuck < orders {
        assert_eq!(client.counts().await?.compensated, 0);
        sleep(PAUSE).await;
    }
    broken.stop().await;

    let fixed = deploy(&stage, &ledger, false).await?;
    let letters = DeadLetters::of(&stage.transport, stage.naming.task_queue("pack"));
    assert_eq!(
        letters.redrive(&DeadLetterFilter::all(), RedriveOptions::default()).await?.failed,
        0
    );
    let held = client.select(&SagaQuery::new(SagaFilter::Held, 1)).await?;
    assert_eq!(held.repair(&SagaRepair::Retry, &RepairOptions::default()).await?.left, 0);
    while client.counts().await?.unfinished() > 0 {
        sleep(PAUSE).await;
    }
    fixed.stop().await;

    assert_eq!(client.counts().await?.completed, orders);
    let ledger = ledger.lock().unwrap();
    assert!(ledger.iter().all(|((name, _), times)| *name != "refund" && *times == 1), "{ledger:?}");
    assert_eq!(ledger.keys().filter(|it| it.0 == "charge").count() as u64, orders);
    Ok(())
}

/// A delayed task runs now, fails, and its retry runs now with another payload.
pub(super) async fn changed_task(stage: Stage) -> Outcome {
    let pack = async |Pack(number), context: Context| match number {
        0 => Err(HandlerError::transient("empty")),
        _ => Ok(number + u64::from(context.attempt())),
    };
    let hourly =
        RetryPolicy::never().with_delayed(1).with_delay(HOUR, 1.0, HOUR).with_jitter(Jitter::None);
    let worker = Worker::new("pack")
        .store(&stage.store)
        .retry(hourly)
        .on_result(pack)
        .start(&stage.transport)
        .await?;
    let queue = WorkQueue::builder(&stage.transport).store(&stage.store).connect().await?;
    let (tasks, options) = (queue.tasks()?, SubmitOptions::default().stored().with_delay(HOUR));
    let id = queue.submit_with(&Pack(0), options).await?;
    assert_eq!(tasks.run_now(&id).await?, ChangeOutcome::Changed);
    while tasks.get(&id).await?.unwrap().status != StoredStatus::Retrying {
        sleep(PAUSE).await;
    }
    assert_eq!(tasks.replace(&id, &Pack(10)).await?, ChangeOutcome::Changed);
    assert_eq!(
        tasks.reschedule(&id, stage.store.timestamp() + PAUSE).await?,
        ChangeOutcome::Changed
    );
    assert_eq!(tasks.result::<u64>(&id).await?, 12);
    worker.stop(HOUR).await;
    Ok(())
}
