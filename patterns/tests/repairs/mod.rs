//! Holds, and the repairs of operators, on virtual time.

mod checkpoints;
mod ended;
mod holds;
mod pauses;
mod previews;
mod restores;
mod selections;
mod tasks;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use postrider_core::{Env, Transport};
use postrider_patterns::{
    Context, DeadLetterFilter, DeadLetters, HandlerError, MessageId, RedriveOptions, RetryPolicy,
    RpcServer, Running, RunningSagas, Saga, SagaClient, Sagas, Store, SubmitOptions, Task,
    TaskInfo, TaskWithResult, Tasks, WorkQueue, Worker,
    saga::{SagaInfo, SagaStatus},
    store::InMemoryStore,
};
use postrider_transport_inmemory::{Broker, InMemory};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3_600);

#[derive(Serialize, Deserialize)]
struct Pack(u64);

impl Task for Pack {
    const TYPE: &'static str = "pack";
}

impl TaskWithResult for Pack {
    type Output = u64;
}

impl postrider_patterns::saga::TaskStep for Pack {
    type Value = u64;
}

/// What the handlers have received, and how they respond.
#[derive(Clone, Default)]
struct Shop(Arc<Mutex<Books>>);

#[derive(Default)]
struct Books {
    /// The name of each handler that has run, with its idempotency key or payload.
    runs: Vec<(&'static str, String)>,
    /// By the name of the handler. The others return 1.
    replies: BTreeMap<&'static str, Result<Value, HandlerError>>,
}

impl Shop {
    fn set(&self, name: &'static str, reply: Result<Value, HandlerError>) {
        self.0.lock().unwrap().replies.insert(name, reply);
    }

    fn fix(&self, name: &'static str) {
        self.set(name, Ok(json!(1)));
    }

    fn runs(&self, name: &str) -> Vec<String> {
        self.0
            .lock()
            .unwrap()
            .runs
            .iter()
            .filter(|it| it.0 == name)
            .map(|it| it.1.clone())
            .collect()
    }

    /// Each handler takes a second.
    async fn handle(self, name: &'static str, detail: String) -> Result<Value, HandlerError> {
        self.0.lock().unwrap().runs.push((name, detail));
        sleep(SECOND).await;
        self.0.lock().unwrap().replies.get(name).cloned().unwrap_or(Ok(json!(1)))
    }
}

struct World {
    broker: Broker,
    store: Arc<dyn Store>,
    transport: Arc<dyn Transport>,
    shop: Shop,
    client: SagaClient,
    tasks: Tasks,
}

impl World {
    fn new() -> Self {
        let env = Env::simulated(1);
        Self::of(Broker::new(env.clone()), Arc::new(InMemoryStore::new(env)))
    }

    fn of(broker: Broker, store: Arc<dyn Store>) -> Self {
        let transport: Arc<dyn Transport> = Arc::new(InMemory::connect_to(&broker).unwrap());
        let client = SagaClient::new(&store).on(&transport);
        let tasks = Tasks::new(&store).on(&transport);
        Self { broker, store, transport, shop: Shop::default(), client, tasks }
    }

    async fn serve(&self, service: &str, methods: &[&'static str]) -> Running {
        let add = |server: RpcServer, &name: &&'static str| {
            let shop = self.shop.clone();
            server.method_named(name, move |_: Value, context: Context| {
                shop.clone().handle(name, context.idempotency_key().unwrap().to_string())
            })
        };
        let server = methods.iter().fold(RpcServer::new(service), add);
        server.idempotent_with(&self.store).start(&self.transport).await.unwrap()
    }

    async fn serve_all(&self) -> [Running; 2] {
        [
            self.serve("bank", &["charge", "refund"]).await,
            self.serve("depot", &["ship", "recall"]).await,
        ]
    }

    fn worker(&self) -> Worker {
        let shop = self.shop.clone();
        let pack = move |Pack(number), _| {
            let handled = shop.clone().handle("pack", number.to_string());
            async move { handled.await.map(|_| number) }
        };
        Worker::new("pack").store(&self.store).retry(RetryPolicy::never()).on_result(pack)
    }

    async fn work(&self) -> Running {
        self.worker().start(&self.transport).await.unwrap()
    }

    fn sagas(&self) -> Sagas {
        let sagas = Sagas::new(&self.transport, &self.store).hold_failures(Duration::ZERO);
        sagas.on("order", order).on("packing", packing)
    }

    async fn holding(&self) -> RunningSagas {
        self.sagas().hold_failures(HOUR).start().await.unwrap()
    }

    async fn info(&self, id: &str) -> SagaInfo {
        self.client.status(id).await.unwrap().unwrap()
    }

    /// Waits at most two hours.
    async fn reaches(&self, id: &str, status: SagaStatus) -> SagaInfo {
        for _ in 0..7_200 {
            let info = self.info(id).await;
            if info.status == status {
                return info;
            }
            sleep(SECOND).await;
        }
        panic!("not {status:?}: {:?}", self.client.details(id).await);
    }

    async fn queue(&self) -> WorkQueue {
        WorkQueue::builder(&self.transport).store(&self.store).connect().await.unwrap()
    }

    async fn submit(&self, number: u64, delay: Duration) -> MessageId {
        let options = SubmitOptions::default().stored().with_delay(delay);
        self.queue().await.submit_with(&Pack(number), options).await.unwrap()
    }

    async fn task(&self, id: &MessageId) -> TaskInfo {
        self.tasks.get(id).await.unwrap().unwrap()
    }

    fn dead_letters(&self) -> DeadLetters {
        DeadLetters::of(&self.transport, "pack")
    }

    async fn redrive(&self) -> u64 {
        self.dead_letters()
            .redrive(&DeadLetterFilter::all(), RedriveOptions::default())
            .await
            .unwrap()
            .done
    }
}

async fn charge(saga: &Saga) -> Result<u64, HandlerError> {
    saga.call_named("bank", "charge", &()).undo_named("refund", &()).await
}

async fn order(saga: Saga, (): ()) -> Result<u64, HandlerError> {
    charge(&saga).await?;
    saga.call_named("depot", "ship", &()).undo_named("recall", &()).await
}

async fn packing(saga: Saga, number: u64) -> Result<u64, HandlerError> {
    charge(&saga).await?;
    saga.task(&Pack(number)).await
}

fn bug() -> Result<Value, HandlerError> {
    Err(HandlerError::unsupported("a bug").with_code("NOT_CONFIGURED"))
}
