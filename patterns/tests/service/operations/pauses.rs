use std::{sync::Arc, time::Duration};

use postrider_core::{Address, ErrorKind, Message, Queue, Transport};
use postrider_patterns::{
    Batch, BatchLimits, Projection, Recorded, RunningService, Store, Subscription, routing::Router,
    service::ProblemKind, store::InMemoryStore,
};
use tokio::time::sleep;

use super::{fleet, instances, kinds, stop_described, store_event, survey_until};
use crate::{
    input, server, service,
    support::{
        Created, Gate, HOUR, Job, Log, Patterns, SECOND, TestTransport, World, declare_queue,
        publish, ready, receive, sorted, tests, wait_until,
    },
    wait_for_queue, welcome, worker,
};

tests! {
    any_broker:
        a_pause_reaches_all_instances_and_those_that_start_later,
        a_stopped_service_can_be_paused;
    not_rabbitmq_4_0:
        running_handlers_finish_and_prefetched_tasks_return_without_a_failure,
        a_pause_keeps_the_order_of_keys;
    in_memory:
        a_paused_service_stays_live_and_ready,
        a_pause_handles_the_open_batch_at_once,
        an_instance_that_was_disconnected_handles_nothing,
        prefetched_tasks_are_handled_where_returning_them_would_count,
        pauses_routers_and_projections,
        refuses_parts_that_cannot_wait,
        finds_a_part_by_an_abbreviation;
}

/// Starts a worker that logs the number of each job.
async fn start(transport: &Arc<dyn Transport>, log: &Log<u32>) -> RunningService {
    let log = log.clone();
    let worker = worker().on(move |job: Job, _| {
        log.push(job.number);
        async { Ok(()) }
    });
    service(transport).worker(worker).start().await.unwrap()
}

async fn a_pause_reaches_all_instances_and_those_that_start_later(world: &World) {
    let (transport, fleet, log) = (world.transport().await, fleet(world).await, Log::default());
    let _first = [start(&transport, &log).await, start(&world.transport().await, &log).await];
    instances(&fleet, 2).await;
    let report = fleet.pause("mail", "job").await.unwrap();
    assert_eq!((&*report.part, report.instances, report.confirmed), ("worker job", 2, 2));
    wait_for_queue(&transport, &world.job_queue(), |_, consumers| consumers == 0).await;
    world.submit(&transport, 0..5).await;
    let _later = start(&world.transport().await, &log).await;
    instances(&fleet, 3).await;
    wait_for_queue(&transport, &world.job_queue(), |ready, consumers| (ready, consumers) == (5, 0))
        .await;
    let overview = fleet.survey().await.unwrap();
    let paused: Vec<_> =
        overview.problems.iter().filter(|it| it.kind == ProblemKind::Paused).collect();
    assert!(matches!(paused[..], [problem] if problem.instances.len() == 3), "{paused:?}");
    assert_eq!(log.len(), 0);
    assert_eq!(fleet.resume("mail", "job").await.unwrap().confirmed, 3);
    wait_until(|| log.len() == 5).await;
}

async fn a_stopped_service_can_be_paused(world: &World) {
    let (transport, fleet, log) = (world.transport().await, fleet(world).await, Log::default());
    stop_described(world, &transport, start(&transport, &log).await).await;
    survey_until(&fleet, |it| kinds(it) == [ProblemKind::NoInstance]).await;
    assert_eq!(fleet.pause("mail", "job").await.unwrap().instances, 0);
    let overview = fleet.survey().await.unwrap();
    assert_eq!(kinds(&overview), [ProblemKind::NoInstance, ProblemKind::Paused]);
    // The pause must not surprise a later service of that name.
    fleet.forget("mail").await.unwrap();
    let _running = start(&transport, &log).await;
    world.submit(&transport, [1]).await;
    wait_until(|| log.len() == 1).await;
}

async fn running_handlers_finish_and_prefetched_tasks_return_without_a_failure(world: &World) {
    let (transport, fleet) = (world.transport().await, fleet(world).await);
    let gate = Gate::default();
    let worker = gate.handle(worker().concurrency(1));
    let running = service(&transport).worker(worker).start().await.unwrap();
    instances(&fleet, 1).await;
    world.submit(&transport, 0..3).await;
    gate.wait_for(1).await;
    let report = fleet.pause("mail", "job").await.unwrap();
    assert_eq!((report.confirmed, report.unsettled), (1, 1));
    if transport.capabilities().uncounted_release {
        wait_for_queue(&transport, &world.job_queue(), |ready, _| ready == 2).await;
        let returned = receive(&*transport, &world.job_queue()).await;
        assert_eq!(returned.info().failures, 0);
        returned.release();
    }
    gate.open(3);
    wait_until(|| running.monitor().health().parts[0].stats.acked >= 1).await;
    fleet.resume("mail", "job").await.unwrap();
    assert_eq!(sorted(gate.wait_for(3).await), [0, 1, 2]);
}

