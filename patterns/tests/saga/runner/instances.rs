use std::{
    future::ready,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::{FutureExt, future::join_all};
use postrider_core::{Error, ErrorKind};
use postrider_patterns::{
    Context, EventBus, HandlerError, RpcServer, SagaError, Store, Subscription,
    saga::{Saga, SagaStatus},
};
use tokio::{
    sync::mpsc,
    time::{sleep, timeout},
};

use super::{DAY, LEASE, SECOND, World, connect, services::Log, wait_for};
use crate::support::{
    database::Database,
    test_store::{Point, test_store},
};

#[tokio::test(start_paused = true)]
async fn instances_share_the_sagas() {
    let world = World::new().await;
    let instances = [world.start().await, world.sagas().max_active(5).start().await.unwrap()];
    let runs = (0..50_u64).flat_map(|order| {
        instances.iter().map(move |sagas| async move {
            sagas.run::<String>("take_order", &order.to_string(), &order).await.unwrap()
        })
    });
    assert_eq!(join_all(runs).await, vec!["ship done"; 100]);
    assert_eq!(world.services.log().len(), 200);
}

#[tokio::test(start_paused = true)]
async fn an_id_belongs_to_one_function_and_input() {
    let world = World::new().await;
    let sagas = world.sagas().on("other", async |_saga: Saga, _: u64| Ok(()));
    let sagas = sagas.start().await.unwrap();
    sagas.run::<String>("take_order", "7", &7).await.unwrap();
    for (name, input) in [("take_order", 8), ("other", 7)] {
        let error = sagas.start_saga(name, "7", &input).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Mismatch);
    }
    let error = sagas.start_saga("unknown", "8", &8).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Invalid);
}

/// A store that can be made unavailable. Its commits then have an unknown result.
fn fragile_store(world: &World) -> (Arc<AtomicBool>, Arc<dyn Store>) {
    let is_down = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&is_down);
    let hook = move |point| {
        let kind = match point {
            Point::AfterCommit => ErrorKind::Unknown,
            // Some commits are applied.
            Point::BeforeCommit => return ready(Ok(())).boxed(),
            Point::Read => ErrorKind::Unavailable,
        };
        let is_down = flag.load(Relaxed);
        let result = if is_down { Err(Error::new(kind, "test", "down")) } else { Ok(()) };
        ready(result).boxed()
    };
    (is_down, test_store(world.store.clone(), hook))
}

fn fail_after_first_step(world: &World, is_down: &Arc<AtomicBool>) {
    let (is_down, has_failed) = (Arc::clone(is_down), AtomicBool::new(false));
    world.services.set("create", move || {
        if !has_failed.swap(true, Relaxed) {
            is_down.store(true, Relaxed);
        }
        async { Ok("done".into()) }
    });
}

#[tokio::test(start_paused = true)]
async fn sagas_continue_after_the_store_was_unavailable() {
    let world = World::new().await;
    let (is_down, store) = fragile_store(&world);
    let sagas = world.sagas_with(&store).start().await.unwrap();
    fail_after_first_step(&world, &is_down);
    sagas.start_saga("take_order", "7", &7).await.unwrap();
    sleep(60 * SECOND).await;
    assert_eq!(world.services.log(), ["create"]);
    let error = sagas.start_saga("take_order", "8", &8).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unknown);
    is_down.store(false, Relaxed);
    sagas.run::<String>("take_order", "7", &7).await.unwrap();
    sagas.run::<String>("take_order", "8", &8).await.unwrap();
    assert_eq!(world.services.log().len(), 8);
}

