//! The problems of kept commands in lines, and the versions of rows.

use std::sync::Arc;

use postrider_core::Transport;
use postrider_patterns::{
    Aggregate, OutboxRelay, Projection, Recorded, Service, Store, SubmitOptions, Task, WorkQueue,
    Worker,
    event_sourcing::ViewRow,
    operations::ProjectionCatalog,
    service::{ProblemKind, Severity},
    store::InMemoryStore,
};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::{fleet, kinds};
use crate::{
    service,
    stored_work::pay,
    support::{Job, Paid, SECOND, World, tests},
    worker,
};

tests! {
    in_memory:
        a_command_that_holds_up_its_entity_is_reported_once,
        lists_only_the_first_held_lines,
        commands_without_a_relay_are_a_problem,
        a_replaced_version_is_a_notice_and_needs_no_instance,
        a_version_that_fills_needs_its_instance;
}

/// Takes so many seconds.
#[derive(Serialize, Deserialize)]
struct Book(u32);

impl Task for Book {
    const TYPE: &'static str = "book";
}

async fn connect(world: &World) -> (Arc<dyn Transport>, Arc<dyn Store>) {
    let transport = world.transport().await;
    let store = Arc::new(InMemoryStore::new(transport.env().clone()));
    (transport, store)
}

/// Each command is the ID of its account, and its duration.
async fn send(transport: &Arc<dyn Transport>, store: &Arc<dyn Store>, commands: &[(u32, u32)]) {
    let queue = WorkQueue::builder(transport).store(store).connect().await.unwrap();
    for (index, (account, seconds)) in commands.iter().enumerate() {
        let options = SubmitOptions::default().stored().with_id(format!("command-{index}"));
        let account = account.to_string();
        queue.submit_in_line("account", &account, &Book(*seconds), options).await.unwrap();
    }
}

fn bank(transport: &Arc<dyn Transport>, store: &Arc<dyn Store>) -> Service {
    let book = Worker::new("book").concurrency(2).store(store).on(async |Book(seconds), _| {
        sleep(seconds * SECOND).await;
        Ok(())
    });
    Service::new("bank", transport).worker(book).outbox(OutboxRelay::new(store))
}

async fn a_command_that_holds_up_its_entity_is_reported_once(world: &World) {
    let (transport, store) = connect(world).await;
    let fleet = fleet(world).await.store(store.clone());
    let bank = bank(&transport, &store).start().await.unwrap();
    let other = service(&transport).worker(worker().store(&store).on(async |_: Job, _| Ok(())));
    let _other = other.start().await.unwrap();
    send(&transport, &store, &[(7, 200), (7, 0), (8, 0)]).await;
    sleep(50 * SECOND).await;
    assert_eq!(kinds(&fleet.survey().await.unwrap()), []);

    sleep(100 * SECOND).await;
    let overview = fleet.survey().await.unwrap();
    let [problem] = &overview.problems[..] else { panic!("{overview:?}") };
    assert_eq!((problem.severity, problem.kind), (Severity::Degraded, ProblemKind::Entity));
    assert_eq!(problem.service.as_deref(), Some("bank"));
    assert!(problem.message.starts_with("the kept command 'book' (task command-0) has held up"));
    let commands = ["postrider tasks status command-0", "postrider tasks cancel command-0"];
    assert_eq!(problem.commands(), commands);
    let health = bank.monitor().health();
    assert!(health.is_ready());
    assert_eq!(health.problems[0].subject.as_deref(), Some("command-0"));

    sleep(70 * SECOND).await;
    assert_eq!(kinds(&fleet.survey().await.unwrap()), []);
}