async fn a_pause_keeps_the_order_of_keys(world: &World) {
    #[derive(serde::Serialize, serde::Deserialize)]
    struct Step(u32);
    impl postrider_patterns::Event for Step {
        const TYPE: &'static str = "step";

        fn aggregate_id(&self) -> Option<std::borrow::Cow<'_, str>> {
            Some("same".into())
        }
    }
    let (fleet, gate, mut running) = (fleet(world).await, Gate::default(), Vec::new());
    for _ in 0..2 {
        let (transport, gate) = (world.transport().await, gate.clone());
        let steps = Subscription::durable("mail", "steps").ordered_by_key(1);
        let steps = steps.on(move |Step(number), _| {
            let gate = gate.clone();
            async move { gate.pass(number).await.map(drop) }
        });
        let bus = world.bus(&transport).await;
        running.push(service(&transport).subscription(&bus, steps).start().await.unwrap());
    }
    let queue = instances(&fleet, 2).await.queues.remove(0).name;
    let transport = world.transport().await;
    let bus = world.bus(&transport).await;
    for number in 0..10 {
        bus.publish(&Step(number)).await.unwrap();
    }
    gate.wait_for(1).await;
    assert_eq!(fleet.pause("mail", "steps").await.unwrap().confirmed, 2);
    gate.open(10);
    wait_for_queue(&transport, &queue, |ready, consumers| (ready, consumers) == (9, 0)).await;
    assert_eq!(gate.started(), [0]);
    fleet.resume("mail", "steps").await.unwrap();
    assert_eq!(gate.wait_for(10).await, (0..10).collect::<Vec<_>>());
}

async fn a_paused_service_stays_live_and_ready(world: &World) {
    let (transport, fleet, log) = (world.transport().await, fleet(world).await, Log::default());
    let running = start(&transport, &log).await;
    instances(&fleet, 1).await;
    fleet.pause("mail", "job").await.unwrap();
    world.submit(&transport, [1]).await;
    sleep(HOUR).await;
    let snapshot = running.monitor().snapshot();
    assert!(snapshot.live && snapshot.ready, "{snapshot:?}");
    assert_eq!(snapshot.parts[0].state, "paused");
    let started = transport.env().now();
    assert!(running.stop().await.is_clean());
    assert_eq!((transport.env().now(), log.len()), (started, 0));
}

async fn an_instance_that_was_disconnected_handles_nothing(world: &World) {
    let (transport, fleet, log) = (world.transport().await, fleet(world).await, Log::default());
    let connection = world.memory_transport();
    let _running = start(&(connection.clone() as _), &log).await;
    instances(&fleet, 1).await;
    for is_paused in [true, false] {
        connection.lose_connection();
        let report = match is_paused {
            true => fleet.pause("mail", "job").await,
            false => fleet.resume("mail", "job").await,
        };
        assert_eq!(report.unwrap().confirmed, 0);
        world.submit(&transport, [1]).await;
        sleep(HOUR).await;
        connection.restore_connection();
        sleep(SECOND).await;
        assert_eq!(log.items(), if is_paused { vec![] } else { vec![1; 2] });
    }
}

async fn prefetched_tasks_are_handled_where_returning_them_would_count(world: &World) {
    let old = TestTransport::claiming(world.transport().await, |it| it.uncounted_release = false);
    let (fleet, gate) = (fleet(world).await, Gate::default());
    let worker = gate.handle(worker().concurrency(1).prefetch(3));
    let _running = service(&old).worker(worker).start().await.unwrap();
    instances(&fleet, 1).await;
    world.submit(&old, 0..5).await;
    gate.wait_for(1).await;
    fleet.pause("mail", "job").await.unwrap();
    sleep(SECOND).await;
    gate.open(5);
    sleep(HOUR).await;
    assert_eq!((gate.started(), ready(&*old, "job").await), (vec![0, 1, 2], 2));
}

