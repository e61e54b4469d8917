//! The problems of projections, sagas and outboxes.

use std::{
    future::{pending, ready},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use postrider_core::{Address, Envelope, Message, Queue, Transport};
use postrider_patterns::{
    Aggregate, Changes, Entity, HandlerError, OutboxRelay, Projection, Recorded, Repository,
    RunningService, Saga, Sagas, Service, Store,
    discovery::{InstanceHealth, Registry},
    service::{OutboxSnapshot, Problem, ProblemKind, Severity},
    store::{InMemoryStore, Tenant, Tenants},
};
use tokio::time::sleep;

use crate::{
    VISIBLE, announcement, service,
    support::{Paid, Patterns, SECOND, World, declare_queue, tests},
};

tests! {
    in_memory:
        a_failing_projection_is_degraded_in_all_instances_until_it_succeeds,
        a_projection_whose_handler_hangs_is_degraded,
        stuck_and_failing_sagas_are_degraded_with_their_errors,
        lists_only_the_first_stuck_sagas,
        messages_without_a_relay_are_degraded_until_one_starts,
        names_the_error_of_a_relay_and_its_unpublished_messages,
        reports_the_work_of_an_absent_tenant;
}

fn new_store(transport: &Arc<dyn Transport>) -> Arc<dyn Store> {
    Arc::new(InMemoryStore::new(transport.env().clone()))
}

/// Returns the only problem of a service that is ready.
#[track_caller]
fn problem(running: &RunningService, severity: Severity, kind: ProblemKind) -> Problem {
    let snapshot = running.monitor().snapshot();
    let [problem] = &snapshot.problems[..] else { panic!("{snapshot:?}") };
    assert_eq!((problem.severity, problem.kind, snapshot.ready), (severity, kind, true));
    problem.clone()
}

#[derive(Default)]
struct Order;

impl Aggregate for Order {
    const TYPE: &'static str = "order";
    type Event = Paid;

    fn apply(&mut self, _: &Paid) {}
}

pub(crate) async fn pay(store: &Arc<dyn Store>, orders: impl IntoIterator<Item = u64>) {
    for order in orders {
        let mut entity = Entity::<Order>::new(order.to_string());
        entity.record(Paid { order });
        Repository::new(store).save(&mut entity).await.unwrap();
    }
}

async fn a_failing_projection_is_degraded_in_all_instances_until_it_succeeds(world: &World) {
    let (transport, is_broken) = (world.transport().await, Arc::new(AtomicBool::new(true)));
    let store = new_store(&transport);
    let start = async |service: Service| {
        let state = (Arc::clone(&store), Arc::clone(&is_broken));
        let handle = move |events: Vec<Recorded<Paid>>, checkpoint| {
            let (store, is_broken) = state.clone();
            async move {
                if is_broken.load(Ordering::Relaxed) && events.iter().any(|it| it.event.order == 2)
                {
                    return Err(HandlerError::internal("division by zero"));
                }
                Ok(store.commit(checkpoint).await?)
            }
        };
        service.projection(Projection::new("sales", &store).on(handle)).start().await.unwrap()
    };
    let registry = Registry::builder(&transport).start().await.unwrap();
    let instances = [
        start(service(&transport).announce(announcement())).await,
        start(service(&transport)).await,
    ];
    pay(&store, 1..=4).await;
    sleep(VISIBLE).await;
    for running in &instances {
        let problem = problem(running, Severity::Degraded, ProblemKind::Projection);
        assert_eq!(problem.subject.as_deref(), Some("sales"));
        for fact in ["position 2", "stream 'order/2'", "division by zero"] {
            assert!(problem.message.contains(fact), "{problem:?}");
        }
        let part = running.monitor().snapshot().parts.remove(0);
        assert_eq!((part.projection_lag, part.backlog), (Some(3), Some(3)));
        assert!(part.last_error.unwrap().message.contains("division by zero"));
        assert_eq!(running.monitor().health().parts[0].problem, Some(problem.message));
    }
    assert!(matches!(registry.instances("mail")[0].health, InstanceHealth::Degraded(_)));
    is_broken.store(false, Ordering::Relaxed);
    sleep(VISIBLE + SECOND).await;
    let snapshot = instances[0].monitor().snapshot();
    assert_eq!((snapshot.parts[0].projection_lag, snapshot.problems), (Some(0), vec![]));
    assert_eq!(registry.instances("mail")[0].health, InstanceHealth::Healthy);
}

async fn a_projection_whose_handler_hangs_is_degraded(world: &World) {
    let transport = world.transport().await;
    let store = new_store(&transport);
    let projection = Projection::new("sales", &store).on(|_: Vec<Recorded<Paid>>, _| pending());
    let running = service(&transport).projection(projection).start().await.unwrap();
    sleep(100 * SECOND).await;
    pay(&store, [1]).await;
    sleep(50 * SECOND).await;
    assert_eq!(running.monitor().health().problems, []);
    sleep(20 * SECOND).await;
    let problem = problem(&running, Severity::Degraded, ProblemKind::Projection);
    assert!(problem.message.ends_with("1 event waits"), "{problem:?}");
}

/// Sagas whose step after the pivot is rejected, or fails while `is_broken`.
fn shipping(
    transport: &Arc<dyn Transport>,
    store: &Arc<dyn Store>,
    is_broken: &Arc<AtomicBool>,
) -> Sagas {
    let is_broken = Arc::clone(is_broken);
    Sagas::new(transport, store).on("ship", move |saga: Saga, is_rejected: bool| {
        let is_broken = Arc::clone(&is_broken);
        let step = move |_| {
            ready(match is_broken.load(Ordering::Relaxed) {
                _ if is_rejected => Err(HandlerError::rejected("NO_ADDRESS", "address unknown")),
                true => Err(HandlerError::transient("the carrier is down")),
                false => Ok(()),
            })
        };
        async move {
            saga.pivot().run("ship", step).await;
            Ok::<_, HandlerError>(())
        }
    })
}

async fn stuck_and_failing_sagas_are_degraded_with_their_errors(world: &World) {
    let (transport, is_broken) = (world.transport().await, Arc::new(AtomicBool::new(true)));
    let store = new_store(&transport);
    let sagas = shipping(&transport, &store, &is_broken);
    let handle = sagas.handle();
    let running = service(&transport).with_sagas(sagas).start().await.unwrap();
    let others =
        service(&transport).with_sagas(Sagas::new(&transport, &store)).start().await.unwrap();
    for (id, is_rejected) in [("7", true), ("8", false)] {
        handle.get().await.unwrap().start_saga("ship", id, &is_rejected).await.unwrap();
    }
    sleep(VISIBLE).await;
    let snapshot = running.monitor().snapshot();
    let [stuck, failing] = &snapshot.problems[..] else { panic!("{snapshot:?}") };
    for (problem, id, facts) in [
        (stuck, "7", ["is stuck", "address unknown"]),
        (failing, "8", ["keeps failing", "the carrier is down"]),
    ] {
        assert_eq!((problem.severity, problem.kind), (Severity::Degraded, ProblemKind::Saga));
        assert_eq!(
            (problem.part.as_deref(), problem.subject.as_deref()),
            (Some("sagas"), Some(id))
        );
        assert!(facts.iter().all(|fact| problem.message.contains(fact)), "{problem:?}");
    }
    let part = &snapshot.parts[0];
    assert_eq!((part.backlog, part.stuck_sagas, snapshot.ready), (Some(2), Some(1), true));
    assert!(part.last_error.as_ref().unwrap().message.contains("the carrier is down"));
    assert_eq!(others.monitor().health().problems, [], "they are not its sagas");
    is_broken.store(false, Ordering::Relaxed);
    sleep(60 * SECOND).await;
    assert_eq!(problem(&running, Severity::Degraded, ProblemKind::Saga), *stuck);
}

async fn lists_only_the_first_stuck_sagas(world: &World) {
    let transport = world.transport().await;
    let sagas =
        shipping(&transport, &new_store(&transport), &Arc::default()).start().await.unwrap();
    let running = service(&transport).sagas(&sagas).start().await.unwrap();
    for id in 0..25 {
        sagas.start_saga("ship", &id.to_string(), &true).await.unwrap();
    }
    sleep(VISIBLE).await;
    let snapshot = running.monitor().snapshot();
    assert_eq!((snapshot.problems.len(), snapshot.parts[0].stuck_sagas), (11, Some(25)));
    assert_eq!(snapshot.problems[10].message, "15 more sagas are stuck or keep failing");
}

async fn messages_without_a_relay_are_degraded_until_one_starts(world: &World) {
    let transport = world.transport().await;
    let (store, bus) = (new_store(&transport), world.bus(&transport).await);
    let running = service(&transport).store(&store).start().await.unwrap();
    sleep(SECOND).await;
    for order in 0..25 {
        store.commit(bus.outbox(&Paid { order }).unwrap()).await.unwrap();
    }
    sleep(VISIBLE - SECOND).await;
    let expected = "25 messages wait in the outbox, the oldest for 11 seconds: no relay is running";
    assert_eq!(problem(&running, Severity::Degraded, ProblemKind::Outbox).message, expected);
    let outbox = running.monitor().snapshot().outbox.unwrap();
    assert_eq!((outbox.waiting, outbox.oldest_age_seconds, outbox.unpublished), (25, 11, 0));

    let _relay = OutboxRelay::new(&store).start(&transport).await.unwrap();
    sleep(5 * SECOND).await;
    let snapshot = running.monitor().snapshot();
    assert_eq!((snapshot.outbox, snapshot.problems), (Some(OutboxSnapshot::default()), vec![]));
}

fn to_invoices() -> Changes {
    Changes::new().publish("7", Envelope::new(Address::queue("invoices"), Message::new("")))
}

async fn names_the_error_of_a_relay_and_its_unpublished_messages(world: &World) {
    let transport = world.transport().await;
    let store = new_store(&transport);
    let running = service(&transport).outbox(OutboxRelay::new(&store)).start().await.unwrap();
    store.commit(to_invoices()).await.unwrap();
    sleep(VISIBLE).await;
    let waiting = problem(&running, Severity::Degraded, ProblemKind::Outbox);
    let part = running.monitor().snapshot().parts.remove(0);
    assert!(waiting.message.ends_with(&part.last_error.unwrap().message), "{waiting:?}");
    assert_eq!((waiting.part.as_deref(), part.backlog), (Some("outbox"), Some(1)));
    sleep(11 * 60 * SECOND).await;
    let set_aside = problem(&running, Severity::Notice, ProblemKind::Outbox);
    assert!(set_aside.message.starts_with("1 message of the outbox could not"), "{set_aside:?}");
}

async fn reports_the_work_of_an_absent_tenant(world: &World) {
    let transport = world.transport().await;
    declare_queue(&*transport, Queue::durable("invoices")).await;
    let (store, old) = (new_store(&transport), Tenant::named("old"));
    store.commit(to_invoices().for_tenant(&old)).await.unwrap();
    let running = service(&transport).outbox(OutboxRelay::new(&store)).start().await.unwrap();
    sleep(30 * SECOND).await;
    let problem = problem(&running, Severity::Degraded, ProblemKind::Outbox);
    for part in ["1 message in the outbox waits for tenant 'old'", "tenants reassign old /"] {
        assert!(problem.message.contains(part), "{problem:?}");
    }
    Tenants::new(&store).reassign(&old, &Tenant::of(&transport)).await.unwrap();
    sleep(VISIBLE).await;
    assert_eq!(running.monitor().health().problems, []);
}