async fn lists_only_the_first_held_lines(world: &World) {
    let (transport, store) = connect(world).await;
    let _relay = OutboxRelay::new(&store).start(&transport).await.unwrap();
    let commands: Vec<_> = (0..24).map(|index| (index / 2, 0)).collect();
    send(&transport, &store, &commands).await;
    sleep(150 * SECOND).await;
    let problems = fleet(world).await.store(store).survey().await.unwrap().problems;
    assert_eq!(problems.len(), 11, "{problems:?}");
    assert!(problems[0].message.ends_with("and is queued"), "{problems:?}");
    assert_eq!(problems[10].message, "more than 10 kept commands hold up their entities");
}

async fn commands_without_a_relay_are_a_problem(world: &World) {
    let (transport, store) = connect(world).await;
    let fleet = fleet(world).await.store(store.clone());
    send(&transport, &store, &[(7, 0), (7, 0)]).await;
    assert_eq!(kinds(&fleet.survey().await.unwrap()), []);
    sleep(70 * SECOND).await;
    let overview = fleet.survey().await.unwrap();
    let [problem] = &overview.problems[..] else { panic!("{overview:?}") };
    assert!(problem.message.contains("have waited for a relay since"), "{problem:?}");
    assert_eq!(problem.commands(), ["postrider tasks list --status queued"]);

    let _bank = bank(&transport, &store).start().await.unwrap();
    sleep(10 * SECOND).await;
    assert_eq!(kinds(&fleet.survey().await.unwrap()), []);
}

#[derive(Default)]
struct Order;

impl Aggregate for Order {
    const TYPE: &'static str = "order";
    type Event = Paid;

    fn apply(&mut self, _: &Paid) {}
}

/// Version 3 fails on the second order.
#[derive(Serialize, Deserialize)]
struct Sale<const VERSION: u32>(u64);

impl<const VERSION: u32> ViewRow for Sale<VERSION> {
    const NAME: &'static str = "sales";
    const VERSION: u32 = VERSION;
    type Entity = Order;

    fn project(_: Option<Self>, paid: &Recorded<Paid>) -> Option<Self> {
        assert!(VERSION != 3 || paid.event.order != 2, "unlucky");
        Some(Self(paid.event.order))
    }
}

async fn run_once<const VERSION: u32>(store: &Arc<dyn Store>) {
    let running = Projection::of_rows::<Sale<VERSION>>(store).unwrap().start().await.unwrap();
    sleep(5 * SECOND).await;
    running.stop(SECOND).await;
}

async fn lags(store: &Arc<dyn Store>, name: &str) -> bool {
    ProjectionCatalog::read(store).await.unwrap().lags(name).await.unwrap()
}

async fn a_replaced_version_is_a_notice_and_needs_no_instance(world: &World) {
    let (_transport, store) = connect(world).await;
    assert!(!lags(&store, "sales").await);
    pay(&store, [1]).await;
    assert!(lags(&store, "sales").await, "it has never run");
    run_once::<1>(&store).await;
    assert!(!lags(&store, "sales").await);
    pay(&store, [2]).await;
    assert!(lags(&store, "sales").await);
    run_once::<2>(&store).await;
    assert!(!lags(&store, "sales").await && lags(&store, "sales.v1").await);

    let overview = fleet(world).await.store(store).survey().await.unwrap();
    let [problem] = &overview.problems[..] else { panic!("{overview:?}") };
    assert_eq!(problem.severity, Severity::Notice);
    assert!(problem.message.starts_with("projection 'sales.v1' was replaced by 'sales.v2'"));
    assert_eq!(problem.commands(), ["postrider projections remove sales.v1"]);
}

async fn a_version_that_fills_needs_its_instance(world: &World) {
    let (_transport, store) = connect(world).await;
    pay(&store, [1, 2, 3]).await;
    run_once::<2>(&store).await;
    let filling = Projection::of_rows::<Sale<3>>(&store).unwrap().start().await.unwrap();
    sleep(5 * SECOND).await;
    assert!(lags(&store, "sales").await);
    assert_eq!(Projection::status(&store, "sales.v3").await.unwrap().unwrap().percent, 33);
    filling.stop(SECOND).await;
    assert!(!lags(&store, "sales").await, "the deploy was rolled back");
}
