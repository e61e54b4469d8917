use std::sync::Arc;

use postrider_core::{Address, Envelope, Message};
use postrider_patterns::{
    Changes, HandlerError, Projection, Recorded, Saga, SagaClient, Sagas, Store,
    saga::{SagaInput, Signal},
    service::ProblemKind,
    store::InMemoryStore,
};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::{fleet, kinds, store_event};
use crate::{
    service,
    support::{
        Created, SECOND, World,
        database::{Database, Status},
        tests,
    },
};

tests! {
    in_memory:
        the_store_adds_the_problems_of_a_stopped_service_once,
        a_start_or_signal_without_a_service_is_a_problem,
        a_dead_store_is_a_problem;
}

async fn the_store_adds_the_problems_of_a_stopped_service_once(world: &World) {
    let transport = world.transport().await;
    let store: Arc<dyn Store> = Arc::new(InMemoryStore::new(transport.env().clone()));
    let fleet = fleet(world).await.store(store.clone());
    let projection = Projection::new("totals", &store)
        .on(|_: Vec<Recorded<Created>>, _| async { Err(HandlerError::invalid("unlucky")) });
    let sagas = Sagas::new(&transport, &store).on("order", async |saga: Saga, (): ()| {
        saga.run::<(), _, _>("first", |_key| async { Ok(()) }).await?;
        // The saga is stuck here, because only steps may wait.
        sleep(SECOND).await;
        Ok::<_, HandlerError>(())
    });
    let handle = sagas.handle();
    let running = service(&transport).projection(projection).with_sagas(sagas).start().await;
    store_event(&store, transport.env()).await;
    handle.get().await.unwrap().start_saga("order", "7", &()).await.unwrap();
    sleep(60 * SECOND).await;
    let failures = [ProblemKind::Projection, ProblemKind::Saga];
    assert_eq!(kinds(&fleet.survey().await.unwrap()), failures);

    running.unwrap().stop().await;
    let message = Envelope::new(Address::queue("jobs"), Message::new(""));
    store.commit(Changes::new().publish("", message)).await.unwrap();
    let overview = fleet.survey().await.unwrap();
    let [down, projection, saga, outbox] = &overview.problems[..] else { panic!("{overview:?}") };
    assert_eq!(down.kind, ProblemKind::NoInstance);
    assert!(projection.message.contains("unlucky"), "{projection:?}");
    assert_eq!(projection.service.as_deref(), Some("mail"));
    assert_eq!(projection.commands()[1], "postrider projections skip totals");
    assert_eq!(saga.commands()[0], "postrider sagas show 7");
    assert_eq!(outbox.message, "the outbox has 1 message, but no relay");
}

#[derive(Serialize, Deserialize)]
struct Order;

impl SagaInput for Order {
    const NAME: &'static str = "order";
    type Output = ();
}

impl Signal for Order {
    const NAME: &'static str = "again";
    type Reply = ();
}

async fn a_start_or_signal_without_a_service_is_a_problem(world: &World) {
    let store: Arc<dyn Store> = Arc::new(InMemoryStore::new(world.transport().await.env().clone()));
    let (fleet, saga) =
        (fleet(world).await.store(store.clone()), SagaClient::new(&store).saga("7"));
    let problems = async || {
        sleep(61 * SECOND).await;
        fleet.survey().await.unwrap().problems.into_iter().map(|it| it.message).collect::<String>()
    };
    saga.start(&Order).await.unwrap();
    assert!(problems().await.contains("saga '7' (order) waits for its start"));
    store.commit(saga.signal_on_commit(&Order).await.unwrap()).await.unwrap();
    assert!(problems().await.contains("the signal 'again' waits for the saga '7'"));
}

async fn a_dead_store_is_a_problem(world: &World) {
    let (database, store) = Database::new(world.transport().await.env());
    let fleet = fleet(world).await.store(store);
    assert_eq!(kinds(&fleet.survey().await.unwrap()), []);
    database.set(Status::Down);
    let overview = fleet.survey().await.unwrap();
    assert_eq!(kinds(&overview), [ProblemKind::Store]);
    assert!(overview.problems[0].message.starts_with("the store is unavailable: "));
}