async fn pauses_routers_and_projections(world: &World) {
    let (transport, fleet, log) = (world.transport().await, fleet(world).await, Log::default());
    let store: Arc<dyn Store> = Arc::new(InMemoryStore::new(transport.env().clone()));
    let projection = Projection::new("totals", &store).on({
        let (store, log) = (store.clone(), log.clone());
        move |events: Vec<Recorded<Created>>, checkpoint| {
            log.push(events.len());
            let store = store.clone();
            async move { Ok(store.commit(checkpoint).await.map(drop)?) }
        }
    });
    declare_queue(&*transport, Queue::classic("elsewhere")).await;
    let router =
        Router::new(input(world, "in")).recipients(|_| Ok(vec![Address::queue("elsewhere")]));
    let _running = service(&transport).router(router).projection(projection).start().await.unwrap();
    instances(&fleet, 1).await;
    for part in ["router", "totals"] {
        assert_eq!(fleet.pause("mail", part).await.unwrap().confirmed, 1);
    }
    publish(&*transport, Address::queue("in"), Message::new("{}")).await;
    store_event(&store, transport.env()).await;
    sleep(Duration::from_secs(60)).await;
    assert_eq!((ready(&*transport, "elsewhere").await, log.len()), (0, 0));
    let state = async || Projection::status(&store, "totals").await.unwrap().unwrap().state();
    assert_eq!(state().await, "paused");
    for part in ["router", "totals"] {
        fleet.resume("mail", part).await.unwrap();
    }
    sleep(SECOND).await;
    assert_eq!((ready(&*transport, "elsewhere").await, log.len()), (1, 1));
    assert_eq!(state().await, "running");
}

async fn refuses_parts_that_cannot_wait(world: &World) {
    let (transport, fleet) = (world.transport().await, fleet(world).await);
    declare_queue(&*transport, Queue::classic("job").with_expires(HOUR)).await;
    let live = Subscription::ephemeral("live").on(|_: Created, _| async { Ok(()) });
    let service = service(&transport).worker(worker().on(|_: Job, _| async { Ok(()) }));
    let service = service.rpc(server()).subscription(&world.bus(&transport).await, live);
    let _running = service.start().await.unwrap();
    assert!(instances(&fleet, 1).await.services[0].parts.iter().all(|part| !part.can_pause));
    for (part, reason) in [("job", "would delete"), ("rpc", "callers"), ("live", "ephemeral")] {
        let error = fleet.pause("mail", part).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unsupported);
        assert!(error.message().contains(reason), "{error}");
    }
}

async fn finds_a_part_by_an_abbreviation(world: &World) {
    let (transport, fleet) = (world.transport().await, fleet(world).await);
    let service = service(&transport).rpc(server());
    let _running = service.subscription(&world.bus(&transport).await, welcome()).start().await;
    instances(&fleet, 1).await;
    for name in ["subscription mail.welcome", "mail.welcome", "welc"] {
        assert_eq!(fleet.resume("mail", name).await.unwrap().part, "subscription mail.welcome");
    }
    assert_eq!(fleet.resume("mail", "mail").await.unwrap().part, "rpc mail");
    let strict = fleet.clone().whole_names();
    let error = strict.pause("mail", "welc").await.unwrap_err();
    assert!(error.message().ends_with("did you mean 'subscription mail.welcome'?"), "{error}");
    strict.resume("mail", "mail.welcome").await.unwrap();
    let names = "'rpc mail', 'subscription mail.welcome'";
    let error = fleet.pause("mail", "ai").await.unwrap_err();
    assert_eq!(error.message(), format!("'ai' fits several parts: {names}"));
    let error = fleet.pause("mail", "x").await.unwrap_err();
    assert_eq!(
        error.message(),
        format!("the service 'mail' has no part 'x'; its parts are {names}")
    );
}

async fn a_pause_handles_the_open_batch_at_once(world: &World) {
    let (transport, fleet, sizes) = (world.transport().await, fleet(world).await, Log::default());
    let log = sizes.clone();
    let worker = worker().on_batch(BatchLimits::new(10, 240 * SECOND), move |jobs: Batch<Job>| {
        log.push(jobs.len());
        async { Ok(()) }
    });
    let _running = service(&transport).worker(worker).start().await.unwrap();
    instances(&fleet, 1).await;
    world.submit(&transport, 0..3).await;
    sleep(SECOND).await;
    fleet.pause("mail", "job").await.unwrap();
    world.submit(&transport, 3..13).await;
    sleep(SECOND).await;
    assert_eq!(sizes.items(), [3]);
    fleet.resume("mail", "job").await.unwrap();
    wait_until(|| sizes.items() == [3, 10]).await;
}
