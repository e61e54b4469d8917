//! A service in so much trouble that the optional parts of its JSON are present.

use std::{future::pending, sync::Arc, time::Duration};

use postrider::{
    Aggregate, Changes, Context, Entity, Event, HandlerError, Limit, OutboxRelay, Projection,
    Recorded, Repository, RpcServer, RunningService, Saga, Sagas, Schedule, Scheduler, Schedules,
    Service, Store, SubmitOptions, Task, TaskWithResult, Tasks, Transport, WorkQueue, Worker,
    core::{Address, Envelope, HeaderValue, Message},
    outbox::UnpublishedMessage,
    saga::{SagaClient, SagaStatus},
    schedule::Overlap,
    sealed::{Keyring, Keys},
    service::PartSnapshot,
    store::Tenant,
    work_queue::ParkedTasks,
};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;
use tokio::time::{sleep, timeout};

use super::errands;
use crate::messages::refusing_transport;

#[derive(Serialize, Deserialize)]
struct Print(String);

impl Task for Print {
    const TYPE: &'static str = "print";
}

impl TaskWithResult for Print {
    type Output = u32;
}

/// No worker handles it.
#[derive(Serialize, Deserialize)]
struct Report;

impl Task for Report {
    const TYPE: &'static str = "report";
}

#[derive(Serialize, Deserialize)]
pub(super) struct Paid;

impl Event for Paid {
    const TYPE: &'static str = "order.paid";
}

#[derive(Default)]
struct Order;

impl Aggregate for Order {
    const TYPE: &'static str = "order";
    type Event = Paid;

    fn apply(&mut self, _: &Paid) {}
}

pub(crate) async fn until(what: &str, is_true: impl AsyncFn() -> bool) {
    let poll = async {
        while !is_true().await {
            sleep(Duration::from_millis(20)).await;
        }
    };
    assert!(timeout(Duration::from_secs(60), poll).await.is_ok(), "timed out waiting until {what}");
}

fn refusal() -> HandlerError {
    HandlerError::rejected("NO_PAPER", "the printer has no paper")
}

/// Returns a message with each property and each type of header.
pub(super) fn full_message(transport: &Arc<dyn Transport>) -> Message {
    let (now, day) = (transport.env().timestamp(), Duration::from_secs(86_400));
    let values = vec![
        HeaderValue::Bool(true),
        HeaderValue::Int(7),
        HeaderValue::Float(0.5),
        HeaderValue::Text("text".into()),
        HeaderValue::Bytes(vec![255].into()),
        HeaderValue::Timestamp(now),
        HeaderValue::Map([("a", 1)].into_iter().collect()),
    ];
    Message::new("7")
        .with_message_id("full")
        .with_correlation_id("correlation")
        .with_causation_id("cause")
        .with_reply_to("replies")
        .with_content_type("application/json")
        .with_type("invoice")
        .with_timestamp(now)
        .with_ttl(day)
        .with_priority(3)
        .with_key("key")
        .with_deadline(now + day)
        .with_header("x-values", HeaderValue::List(values))
}

fn worker() -> Worker {
    let print = |Print(text), context: Context| async move {
        match &*text {
            "failing" => Err(refusal()),
            "endless" => {
                context.progress(0.5, "page 1");
                pending().await
            }
            _ => Ok(1),
        }
    };
    Worker::new("print").on_result(print).limit(Limit::at_once(1))
}

fn sagas(transport: &Arc<dyn Transport>, store: &Arc<dyn Store>) -> Sagas {
    async fn declined(saga: Saga, (): ()) -> Result<(), HandlerError> {
        saga.call_named::<()>("stock", "reserve", &7).undo_named("release", &7).await?;
        saga.call_named("stock", "ship", &7).await
    }
    async fn failing(saga: Saga, (): ()) -> Result<(), HandlerError> {
        let saga = saga.pivot();
        saga.run("label", |_| async { Err::<(), _>(HandlerError::transient("busy")) }).await;
        Ok(())
    }
    errands::add(Sagas::new(transport, store).on("declined", declined).on("failing", failing))
}

fn stock(store: &Arc<dyn Store>) -> RpcServer {
    RpcServer::new("stock")
        .method_named("reserve", |_: u64, _: Context| async { Ok(()) })
        .method_named("release", |_: u64, _: Context| async { Ok(()) })
        .method_named("ship", |_: u64, _: Context| async { Err::<(), _>(refusal()) })
        .idempotent_with(store)
}

fn scheduler(store: &Arc<dyn Store>) -> Scheduler {
    let reports = Schedule::every("reports", Duration::from_millis(500))
        .submit_with(SubmitOptions::default().stored(), |_| Report)
        .overlap(Overlap::Skip);
    Scheduler::new(store).schedule(reports)
}

pub(super) struct Shop {
    pub(super) service: RunningService,
    pub(super) store: Arc<dyn Store>,
    pub(super) store_url: String,
    /// The IDs of a task that is done, one that has failed, one that runs, and one that is parked.
    pub(super) tasks: Vec<String>,
    pub(super) folder: TempDir,
}

impl Shop {
    pub(super) async fn start(transport: &Arc<dyn Transport>) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let store_url = format!("sqlite:{}", folder.path().join("shop.db").display());
        let store = postrider::store(&store_url).await.unwrap();
        let mut order = Entity::<Order>::new("7");
        order.record(Paid);
        Repository::new(&store).save(&mut order).await.unwrap();
        set_aside(&store, full_message(transport), 1).await;
        add_subjects(&store).await;