#[tokio::test(start_paused = true)]
async fn a_former_owner_cannot_change_a_saga() {
    let world = World::new().await;
    let (is_down, store) = fragile_store(&world);
    let first = world.sagas_with(&store).start().await.unwrap();
    fail_after_first_step(&world, &is_down);
    first.start_saga("take_order", "7", &7).await.unwrap();
    sleep(SECOND).await;
    let second = world.start().await;
    second.run::<String>("take_order", "7", &7).await.unwrap();
    let history = second.history("7").await.unwrap();
    is_down.store(false, Relaxed);
    sleep(60 * SECOND).await;
    assert_eq!(second.history("7").await.unwrap(), history);
    assert_eq!(world.services.log().len(), 4);
    first.run::<String>("take_order", "7", &7).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_former_owner_stops_its_work() {
    let world = World::new().await;
    let (is_down, store) = fragile_store(&world);
    let work = Log::default();
    let log = work.clone();
    let function = move |saga: Saga, (): ()| {
        let log = log.clone();
        async move {
            let work = saga.run("work", move |_key| async move {
                for _ in 0..60 {
                    log.push("working");
                    sleep(SECOND).await;
                }
                Ok(())
            });
            work.await
        }
    };
    let first = world.sagas_with(&store).on("work", function.clone()).start().await.unwrap();
    first.start_saga("work", "7", &()).await.unwrap();
    is_down.store(true, Relaxed);
    let second = world.sagas().on("work", function).start().await.unwrap();
    sleep(LEASE + SECOND).await;
    is_down.store(false, Relaxed);
    sleep(SECOND).await;
    let before = work.items().len();
    sleep(10 * SECOND).await;
    assert_eq!(work.items().len(), before + 10, "only the second instance is working");
    second.run::<()>("work", "7", &()).await.unwrap();
}

/// Books with an airline that is missing at first.
async fn fly(saga: Saga, trip: u64) -> Result<String, HandlerError> {
    saga.call_named::<String>("airline", "book", &trip).undo_named("cancel", &trip).await
}

#[tokio::test(start_paused = true)]
async fn an_instance_that_regains_a_saga_undoes_what_another_one_has_sent() {
    let world = World::new().await;
    let is_down = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&is_down);
    let hook = move |_: Point| {
        let error = Error::new(ErrorKind::Unavailable, "test", "down");
        ready(if flag.load(Relaxed) { Err(error) } else { Ok(()) }).boxed()
    };
    let store = test_store(world.store.clone(), hook);
    let first = world.sagas_with(&store).on("fly", fly).start().await.unwrap();
    first.start_saga("fly", "7", &7).await.unwrap();
    is_down.store(true, Relaxed);
    // The first instance cannot send the request, and cannot store this.
    sleep(LEASE).await;

    let log = Log::default();
    let (booked, cancelled) = (log.clone(), log.clone());
    let airline = RpcServer::new("airline")
        .method_named("book", move |_: u64, _: Context| {
            booked.push("book");
            async {
                sleep(60 * SECOND).await;
                Ok("late")
            }
        })
        .method_named("cancel", move |_: u64, _: Context| {
            cancelled.push("cancel");
            ready(Ok(()))
        })
        .idempotent_with(&world.store());
    let _airline = airline.start(&connect(&world.broker)).await.unwrap();
    let second = world.sagas().on("fly", fly).start().await.unwrap();
    sleep(LEASE).await;
    assert_eq!(log.items(), ["book"]);
    second.stop(Duration::ZERO).await;
    is_down.store(false, Relaxed);
    let error = first.run::<String>("fly", "7", &7).await.unwrap_err();
    assert!(matches!(error, SagaError::Failed(_)), "{error}");
    assert_eq!(log.items(), ["book", "cancel"]);
}

async fn wait_an_hour(saga: Saga, order: u64) -> Result<String, HandlerError> {
    saga.call_named::<String>("shop", "create", &order).undo_named("cancel", &order).await?;
    saga.sleep(3_600 * SECOND).await;
    saga.call_named("shop", "ship", &order).await
}

