//! A stop is clean unless it interrupts work.

use std::sync::Arc;

use futures_util::FutureExt;
use postrider_patterns::{
    ConcurrencyLimit, HandlerError, Store, Subscription,
    saga::{Saga, Sagas},
    store::InMemoryStore,
};
use tokio::time::sleep;

use crate::{
    service,
    support::{
        Created, Gate, Log, Patterns, SECOND, World,
        test_store::{Point, test_store},
        tests, wait_until,
    },
    worker,
};

tests! {
    in_memory:
        a_saga_that_is_being_started_is_handed_over,
        events_that_wait_behind_their_key_are_not_unfinished,
        tasks_that_wait_in_middleware_are_not_unfinished;
}

async fn a_saga_that_is_being_started_is_handed_over(world: &World) {
    let (transport, commits, steps) = (world.transport().await, Log::default(), Log::default());
    let log = commits.clone();
    let hook = move |point| {
        let is_slow = point == Point::BeforeCommit;
        if is_slow {
            log.push(());
        }
        sleep(SECOND * u32::from(is_slow)).map(Ok).boxed()
    };
    let inner = Arc::new(InMemoryStore::new(transport.env().clone()));
    let slow = test_store(Arc::clone(&inner), hook);
    let start = async |store: &Arc<dyn Store>| {
        let steps = steps.clone();
        let function = move |saga: Saga, (): ()| {
            let steps = steps.clone();
            async move {
                let step = move |_key| {
                    steps.push(());
                    async { Ok(()) }
                };
                saga.run::<(), _, _>("work", step).await?;
                Ok::<_, HandlerError>(())
            }
        };
        Sagas::new(&transport, store).on("work", function).start().await.unwrap()
    };
    let sagas = start(&slow).await;
    let starter = sagas.clone();
    let worker = worker().on(move |_: crate::support::Job, _| {
        let sagas = starter.clone();
        async move { Ok(sagas.start_saga("work", "1", &()).await.map(drop)?) }
    });
    let running = service(&transport).sagas(&sagas).worker(worker).start().await.unwrap();
    sleep(10 * SECOND).await;
    let before = commits.len();
    world.submit(&transport, [1]).await;
    wait_until(|| commits.len() > before).await;
    let report = running.stop().await;
    assert!(report.is_clean(), "{report:?}");
    assert!(report.parts.iter().all(|part| part.report.released == 0), "{report:?}");

    // It does not wait for the lease of the stopped instance.
    let _next = start(&(inner as Arc<dyn Store>)).await;
    sleep(2 * SECOND).await;
    assert_eq!(steps.len(), 1);
}

async fn events_that_wait_behind_their_key_are_not_unfinished(world: &World) {
    let transport = world.transport().await;
    let (bus, gate) = (world.bus(&transport).await, Gate::default());
    let waiting = gate.clone();
    let ordered = Subscription::durable("mail", "orders").ordered_by_key(1);
    let ordered = ordered.on(move |_: Created, _| {
        let gate = waiting.clone();
        async move { gate.pass(0).await.map(drop) }
    });
    let running = service(&transport).subscription(&bus, ordered).start().await.unwrap();
    bus.publish_all(&vec![Created { order: 1 }; 3]).await.unwrap();
    gate.wait_for(1).await;
    let (report, ()) = tokio::join!(running.stop(), sleep(SECOND).map(|()| gate.open(1)));
    assert!(report.is_clean(), "{report:?}");
    assert_eq!((report.parts[0].report.finished, report.parts[0].report.released), (1, 2));
}

async fn tasks_that_wait_in_middleware_are_not_unfinished(world: &World) {
    let transport = world.transport().await;
    for (deadline, is_clean) in [(SECOND / 2, false), (2 * SECOND, true)] {
        let gate = Gate::default();
        let limited = gate.handle(worker().with(ConcurrencyLimit::new(1)));
        let running = limited.start(&transport).await.unwrap();
        world.submit(&transport, 0..3).await;
        gate.wait_for(1).await;
        let (report, ()) =
            tokio::join!(running.stop(deadline), sleep(SECOND).map(|()| gate.open(1)));
        assert!(report.released >= 2 && report.is_clean() == is_clean, "{report:?}");
    }
}
