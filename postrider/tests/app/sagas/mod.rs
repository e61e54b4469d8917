//! Typed sagas and their steps, on virtual time.

mod bank;
mod children;
mod commits;
mod conversations;
mod declared;
mod events;
mod holds;
mod inbox;
mod late_signals;
mod loops;
mod payments;
mod rejections;
mod releases;
mod rules;
mod runs;
#[cfg(feature = "sealed")]
mod sealed;
mod signalling;
mod stops;
mod tasks;
mod undos;

use std::{
    fmt::Debug,
    sync::{Arc, Mutex},
};

use postrider::{
    RunningService, Store, Transport,
    core::Env,
    error::SagaError,
    inmemory::{Broker, InMemory},
    prelude::*,
    store::InMemoryStore,
};
use tokio::time::{sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const DAY: Duration = Duration::from_secs(86_400);

#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<String>>>);

impl Log {
    fn lines(&self) -> Vec<String> {
        self.0.lock().unwrap().clone()
    }
}

/// A local step that notes its input.
async fn note(State(log): State<Log>, line: String) -> anyhow::Result<()> {
    log.0.lock().unwrap().push(line);
    Ok(())
}

struct World {
    broker: Broker,
    store: Arc<dyn Store>,
    log: Log,
    /// A client without a service.
    post: Postrider,
}

impl World {
    fn new() -> Self {
        let env = Env::simulated(1);
        let (broker, store): (_, Arc<dyn Store>) =
            (Broker::new(env.clone()), Arc::new(InMemoryStore::new(env)));
        Self { post: client(&broker, &store), broker, store, log: Log::default() }
    }

    async fn start(
        &self,
        add: impl FnOnce(ServiceBuilder<Log>) -> ServiceBuilder<Log>,
    ) -> RunningService {
        add(client(&self.broker, &self.store).service("flows").state(self.log.clone()))
            .start()
            .await
            .unwrap()
    }
}

fn without_holds<S: Clone + Send + Sync + 'static>(
    service: ServiceBuilder<S>,
) -> ServiceBuilder<S> {
    service.sagas(|sagas| sagas.hold_failures(Duration::ZERO))
}

fn client(broker: &Broker, store: &Arc<dyn Store>) -> Postrider {
    let transport: Arc<dyn Transport> = Arc::new(InMemory::connect_to(broker).unwrap());
    Postrider::new(&transport).with_store(store)
}

async fn in_time<T>(future: impl Future<Output = T>) -> T {
    timeout(5 * MINUTE, future).await.expect("it ends in time")
}

fn problem(result: Result<impl Debug, SagaError>) -> String {
    match result {
        Err(SagaError::Stuck(problem)) => problem.to_string(),
        other => panic!("the saga is not stuck: {other:?}"),
    }
}

fn code(result: Result<impl Debug, SagaError>) -> String {
    match result {
        Err(SagaError::Failed(error) | SagaError::Refused(error)) => error.code().to_owned(),
        other => panic!("no failure or refusal: {other:?}"),
    }
}

/// Returns why a saga that is not stuck needs attention.
async fn trouble(world: &World) -> String {
    let trouble = world.post.saga_client().unwrap().trouble(10).await.unwrap();
    assert_eq!(trouble.stuck, 0);
    trouble.sagas.iter().filter_map(postrider::saga::SagaInfo::trouble).collect()
}