        let sagas = sagas(transport, &store).start().await.unwrap();
        let project = |_: Vec<Recorded<Paid>>, _: Changes| async { Err(refusal()) };
        let service = Service::new("shop", transport)
            .store(&store)
            .worker(worker())
            .rpc(stock(&store))
            .sagas(&sagas)
            .projection(Projection::new("sales", &store).on(project))
            .scheduler(scheduler(&store))
            .outbox(OutboxRelay::new(&store))
            .stop_deadline(Duration::ZERO)
            .admin(([127, 0, 0, 1], 0).into());
        let service = service.start().await.unwrap();
        for name in ["declined", "failing"] {
            sagas.start_saga(name, name, &()).await.unwrap();
        }
        errands::start(&sagas).await;
        remove_a_dead_letter(transport, &service).await;
        let tasks = submit(transport, &store).await;
        let shop = Self { service, store, store_url, tasks, folder };
        shop.wait_for_the_store(transport).await;
        shop.wait_for_the_snapshot().await;
        shop
    }

    async fn wait_for_the_store(&self, transport: &Arc<dyn Transport>) {
        let (store, sagas) = (&self.store, SagaClient::new(&self.store));
        until("a saga is compensated", async || {
            sagas.status("declined").await.unwrap().unwrap().status == SagaStatus::Compensated
        })
        .await;
        until("a saga keeps failing", async || {
            sagas.details("failing").await.unwrap().unwrap().info.failing.is_some()
        })
        .await;
        until("the projection fails", async || {
            Projection::list(store).await.unwrap().iter().any(|it| it.failure.is_some())
        })
        .await;
        until("a task is parked", async || {
            !ParkedTasks::new(store).queues().await.unwrap().is_empty()
        })
        .await;
        until("a tick is skipped", async || {
            let listed = Schedules::new(store, Tenant::of(transport)).list().await.unwrap();
            listed.iter().any(|it| it.last_run.is_some() && it.last_skip.is_some())
        })
        .await;
    }

    async fn wait_for_the_snapshot(&self) {
        let monitor = self.service.monitor();
        let has = |test: fn(&PartSnapshot) -> bool| monitor.snapshot().parts.iter().any(test);
        until("a part has an error", async || has(|it| it.last_error.is_some())).await;
        until("a part has a dead letter", async || has(|it| it.last_dead_letter.is_some())).await;
        until("the parked tasks are counted", async || has(|it| it.parked_tasks.is_some())).await;
        until("the removal of a dead letter is noticed", async || {
            has(|it| it.queues.iter().any(|it| it.dead_letters_removed_at.is_some()))
        })
        .await;
        until("the outbox is sampled", async || monitor.snapshot().outbox.is_some()).await;
        until("the service has sent", async || !monitor.snapshot().sends.is_empty()).await;
        until("the service has a problem", async || !monitor.health().problems.is_empty()).await;
    }
}

pub(crate) async fn set_aside(store: &Arc<dyn Store>, message: Message, count: usize) {
    let envelope = Envelope::new(Address::queue("invoices"), message);
    for _ in 0..count {
        store.commit(Changes::new().publish("7", envelope.clone())).await.unwrap();
    }
    let relay = OutboxRelay::new(store).start(&refusing_transport()).await.unwrap();
    until("the message is set aside", async || {
        UnpublishedMessage::list(&**store, 0, count).await.unwrap().len() == count
    })
    .await;
    relay.stop(Duration::from_secs(60)).await;
}

/// The subject `ann` has a key, and `bob` is erased.
async fn add_subjects(store: &Arc<dyn Store>) {
    let keyring = Keyring::new(&Keys::from_text(&Keys::new_line().unwrap()).unwrap(), store);
    keyring.subject("ann").seal(&7).await.unwrap();
    keyring.subject("bob").even_if_unknown().erase().await.unwrap();
}

async fn remove_a_dead_letter(transport: &Arc<dyn Transport>, service: &RunningService) {
    let queue = WorkQueue::new(transport).await.unwrap();
    queue.submit(&Print("failing".to_owned())).await.unwrap();
    // The service can miss a dead letter that arrives during one reading, and is gone at the next.
    until("the dead letter is counted", async || {
        let parts = service.monitor().snapshot().parts;
        parts.iter().flat_map(|it| &it.queues).any(|it| it.dead_letters == Some(1))
    })
    .await;
    assert_eq!(transport.purge("dead_letter_print").await.unwrap(), 1);
}

async fn submit(transport: &Arc<dyn Transport>, store: &Arc<dyn Store>) -> Vec<String> {
    let queue = WorkQueue::builder(transport).store(store).connect().await.unwrap();
    let (tasks, mut ids) = (Tasks::new(store), Vec::new());
    for text in ["done", "failing", "endless", "parked"] {
        let options = SubmitOptions::default().stored();
        let id = queue.submit_with(&Print(text.to_owned()), options).await.unwrap();
        until("the task has come as far as it can", async || {
            let task = tasks.get(&id).await.unwrap().unwrap();
            task.status.is_finished() || task.progress.is_some() || text == "parked"
        })
        .await;
        ids.push(id.to_string());
    }
    ids
}
