//! A failure that is not the business's answer waits for a repair.

use std::collections::BTreeSet;

use postrider_core::ErrorKind;
use postrider_patterns::{codes, saga::SagaStatus::*};

use super::*;

#[tokio::test(start_paused = true)]
async fn a_missing_service_or_method_holds_until_it_is_deployed() {
    let world = World::new();
    let (_bank, sagas) = (world.serve("bank", &["charge", "refund"]).await, world.holding().await);
    sagas.start_saga("order", "a", &()).await.unwrap();
    assert!(world.reaches("a", Stuck).await.held_until().is_some());

    let broken = world.serve("depot", &["recall"]).await;
    sleep(20 * MINUTE).await;
    assert!(world.info("a").await.problem.unwrap().contains(codes::UNKNOWN_METHOD));
    broken.stop(SECOND).await;

    let _fixed = world.serve("depot", &["ship"]).await;
    assert_eq!(world.reaches("a", Completed).await.held_until(), None);
    assert_eq!(["charge", "refund", "ship"].map(|it| world.shop.runs(it).len()), [1, 0, 1]);
    // An empty field is not stored.
    let state = world.store.item("finished_saga", "a").await.unwrap().unwrap();
    assert!(!String::from_utf8_lossy(&state.data).contains("holds"));
}

#[tokio::test(start_paused = true)]
async fn a_refused_call_runs_again_with_the_same_key_for_other_systems() {
    let world = World::new();
    let (_services, sagas) = (world.serve_all().await, world.holding().await);
    world.shop.set("ship", bug());
    sagas.start_saga("order", "a", &()).await.unwrap();
    sleep(20 * MINUTE).await;

    world.shop.fix("ship");
    world.client.retry("a").await.unwrap();
    sleep(3 * SECOND).await;
    assert_eq!(world.info("a").await.status, Completed);
    let keys = world.shop.runs("ship");
    assert!(keys.len() > 3 && BTreeSet::from_iter(&keys).len() == 1, "{keys:?}");
}

