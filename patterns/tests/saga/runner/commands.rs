use postrider_core::ErrorKind;
use postrider_patterns::{
    HandlerError, SagaError, Store,
    saga::{RunningSagas, Saga, SagaClient, SagaStatus},
};
use serde_json::Value;
use tokio::time::{sleep, timeout};

use super::{DAY, SECOND, World, wait_for};

async fn approve(saga: Saga, order: u64) -> Result<String, HandlerError> {
    saga.call_named::<String>("shop", "create", &order).undo_named("cancel", &order).await?;
    let decision = tokio::select! {
        decision = saga.signal::<String>("decision") => decision?,
        () = saga.sleep(7 * DAY) => "expired".to_owned(),
    };
    Ok(decision)
}

async fn start(world: &World) -> RunningSagas {
    world.sagas_without_events().on("approve", approve).start().await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_signal_can_come_before_the_saga_waits_for_it() {
    let world = World::new().await;
    world.services.set("create", || async {
        sleep(SECOND).await;
        Ok("slow".into())
    });
    let sagas = start(&world).await;
    sagas.start_saga("approve", "7", &7).await.unwrap();
    let other_process = SagaClient::new(&world.store());
    for decision in ["yes", "no"] {
        other_process.signal("7", "decision", &decision).await.unwrap();
    }
    assert_eq!(sagas.run::<String>("approve", "7", &7).await.unwrap(), "yes");
}

#[tokio::test(start_paused = true)]
async fn waiting_sagas_leave_the_memory_until_a_signal_or_their_deadline() {
    let world = World::new().await;
    let (sagas, start) = (start(&world).await, world.env.now());
    for id in ["7", "8"] {
        sagas.start_saga("approve", id, &7).await.unwrap();
    }
    sleep(10 * SECOND).await;
    let item = world.store.item("saga", "7").await.unwrap().unwrap();
    assert_eq!(item.owner, None, "the instance still executes the saga");
    let waiting = sagas.history("7").await.unwrap().len();
    // Another instance can continue them.
    drop(sagas);
    let sagas = self::start(&world).await;
    sleep(3 * DAY).await;
    assert_eq!(sagas.history("7").await.unwrap().len(), waiting);
    SagaClient::new(&world.store()).signal("7", "decision", &"yes").await.unwrap();
    let decided: String =
        timeout(2 * SECOND, sagas.run("approve", "7", &7)).await.expect("soon").unwrap();
    assert_eq!(decided, "yes");

    assert_eq!(sagas.run::<String>("approve", "8", &7).await.unwrap(), "expired");
    let took = world.env.now() - start;
    assert!(took >= 7 * DAY && took < 7 * DAY + 10 * SECOND, "{took:?}");
    assert_eq!(world.services.log(), ["create", "create"]);
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_saga_is_undone() {
    let world = World::new().await;
    let sagas = start(&world).await;
    for (id, idle) in [("active", SECOND), ("in the store", DAY)] {
        sagas.start_saga("approve", id, &7).await.unwrap();
        sleep(idle).await;
        sagas.cancel(id, "the customer has changed their mind").await.unwrap();
        let error = sagas.run::<String>("approve", id, &7).await.unwrap_err();
        assert!(error.to_string().contains("their mind"), "{error}");
        assert_eq!(sagas.cancel(id, "again").await.unwrap_err().kind(), ErrorKind::NotFound);
    }
    assert_eq!(world.services.log(), ["create", "cancel", "create", "cancel"]);
}

#[tokio::test(start_paused = true)]
async fn the_number_and_size_of_waiting_signals_are_limited() {
    let world = World::new().await;
    let sagas = start(&world).await;
    sagas.start_saga("approve", "7", &7).await.unwrap();
    let large = "x".repeat(300_000);
    let error = sagas.signal("7", "other", &large).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Rejected);
    for number in 0..100 {
        sagas.signal("7", "other", &number).await.unwrap();
    }
    let error = sagas.signal("7", "other", &100).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Rejected);
    sagas.cancel("7", "full").await.unwrap();
    wait_for(&sagas, "7", SagaStatus::Compensated).await;
    let error = sagas.signal("8", "other", &1).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NotFound);
}

#[tokio::test(start_paused = true)]
async fn values_that_could_not_be_decoded_are_rejected() {
    let world = World::new().await;
    let sagas =
        world.sagas().on("echo", async |saga: Saga, (): ()| saga.signal::<Value>("value").await);
    let sagas = sagas.start().await.unwrap();
    let nested = |levels| (0..levels).fold(Value::Null, |value, _| Value::from(vec![value]));
    let error = sagas.start_saga("echo", "6", &nested(120)).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Invalid);
    sagas.start_saga("echo", "7", &()).await.unwrap();
    let error = sagas.signal("7", "value", &nested(120)).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Invalid);
    sagas.signal("7", "value", &nested(90)).await.unwrap();
    assert_eq!(sagas.run::<Value>("echo", "7", &()).await.unwrap(), nested(90));
}

