//! Readiness while a store is unavailable.

use std::{
    future::ready,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use futures_util::future::BoxFuture;
use postrider_core::{Error, ErrorKind, Result, Transport};
use postrider_patterns::{
    Deduplicate, Defaults, OutboxRelay, Projection, Recorded, Sagas, Service, Store,
    discovery::{InstanceHealth, Registry},
    idempotency::DurableIdempotencyStore,
    service::{ProblemKind, Severity},
    store::InMemoryStore,
};
use tokio::time::sleep;

use crate::{
    VISIBLE, announcement, server, service,
    support::{
        Gate, Paid, Patterns, SECOND, World,
        database::{Database, Status},
        test_store::{Point, test_store},
        tests,
    },
    welcome, worker,
};

tests! {
    in_memory:
        each_use_of_a_store_ends_readiness_during_its_outage,
        a_store_that_refuses_changes_is_unavailable_but_not_after_one_failure,
        a_full_disk_ends_readiness_although_small_changes_succeed,
        a_silent_store_delays_no_other_sample,
        a_monitor_does_not_keep_the_store_open;
}

async fn services(
    world: &World,
    transport: &Arc<dyn Transport>,
    store: &Arc<dyn Store>,
) -> Vec<Service> {
    let (new, worker) = (|| service(transport), || Gate::default().handle(worker()));
    let keys = || Arc::new(DurableIdempotencyStore::new(store));
    let deduplicate = || Deduplicate::by_message_id().durable(store);
    let projection = Projection::new("sales", store).on(|_: Vec<Recorded<Paid>>, _| ready(Ok(())));
    let with_default = Defaults::of(transport).with(deduplicate()).on(transport);
    vec![
        new().store(store),
        new().outbox(OutboxRelay::new(store)),
        new().projection(projection),
        new().with_sagas(Sagas::new(transport, store)).store(store),
        new().sagas(&Sagas::new(transport, store).start().await.unwrap()),
        new().rpc(server().idempotent_with(store)),
        new().rpc(server().idempotency_store(keys())),
        new().worker(worker().idempotency_store(keys())),
        new().subscription(&world.bus(transport).await, welcome().with(Arc::new(deduplicate()))),
        service(&with_default).worker(worker()),
    ]
}

async fn each_use_of_a_store_ends_readiness_during_its_outage(world: &World) {
    let transport = world.transport().await;
    let (database, store) = Database::new(transport.env());
    let mut running = Vec::new();
    for service in services(world, &transport, &store).await {
        running.push(service.start().await.unwrap());
    }
    for (status, cause) in
        [(Status::Down, "connection refused"), (Status::Silent, "has not answered")]
    {
        sleep(Duration::from_millis(1)).await;
        database.set(status);
        sleep(VISIBLE).await;
        for (number, service) in running.iter().enumerate() {
            let (health, snapshot) = (service.monitor().health(), service.monitor().snapshot());
            assert!(health.is_live() && !health.is_ready(), "{number}: {health:?}");
            assert!(snapshot.live && !snapshot.ready);
            let [problem] = &snapshot.problems[..] else { panic!("{number}: {snapshot:?}") };
            assert_eq!((problem.severity, problem.kind), (Severity::Down, ProblemKind::Store));
            assert!(problem.message.contains(cause), "{number}: {problem:?}");
            assert!(
                health.parts.iter().all(|part| part.problem.as_ref() == Some(&problem.message))
            );
        }
        database.set(Status::Up);
        sleep(10 * SECOND).await;
        for service in &running {
            let health = service.monitor().health();
            assert!(health.is_ready() && health.problems.is_empty(), "{health:?}");
        }
    }
}

async fn a_store_that_refuses_changes_is_unavailable_but_not_after_one_failure(world: &World) {
    let (transport, refusals) = (world.transport().await, Arc::new(AtomicU32::new(0)));
    let left = Arc::clone(&refusals);
    let hook = move |point| -> BoxFuture<'static, Result<()>> {
        let refuses = point == Point::BeforeCommit
            && left
                .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |n| n.checked_sub(1))
                .is_ok();
        let error = Error::new(ErrorKind::Unavailable, "commit", "the disk is full");
        Box::pin(ready(if refuses { Err(error) } else { Ok(()) }))
    };
    let inner = Arc::new(InMemoryStore::new(transport.env().clone()));
    let store = test_store(inner, hook);
    let registry = Registry::builder(&world.transport().await).start().await.unwrap();
    let running = service(&transport).store(&store).announce(announcement()).start().await.unwrap();
    refusals.store(1, Ordering::Relaxed);
    for _ in 0..30 {
        sleep(SECOND / 2).await;
        assert!(running.monitor().health().is_ready());
    }
    assert_eq!(refusals.swap(u32::MAX, Ordering::Relaxed), 0);
    sleep(VISIBLE).await;
    let health = running.monitor().health();
    assert!(!health.is_ready() && health.problems[0].message.contains("the disk is full"));
    let announced = || registry.instances("mail")[0].health.clone();
    assert_eq!(announced(), InstanceHealth::Unhealthy("a store is unavailable".to_owned()));
    refusals.store(0, Ordering::Relaxed);
    sleep(3 * SECOND).await;
    assert_eq!(announced(), InstanceHealth::Healthy);
}

async fn a_full_disk_ends_readiness_although_small_changes_succeed(world: &World) {
    let transport = world.transport().await;
    let (database, store) = Database::new(transport.env());
    let running = service(&transport).store(&store).start().await.unwrap();
    database.run_out_of_space();
    sleep(10 * SECOND).await;
    let health = running.monitor().health();
    assert!(!health.is_ready() && health.problems[0].message.contains("disk is full"));
    sleep(10 * SECOND).await;
    assert!(running.monitor().health().is_ready());
}

async fn a_silent_store_delays_no_other_sample(world: &World) {
    let transport = world.transport().await;
    let [(silent, first), (down, second)] = [(); 2].map(|()| Database::new(transport.env()));
    silent.set(Status::Silent);
    let worker = Gate::default().handle(worker()).concurrency(1).prefetch(1);
    let running = service(&transport).store(&first).store(&second).worker(worker).start().await;
    let running = running.unwrap();
    sleep(SECOND).await;
    down.set(Status::Down);
    world.submit(&transport, 0..3).await;
    sleep(5 * SECOND).await;
    let snapshot = running.monitor().snapshot();
    assert_eq!((snapshot.parts[0].backlog, snapshot.problems.len()), (Some(2), 1));
}

async fn a_monitor_does_not_keep_the_store_open(world: &World) {
    let transport = world.transport().await;
    let (_, store) = Database::new(transport.env());
    let service = service(&transport).store(&store).with_sagas(Sagas::new(&transport, &store));
    let running = service.start().await.unwrap();
    let monitor = running.monitor();
    running.stop().await;
    sleep(SECOND).await;
    assert_eq!((Arc::strong_count(&store), monitor.snapshot().ready), (1, false));
}