#[tokio::test(start_paused = true)]
async fn an_unknown_method_does_not_hide_the_reply_of_an_earlier_attempt() {
    let world = World::new();
    let [_bank, depot] = world.serve_all().await;
    let first = world.holding().await;
    first.start_saga("order", "a", &()).await.unwrap();
    sleep(SECOND * 3 / 2).await;
    first.stop(SECOND).await;
    depot.stop(MINUTE).await;

    let (broken, _sagas) = (world.serve("depot", &["recall"]).await, world.holding().await);
    world.reaches("a", Stuck).await;
    broken.stop(SECOND).await;
    let _fixed = world.serve("depot", &["ship"]).await;
    world.reaches("a", Completed).await;
    assert_eq!(world.shop.runs("ship").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn an_answer_of_the_business_is_never_held() {
    let world = World::new();
    let (_services, sagas) = (world.serve_all().await, world.holding().await);
    world.shop.set("ship", Err(HandlerError::rejected("SOLD_OUT", "none are left")));
    sagas.start_saga("order", "a", &()).await.unwrap();
    sleep(5 * SECOND).await;
    assert_eq!(world.info("a").await.status, Compensated);
}

#[tokio::test(start_paused = true)]
async fn the_end_of_a_hold_and_a_cancellation_undo_the_failed_step_too() {
    let world = World::new();
    let (_services, sagas) = (world.serve_all().await, world.holding().await);
    world.shop.set("ship", bug());
    for id in ["ends", "cancelled"] {
        sagas.start_saga("order", id, &()).await.unwrap();
    }
    let until = world.reaches("ends", Stuck).await.held_until().unwrap();
    sleep(MINUTE).await;
    world.client.cancel("cancelled", "no").await.unwrap();
    sleep(5 * SECOND).await;
    assert_eq!(world.info("cancelled").await.status, Compensated);

    let ended = world.reaches("ends", Compensated).await;
    assert!((until..until + MINUTE).contains(&ended.ended_at.unwrap()), "{ended:?}");
    assert_eq!(ended.result.unwrap().unwrap_err().code(), "NOT_CONFIGURED");
    assert_eq!(["recall", "refund"].map(|it| world.shop.runs(it).len()), [2, 2]);
}

#[tokio::test(start_paused = true)]
async fn a_call_that_was_never_sent_needs_no_undo() {
    let world = World::new();
    let (_bank, sagas) = (world.serve("bank", &["charge", "refund"]).await, world.holding().await);
    sagas.start_saga("order", "a", &()).await.unwrap();
    world.reaches("a", Compensated).await;
    assert_eq!(world.shop.runs("refund").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_repair_during_a_downtime_counts_after_the_end_of_the_hold() {
    let world = World::new();
    let (_services, sagas) = (world.serve_all().await, world.holding().await);
    world.shop.set("ship", bug());
    sagas.start_saga("order", "a", &()).await.unwrap();
    world.reaches("a", Stuck).await;
    sagas.stop(SECOND).await;
    sleep(2 * HOUR).await;

    world.shop.fix("ship");
    let _sagas = world.holding().await;
    world.reaches("a", Completed).await;
}

#[tokio::test(start_paused = true)]
async fn deadlines_signals_and_fallbacks_work_beside_a_held_step() {
    async fn racing(saga: Saga, (): ()) -> Result<String, HandlerError> {
        let winner = tokio::select! {
            shipped = saga.call_named::<u64>("depot", "ship", &()) => shipped.map(|_| "shipped")?,
            () = saga.sleep(10 * MINUTE) => "deadline",
            _ = saga.signal::<()>("stop") => "signal",
        };
        Ok(winner.to_owned())
    }
    async fn fallback(saga: Saga, (): ()) -> Result<u64, HandlerError> {
        Ok(saga.call_named("depot", "ship", &()).hold_failures(Duration::ZERO).await.unwrap_or(7))
    }
    for reply in [bug(), Ok(json!("undecodable"))] {
        let world = World::new();
        world.shop.set("ship", reply);
        let sagas = world.sagas().on("racing", racing).on("fallback", fallback).hold_failures(HOUR);
        let (_services, sagas) = (world.serve_all().await, sagas.start().await.unwrap());
        assert_eq!(sagas.run::<u64>("fallback", "fallback", &()).await.unwrap(), 7);
        for id in ["deadline", "signal"] {
            sagas.start_saga("racing", id, &()).await.unwrap();
            world.reaches(id, Stuck).await;
        }
        sleep(3 * MINUTE).await;
        world.client.signal("signal", "stop", &()).await.unwrap();
        for (id, wait) in [("signal", SECOND), ("deadline", 7 * MINUTE)] {
            sleep(wait).await;
            assert_eq!(world.info(id).await.result, Some(Ok(json!(id))));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_undecodable_result_waits_for_a_release_or_an_answer() {
    async fn tolerant(saga: Saga, (): ()) -> Result<Value, HandlerError> {
        charge(&saga).await?;
        saga.call_named("depot", "ship", &()).undo_named("recall", &()).await
    }
    let world = World::new();
    let (_services, sagas) = (world.serve_all().await, world.holding().await);
    world.shop.set("ship", Ok(json!("DHL")));
    for id in ["answered", "deployed"] {
        sagas.start_saga("order", id, &()).await.unwrap();
    }
    sleep(20 * MINUTE).await;
    for (answer, status) in [(json!("wrong too"), Stuck), (json!(5), Completed)] {
        world.client.answer("answered", 1, &answer).await.unwrap();
        sleep(2 * SECOND).await;
        assert_eq!(world.info("answered").await.status, status);
    }

    sagas.stop(SECOND).await;
    let _fixed =
        Sagas::new(&world.transport, &world.store).on("order", tolerant).start().await.unwrap();
    assert_eq!(world.reaches("deployed", Completed).await.result, Some(Ok(json!("DHL"))));
    assert_eq!(["ship", "recall"].map(|it| world.shop.runs(it).len()), [2, 0]);
}

#[tokio::test(start_paused = true)]
async fn a_panic_of_the_function_is_held_and_repeats_no_step() {
    let world = World::new();
    let release = |is_broken: bool| {
        let shop = world.shop.clone();
        let function = move |saga: Saga, fails_at: u64| {
            let shop = shop.clone();
            async move {
                assert!(!is_broken || fails_at != 0, "a bug");
                saga.run("mail", move |key| shop.handle("mail", key)).await?;
                assert!(!is_broken || fails_at != 1, "a bug");
                if fails_at == 2 { Err(HandlerError::internal("its own decision")) } else { Ok(()) }
            }
        };
        world.sagas().on("mail", function).hold_failures(HOUR).start()
    };
    let broken = release(true).await.unwrap();
    for fails_at in 0..3 {
        broken.start_saga("mail", &fails_at.to_string(), &fails_at).await.unwrap();
    }
    sleep(30 * MINUTE).await;
    for (id, status) in [("0", Stuck), ("1", Stuck), ("2", Compensated)] {
        assert_eq!(world.info(id).await.status, status, "{id}");
    }
    broken.stop(SECOND).await;

    let fixed = release(false).await.unwrap();
    world.reaches("0", Completed).await;
    world.reaches("1", Completed).await;
    assert_eq!(world.shop.runs("mail").len(), 3);
    fixed.stop(SECOND).await;

    let never_fixed = release(true).await.unwrap();
    never_fixed.start_saga("mail", "late", &1).await.unwrap();
    assert_eq!(
        world.reaches("late", Compensated).await.result.unwrap().unwrap_err().code(),
        codes::PANIC
    );
}

#[tokio::test(start_paused = true)]
async fn a_held_local_step_is_repeated_beside_a_running_one() {
    let world = World::new();
    let shop = world.shop.clone();
    let function = move |saga: Saga, (): ()| {
        let shop = shop.clone();
        async move {
            let slow = saga.run("slow", async |_| {
                sleep(2 * MINUTE).await;
                Ok(())
            });
            tokio::try_join!(slow, saga.run("mail", move |key| shop.handle("mail", key)))
        }
    };
    world.shop.set("mail", bug());
    let sagas = world.sagas().on("both", function).hold_failures(HOUR).start().await.unwrap();
    sagas.start_saga("both", "a", &()).await.unwrap();
    sleep(30 * SECOND).await;
    assert_eq!(world.info("a").await.status, Stuck);
    world.shop.fix("mail");
    sleep(91 * SECOND).await;
    assert_eq!(world.info("a").await.status, Completed);
    assert_eq!(BTreeSet::from_iter(world.shop.runs("mail")).len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_failed_task_waits_for_its_redrive() {
    let rejection = Err(HandlerError::rejected("NO", "an answer"));
    for (reply, status) in
        [(Some(Ok(json!(1))), Completed), (Some(rejection), Compensated), (None, Compensated)]
    {
        let world = World::new();
        let _running = (world.serve_all().await, world.work().await);
        let sagas = world.holding().await;
        world.shop.set("pack", bug());
        sagas.start_saga("packing", "a", &7).await.unwrap();
        sleep(30 * MINUTE).await;
        assert!(world.info("a").await.problem.unwrap().contains("redrive"));

        let wait = if reply.is_some() { 5 * SECOND } else { 32 * MINUTE };
        if let Some(reply) = reply {
            world.shop.set("pack", reply);
            assert_eq!(world.redrive().await, 1);
        }
        sleep(wait).await;
        assert_eq!(world.info("a").await.status, status);
        sleep(MINUTE).await;
        assert_eq!(world.store.count_items("postrider.saga_mail").await.unwrap(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_hold_ends_before_services_forget_its_key() {
    let refusal = World::new().sagas().hold_failures(145 * HOUR).start().await.unwrap_err();
    assert_eq!(refusal.kind(), ErrorKind::Invalid);
}

#[tokio::test(start_paused = true)]
async fn a_retried_saga_is_stuck_until_an_instance_takes_it() {
    #[derive(Serialize, Deserialize)]
    struct Order;

    impl postrider_patterns::saga::SagaInput for Order {
        const NAME: &'static str = "order";
        type Output = u64;
    }

    let world = World::new();
    world.shop.set("ship", bug());
    let (_services, sagas) = (world.serve_all().await, world.holding().await);
    sagas.start_saga("order", "a", &()).await.unwrap();
    world.reaches("a", Stuck).await;
    sagas.stop(SECOND).await;
    world.shop.fix("ship");
    world.client.retry("a").await.unwrap();
    assert!(world.info("a").await.problem.unwrap().contains("as soon as an instance"));

    let order = world.client.saga::<Order>("a");
    let later = async {
        sleep(MINUTE).await;
        world.holding().await
    };
    let (result, _sagas) = tokio::join!(order.result(), later);
    assert_eq!(result.unwrap(), 1);
}