async fn stuck(world: &World, sagas: &RunningSagas) -> String {
    let error = sagas.run::<String>("take_order", "7", &7).await.unwrap_err();
    let SagaError::Stuck(problem) = error else { panic!("{error}") };
    let problem = problem.to_string();
    let info = sagas.status("7").await.unwrap().unwrap();
    assert_eq!((info.status, info.problem.as_ref()), (SagaStatus::Stuck, Some(&problem)));
    let sagas = sagas.list(Some(SagaStatus::Stuck), "", 10).await.unwrap();
    assert_eq!(sagas.len(), 1);
    // A refused call needs an operator.
    sleep(DAY).await;
    assert!(!world.services.log().contains(&"cancel".to_owned()));
    problem
}

/// Returns a world in which the undo of the first step is refused.
async fn refused_undo() -> (World, RunningSagas) {
    let world = World::new().await;
    world.services.reject("charge");
    world.services.reject("cancel");
    let sagas = world.sagas_without_events().start().await.unwrap();
    let problem = stuck(&world, &sagas).await;
    assert!(
        problem.starts_with("step 0 cannot be undone: shop.cancel failed: REFUSED"),
        "{problem}"
    );
    (world, sagas)
}

#[tokio::test(start_paused = true)]
async fn an_operator_retries_a_refused_undo() {
    let (world, sagas) = refused_undo().await;
    world.services.repair("cancel");
    sagas.retry("7").await.unwrap();
    let error = sagas.run::<String>("take_order", "7", &7).await.unwrap_err();
    assert!(matches!(error, SagaError::Failed(_)), "{error}");
    assert_eq!(world.services.log().last().unwrap(), "cancel");
}

#[tokio::test(start_paused = true)]
async fn an_operator_retries_a_refused_undo_of_a_late_call() {
    let world = World::new().await;
    world.services.set("charge", || async {
        sleep(1_800 * SECOND).await;
        Ok("late".into())
    });
    world.services.reject("refund");
    let sagas = world.sagas_without_events().start().await.unwrap();
    let problem = stuck(&world, &sagas).await;
    assert!(problem.contains("bank.refund failed: REFUSED"), "{problem}");
    world.services.repair("refund");
    sagas.retry("7").await.unwrap();
    wait_for(&sagas, "7", SagaStatus::Compensated).await;
    assert!(world.services.log().contains(&"refund".to_owned()));
}

#[tokio::test(start_paused = true)]
async fn an_operator_skips_a_refused_undo() {
    let (world, sagas) = refused_undo().await;
    assert_eq!(sagas.skip("7", 1).await.unwrap_err().kind(), ErrorKind::Invalid);
    sagas.skip("7", 0).await.unwrap();
    wait_for(&sagas, "7", SagaStatus::Compensated).await;
    assert!(!world.services.log().contains(&"cancel".to_owned()));
}

#[tokio::test(start_paused = true)]
async fn an_undo_that_has_not_begun_cannot_be_skipped() {
    let world = World::new().await;
    world.services.reject("charge");
    world.services.reject("release");
    let sagas = world.sagas_without_events().start().await.unwrap();
    stuck(&world, &sagas).await;
    let error = sagas.skip("7", 0).await.unwrap_err();
    assert_eq!(error.message(), "the undo of step 0 has not begun; the saga first undoes step 1");

    // Without an instance, a skip that waits in the store counts.
    sagas.stop(SECOND).await;
    let client = SagaClient::new(&world.store());
    client.skip("7", 1).await.unwrap();
    client.skip("7", 0).await.unwrap();
    let sagas = world.sagas_without_events().start().await.unwrap();
    wait_for(&sagas, "7", SagaStatus::Compensated).await;
}

#[tokio::test(start_paused = true)]
async fn an_operator_answers_or_retries_a_call_that_was_refused_after_the_pivot() {
    for answers in [true, false] {
        let world = World::new().await;
        world.services.reject("ship");
        let sagas = world.sagas_without_events().start().await.unwrap();
        let problem = stuck(&world, &sagas).await;
        assert!(problem.starts_with("the saga failed after its pivot"), "{problem}");
        let error = sagas.cancel("7", "too late").await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid);
        let expected = if answers {
            // The function expects a text.
            sagas.answer("7", 3, &77).await.unwrap();
            sleep(60 * SECOND).await;
            assert_eq!(sagas.status("7").await.unwrap().unwrap().status, SagaStatus::Stuck);
            sagas.answer("7", 3, &"by hand").await.unwrap();
            "by hand"
        } else {
            world.services.repair("ship");
            sagas.retry("7").await.unwrap();
            "ship done"
        };
        let info = wait_for(&sagas, "7", SagaStatus::Completed).await;
        assert_eq!(info.result.unwrap().unwrap(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn an_undo_continues_when_its_service_is_back_after_an_hour() {
    let world = World::new().await;
    world.services.reject("charge");
    let (env, start) = (world.env.clone(), world.env.now());
    world.services.set("cancel", move || {
        let is_back = env.now() - start > 3_600 * SECOND;
        async move { if is_back { Ok("ok".into()) } else { Err(HandlerError::transient("down")) } }
    });
    let sagas = world.sagas_without_events().start().await.unwrap();
    let error = sagas.run::<String>("take_order", "7", &7).await.unwrap_err();
    assert!(matches!(error, SagaError::Stuck(_)), "{error}");
    wait_for(&sagas, "7", SagaStatus::Compensated).await;
}
