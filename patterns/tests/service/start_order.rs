//! No part publishes before the subscriptions of its service exist.

use std::{sync::Arc, time::Duration};

use postrider_core::{ErrorKind, Transport};
use postrider_patterns::{
    EventBus, HandlerError, RpcServer, Saga, Sagas, Store, Subscription,
    saga::{SagaCompleted, SagasHandle},
    store::InMemoryStore,
    with_state,
};
use tokio::time::sleep;

use crate::{
    service,
    support::{Created, Job, Log, Patterns, SECOND, World, eventually, tests},
};

const GRACE: Duration = Duration::from_secs(10);

tests! {
    any_broker:
        sagas_of_a_service_publish_the_backlog_to_new_subscriptions,
        running_sagas_hold_the_backlog_for_new_subscriptions,
        new_subscriptions_receive_the_events_of_earlier_parts;
    in_memory:
        a_service_extends_the_grace,
        without_a_service_the_backlog_waits_for_the_grace_or_a_stop,
        without_a_backlog_nothing_waits,
        a_failed_start_publishes_nothing,
        handlers_wait_for_the_sagas_of_their_service,
        the_plan_contains_sagas_that_have_not_started;
}

/// A program that has committed 20 events before its first start.
struct Program {
    transport: Arc<dyn Transport>,
    store: Arc<dyn Store>,
    bus: EventBus,
    orders: Log<u64>,
}

impl Program {
    async fn new(world: &World, events: u64) -> Self {
        let transport = world.transport().await;
        let store: Arc<dyn Store> = Arc::new(InMemoryStore::new(transport.env().clone()));
        let bus = world.bus(&transport).await;
        for order in 0..events {
            store.commit(bus.outbox(&Created { order }).unwrap()).await.unwrap();
        }
        Self { transport, store, bus, orders: Log::default() }
    }

    fn sagas(&self) -> Sagas {
        let double = async |_: Saga, number: u32| Ok::<_, HandlerError>(2 * number);
        Sagas::new(&self.transport, &self.store).on("double", double)
    }

    fn billing(&self) -> Subscription {
        let orders = self.orders.clone();
        Subscription::durable("billing", "orders").unordered().on(move |event: Created, _| {
            orders.push(event.order);
            async { Ok(()) }
        })
    }

    async fn wait_for_orders(&self) {
        eventually(|| self.orders.len(), |count| *count == 20).await;
    }

    async fn backlog(&self) -> usize {
        self.store.messages(0, 99).await.unwrap().len()
    }
}

async fn sagas_of_a_service_publish_the_backlog_to_new_subscriptions(world: &World) {
    let program = Program::new(world, 20).await;
    let service = service(&program.transport).with_sagas(program.sagas());
    let _running = service.subscription(&program.bus, program.billing()).start().await.unwrap();
    program.wait_for_orders().await;
}

async fn running_sagas_hold_the_backlog_for_new_subscriptions(world: &World) {
    let program = Program::new(world, 20).await;
    // Longer than the test, so that only the service can end it.
    let sagas = program.sagas().outbox_grace(1_000 * GRACE).start().await.unwrap();
    sleep(SECOND / 5).await;
    let service = service(&program.transport).sagas(&sagas);
    let _running = service.subscription(&program.bus, program.billing()).start().await.unwrap();
    program.wait_for_orders().await;
}

async fn new_subscriptions_receive_the_events_of_earlier_parts(world: &World) {
    let program = Program::new(world, 0).await;
    world.submit(&program.transport, 0..20).await;
    let worker = world.worker().on(with_state(&program.bus, async |bus: EventBus, job: Job, _| {
        Ok(bus.publish(&Created { order: job.number.into() }).await.map(drop)?)
    }));
    let ping = RpcServer::new("slow to start").method_named("ping", |(): (), _| async { Ok(()) });
    let service = service(&program.transport).worker(worker).rpc(ping);
    let _running = service.subscription(&program.bus, program.billing()).start().await.unwrap();
    program.wait_for_orders().await;
}

async fn a_service_extends_the_grace(world: &World) {
    let program = Program::new(world, 20).await;
    let sagas = program.sagas().start().await.unwrap();
    sleep(GRACE - SECOND).await;
    let service = service(&program.transport).sagas(&sagas);
    sleep(10 * GRACE).await;
    let _running = service.subscription(&program.bus, program.billing()).start().await.unwrap();
    program.wait_for_orders().await;
}

async fn without_a_service_the_backlog_waits_for_the_grace_or_a_stop(world: &World) {
    let program = Program::new(world, 20).await;
    let _sagas = program.sagas().start().await.unwrap();
    sleep(GRACE - SECOND).await;
    assert_eq!(program.backlog().await, 20);
    sleep(2 * SECOND).await;
    assert_eq!(program.backlog().await, 0);

    let program = Program::new(world, 20).await;
    program.sagas().start().await.unwrap().stop(SECOND).await;
    assert_eq!(program.backlog().await, 0);
}

async fn without_a_backlog_nothing_waits(world: &World) {
    let program = Program::new(world, 0).await;
    let sagas = program.sagas().start().await.unwrap();
    sagas.start_saga("double", "1", &1).await.unwrap();
    sleep(SECOND / 100).await;
    assert_eq!(program.backlog().await, 0);
}

async fn a_failed_start_publishes_nothing(world: &World) {
    let program = Program::new(world, 20).await;
    let sagas = program.sagas().start().await.unwrap();
    let invalid = service(&program.transport).sagas(&sagas).stalled_after(Duration::ZERO);
    invalid.start().await.unwrap_err();
    sagas.stop(SECOND).await;
    assert_eq!(program.backlog().await, 20);

    let sagas = program.sagas().max_active(0);
    let handle = sagas.handle();
    service(&program.transport).with_sagas(sagas).start().await.unwrap_err();
    assert_eq!(handle.get().await.unwrap_err().kind(), ErrorKind::Unavailable);
}

async fn handlers_wait_for_the_sagas_of_their_service(world: &World) {
    let (program, completed) = (Program::new(world, 0).await, Log::default());
    world.submit(&program.transport, [7]).await;
    let (sagas, log) = (program.sagas(), completed.clone());
    let handle = sagas.handle();
    let worker = world.worker().on(with_state(&handle, async |sagas: SagasHandle, job: Job, _| {
        Ok(sagas.get().await?.start_saga("double", "job", &job.number).await?)
    }));
    let audit =
        Subscription::durable("audit", "sagas").unordered().on(move |event: SagaCompleted, _| {
            log.push(event.saga_id);
            async { Ok(()) }
        });
    let service = service(&program.transport).with_sagas(sagas).worker(worker);
    let running = service.subscription(&program.bus, audit).start().await.unwrap();
    assert_eq!(eventually(|| completed.items(), |ids| !ids.is_empty()).await, ["job"]);
    assert!(running.stop().await.is_clean());
}

async fn the_plan_contains_sagas_that_have_not_started(world: &World) {
    let program = Program::new(world, 0).await;
    let service = service(&program.transport).with_sagas(program.sagas().accept_requests(true));
    let service = service.subscription(&program.bus, program.billing());
    let plan = service.plan().unwrap();
    assert_eq!(plan.parts[1].queues, [world.naming().saga_queue()]);
    let _running = service.start().await.unwrap();
    let declared = plan.topology();
    assert!(declared.exchanges.iter().any(|it| it.name == world.naming().saga_exchange()));
    let steps = program.transport.plan(&declared).await.unwrap().steps;
    assert!(steps.iter().all(|step| step.action != postrider_core::Action::Create), "{steps:?}");
}