#[tokio::test(start_paused = true)]
async fn a_saga_without_a_function_waits_for_an_instance_that_has_it() {
    let world = World::new().await;
    let first = world.sagas().on("wait", wait_an_hour).start().await.unwrap();
    for id in ["7", "8"] {
        first.start_saga("wait", id, &7).await.unwrap();
    }
    sleep(SECOND).await;
    first.stop(SECOND).await;
    drop(first);
    let second = world.start().await;
    for id in ["7", "8"] {
        let info = wait_for(&second, id, SagaStatus::Stuck).await;
        assert!(info.problem.unwrap().contains("no saga function 'wait'"));
    }
    // Only the journal is needed to undo its steps.
    second.cancel("8", "no").await.unwrap();
    wait_for(&second, "8", SagaStatus::Compensated).await;
    assert_eq!(world.services.log(), ["create", "create", "cancel"]);

    assert_eq!(world.sagas().verify().await.unwrap().len(), 1);
    let sagas = world.sagas().on("wait", wait_an_hour);
    assert!(sagas.verify().await.unwrap().is_empty());
    let _third = sagas.start().await.unwrap();
    wait_for(&second, "7", SagaStatus::Completed).await;
}

#[tokio::test(start_paused = true)]
async fn verify_finds_changed_functions() {
    let world = World::new().await;
    let sagas = world.sagas().on("wait", wait_an_hour).start().await.unwrap();
    sagas.start_saga("wait", "7", &7).await.unwrap();
    let changed = world.sagas().on("wait", async |saga: Saga, order: u64| {
        saga.call_named::<String>("shop", "reserve", &order).await
    });
    let found = changed.verify().await.unwrap();
    assert_eq!(found[0].id, "7");
    let problem = found[0].problem.as_deref().unwrap();
    assert!(problem.contains("does not repeat its journal"), "{problem}");
    assert!(world.services.log().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_stopped_instance_hands_over_its_sagas_at_once() {
    let world = World::new().await;
    let work = Log::default();
    let log = work.clone();
    let sagas = || {
        let log = log.clone();
        world.sagas().on("work", move |saga: Saga, (): ()| {
            let log = log.clone();
            async move {
                for number in 0..10 {
                    let log = log.clone();
                    let step = saga.run(&format!("step {number}"), move |_key| async move {
                        sleep(SECOND).await;
                        log.push(&number.to_string());
                        Ok(())
                    });
                    step.await?;
                }
                Ok(())
            }
        })
    };
    let first = sagas().start().await.unwrap();
    let second = sagas().start().await.unwrap();
    first.start_saga("work", "7", &()).await.unwrap();
    sleep(SECOND * 5 / 2).await;
    let stopped_at = world.env.now();
    first.stop(5 * SECOND).await;
    assert!(world.env.now() - stopped_at <= SECOND, "the current step is finished");
    timeout(LEASE, second.run::<()>("work", "7", &())).await.expect("no wait").unwrap();
    assert_eq!(work.items().len(), 10, "no step was repeated");
    // A stopped instance can still start sagas for others.
    first.run::<()>("work", "8", &()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_slow_claim_or_renewal_does_not_undo_the_handover() {
    // The store slows down before the claim of a saga, or after it.
    for (is_claimed, running_time) in [(false, SECOND / 2), (true, LEASE / 3)] {
        let world = World::new().await;
        world.services.set("create", || async {
            sleep(DAY).await;
            Ok("created".to_owned())
        });
        let is_slow = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&is_slow);
        let hook = move |point| {
            let is_slow = point == Point::Read && flag.load(Relaxed);
            sleep(2 * SECOND * u32::from(is_slow)).map(Ok).boxed()
        };
        let store = test_store(world.store.clone(), hook);
        let sagas = world.sagas_with(&store).start().await.unwrap();
        let changes = sagas.prepare_start("take_order", "7", &7_u64).await.unwrap();
        sleep(SECOND).await;
        is_slow.store(!is_claimed, Relaxed);
        world.store.commit(changes).await.unwrap();
        sleep(SECOND / 4).await;
        is_slow.store(true, Relaxed);
        sleep(running_time).await;
        is_slow.store(false, Relaxed);
        sagas.stop(LEASE).await;
        sleep(2 * SECOND).await;
        let item = world.store.item("saga", "7").await.unwrap().unwrap();
        assert!(item.due.unwrap() <= world.env.timestamp(), "claimed: {is_claimed}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_stop_does_not_wait_for_services() {
    let world = World::new().await;
    world.services.set("create", || async {
        sleep(60 * SECOND).await;
        Ok("created".to_owned())
    });
    let sagas = world.start().await;
    let waiting = sagas.clone();
    let waiting =
        tokio::spawn(async move { waiting.run::<String>("take_order", "7", &7_u64).await });
    sleep(SECOND).await;
    let stopped_at = world.env.now();
    sagas.stop(DAY).await;
    assert!(world.env.now() - stopped_at <= SECOND);
    let error = waiting.await.unwrap().unwrap_err();
    assert!(matches!(error, SagaError::Other(error) if error.kind() == ErrorKind::Unknown));
    world.start().await.run::<String>("take_order", "7", &7_u64).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn finished_sagas_are_deleted_after_their_retention() {
    let world = World::new().await;
    let sagas = world.sagas_without_events().retention(DAY).start().await.unwrap();
    for order in 0..250_u64 {
        sagas.run::<String>("take_order", &order.to_string(), &order).await.unwrap();
    }
    assert_eq!(sagas.list(Some(SagaStatus::Completed), "", 1_000).await.unwrap().len(), 250);
    assert!(sagas.list(None, "", 1_000).await.unwrap().is_empty());
    sleep(DAY + 120 * SECOND).await;
    assert_eq!(sagas.status("7").await.unwrap(), None);
    assert!(sagas.history("7").await.unwrap().is_empty());
    assert!(sagas.list(Some(SagaStatus::Completed), "", 1_000).await.unwrap().is_empty());
    // The services must not return the replies to the first saga with this ID.
    sagas.run::<String>("take_order", "7", &7).await.unwrap();
    assert_eq!(world.services.log().len(), 251 * 4);
}

#[tokio::test(start_paused = true)]
async fn publishes_an_event_for_each_status() {
    let world = World::new().await;
    let (sender, mut events) = mpsc::unbounded_channel();
    let subscription =
        Subscription::ephemeral("test").concurrency(1).on_pattern("saga.#", move |event, _| {
            let saga = event.aggregate_id().unwrap_or_default().to_owned();
            sender.send((saga, event.event_type().to_owned())).unwrap();
            ready(Ok(()))
        });
    let bus = EventBus::new(&connect(&world.broker)).await.unwrap();
    let _subscribed = bus.subscribe(subscription).await.unwrap();

    world.services.reject("ship");
    let sagas = world.start().await;
    let error = sagas.run::<String>("take_order", "7", &7).await.unwrap_err();
    assert!(matches!(error, SagaError::Stuck(_)));
    world.services.repair("ship");
    sagas.retry("7").await.unwrap();
    wait_for(&sagas, "7", SagaStatus::Completed).await;
    world.services.reject("charge");
    sagas.run::<String>("take_order", "8", &8).await.unwrap_err();
    for (saga, event_type) in [
        ("7", "saga.started"),
        ("7", "saga.stuck"),
        ("7", "saga.completed"),
        ("8", "saga.started"),
        ("8", "saga.compensated"),
    ] {
        let received = timeout(DAY, events.recv()).await.unwrap().unwrap();
        assert_eq!(received, (saga.to_owned(), event_type.to_owned()));
    }
}

#[tokio::test(start_paused = true)]
async fn callers_do_not_poll_for_short_sagas_of_their_instance() {
    async fn work(saga: Saga, _: u32) -> Result<(), HandlerError> {
        saga.run("work", |_| sleep(SECOND / 4).map(Ok)).await
    }
    let world = World::new().await;
    let (database, store) = Database::new(&world.env);
    let sagas = world.sagas_with(&store).on("work", work).publish_events(false);
    let sagas = sagas.start().await.unwrap();
    let run = async |id: u32| sagas.run::<()>("work", &id.to_string(), &id).await.unwrap();
    join_all((0..100).map(run)).await;
    let reads = database.operations() - database.commits();
    assert!(reads < 100, "{reads}");
}
