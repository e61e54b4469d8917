//! Sagas that only wait leave their room to others.

use std::{
    future::ready,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::FutureExt;
use postrider_patterns::{
    HandlerError, RpcServer, Store,
    saga::{RunningSagas, Saga, SagaStatus},
};
use tokio::time::{sleep, timeout};

use super::{DAY, MINUTE, SECOND, World, connect, wait_for};
use crate::support::test_store::{Point, test_store};

async fn wait(saga: Saga, how: String) -> Result<(), HandlerError> {
    match &*how {
        "sleep" => saga.sleep(DAY).await,
        "forever" => saga.sleep(Duration::MAX).await,
        "signal" => saga.signal("go").await?,
        "call and sleep" => {
            saga.call_named::<String>("shop", "create", &7).await?;
            saga.sleep(DAY).await;
        }
        "poll" => loop {
            saga.sleep(SECOND / 2).await;
        },
        _ => saga.pivot().call_named("absent", "work", &()).await,
    }
    Ok(())
}

/// Starts 80 sagas in an instance with room for 10.
async fn crowd(world: &World, how: &str) -> RunningSagas {
    let sagas = world.sagas().on("wait", wait).max_active(10).start().await.unwrap();
    for id in 0..80 {
        sagas.start_saga("wait", &id.to_string(), &how).await.unwrap();
    }
    sagas
}

#[tokio::test(start_paused = true)]
async fn waiting_sagas_do_not_delay_the_next_one() {
    for how in ["sleep", "forever", "signal", "call and sleep", "poll", "absent service"] {
        let world = World::new().await;
        let sagas = crowd(&world, how).await;
        let next = timeout(2 * SECOND, sagas.run::<String>("take_order", "next", &7)).await;
        next.expect(how).unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_saga_that_waits_from_its_start_is_written_once() {
    for how in ["sleep", "forever", "signal"] {
        let world = World::new().await;
        let _sagas = crowd(&world, how).await;
        sleep(MINUTE).await;
        for id in ["0", "79"] {
            let item = world.store.item("saga", id).await.unwrap().unwrap();
            assert_eq!((item.version, item.owner, item.due.is_some()), (1, None, how == "sleep"));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn retries_in_the_store_become_rare_and_reach_a_service_that_returns() {
    let world = World::new().await;
    let sagas = crowd(&world, "absent service").await;
    sleep(5 * MINUTE).await;
    let before = world.version("0").await;
    sleep(5 * MINUTE).await;
    // A claim and a release for each retry.
    assert!((8..=12).contains(&(world.version("0").await - before)));
    let server = RpcServer::new("absent").method_named("work", |(): (), _| ready(Ok(())));
    let _server = server.start(&connect(&world.broker)).await.unwrap();
    timeout(2 * MINUTE, wait_for(&sagas, "79", SagaStatus::Completed)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn sleeps_end_in_time_on_a_store_that_is_polled() {
    let world = World::new().await;
    let hook = |_| ready(Ok(())).boxed();
    let store = test_store(world.store.clone(), hook);
    let naps = async |saga: Saga, millis: u64| {
        for _ in 0..10 {
            saga.sleep(Duration::from_millis(millis)).await;
        }
        Ok(())
    };
    let sagas = world.sagas_with(&store).on("naps", naps).start().await.unwrap();
    for millis in [10, 300, 1_300] {
        let limit = Duration::from_millis(10 * (millis + millis / 20 + 2));
        let id = millis.to_string();
        timeout(limit, sagas.run::<()>("naps", &id, &millis)).await.expect(&id).unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn quick_signals_arrive_at_once_and_replay_no_long_journal() {
    let (world, starts) = (World::new().await, Arc::new(AtomicUsize::new(0)));
    let counter = Arc::clone(&starts);
    let count = move |saga: Saga, (): ()| {
        counter.fetch_add(1, Relaxed);
        async move {
            while saga.signal::<bool>("more").await? {}
            Ok(())
        }
    };
    let sagas = world.sagas().on("count", count).start().await.unwrap();
    sagas.start_saga("count", "7", &()).await.unwrap();
    for sent in 1..=200 {
        sagas.signal("7", "more", &true).await.unwrap();
        sleep(SECOND / 1_000).await;
        assert_eq!(sagas.history("7").await.unwrap().len(), sent + 1);
    }
    assert!(starts.load(Relaxed) < 50, "{starts:?}");
    sleep(MINUTE).await;
    assert_eq!(world.store.item("saga", "7").await.unwrap().unwrap().owner, None);
}

#[tokio::test(start_paused = true)]
async fn an_ordinary_saga_needs_one_commit_for_each_turn_and_no_read() {
    let world = World::new().await;
    let counts = Arc::new([AtomicUsize::new(0), AtomicUsize::new(0)]);
    let counter = Arc::clone(&counts);
    let hook = move |point| {
        if point != Point::AfterCommit {
            counter[usize::from(point == Point::Read)].fetch_add(1, Relaxed);
        }
        ready(Ok(())).boxed()
    };
    let store = test_store(world.store.clone(), hook);
    let sagas = world.sagas_with(&store).publish_events(false).start().await.unwrap();
    for order in 0..100 {
        sagas.run::<String>("take_order", &order.to_string(), &order).await.unwrap();
    }
    let [commits, reads] = [0, 1].map(|kind| counts[kind].load(Relaxed));
    // The first wake-ups start a claim each, before the pace sets in.
    assert!(commits <= 500 && reads < 30, "{commits} commits, {reads} reads");
}

#[tokio::test(start_paused = true)]
async fn sagas_whose_undos_keep_failing_do_not_delay_the_next_one() {
    let world = World::new().await;
    world.services.reject("charge");
    world.services.set("cancel", || ready(Err(HandlerError::transient("down"))));
    let sagas = world.sagas_without_events().max_active(1).start().await.unwrap();
    for id in ["1", "2", "3"] {
        sagas.run::<String>("take_order", id, &7).await.unwrap_err();
    }
    world.services.repair("charge");
    for id in ["4", "5", "6"] {
        sleep(MINUTE).await;
        timeout(SECOND, sagas.run::<String>("take_order", id, &7)).await.unwrap().unwrap();
    }
}
