//! Repairs of many sagas or tasks, and their record.

use postrider_patterns::{
    StoredStatus,
    operations::{ChangeLog, ChangeRecord, RepairOptions, SagaRepair, TaskRepair},
    saga::{SagaFilter, SagaQuery, SagaStatus::*},
    work_queue::TaskQuery,
};
use tokio_util::sync::CancellationToken;

use super::*;

fn query(filter: SagaFilter) -> SagaQuery {
    SagaQuery::new(filter, 2)
}

#[tokio::test(start_paused = true)]
async fn selects_sagas_by_step_code_and_time() {
    let world = World::new();
    let _running = (world.serve_all().await, world.work().await);
    let sagas = world.holding().await;
    world.shop.set("ship", bug());
    world.shop.set("pack", Err(HandlerError::internal("jammed").with_code("JAM")));
    sagas.start_saga("order", "undone", &()).await.unwrap();
    sleep(2 * HOUR).await;
    let noon = world.store.timestamp();
    sagas.start_saga("order", "call", &()).await.unwrap();
    sagas.start_saga("packing", "task", &1).await.unwrap();
    sagas.start_saga("packing", "paused", &1).await.unwrap();
    world.client.pause("paused").await.unwrap();
    sleep(MINUTE).await;

    let all = || query(SagaFilter::All);
    let expected = [
        (query(SagaFilter::Held), "call task"),
        (query(SagaFilter::Paused), "paused"),
        (all().with_error_code("NOT_CONFIGURED"), "call undone"),
        (all().with_step("depot.ship").with_before(noon), "undone"),
        (all().with_step("ship").with_since(noon), "call"),
        (all().with_step("pack").with_error_code("JAM"), "task"),
        (all().with_step("charge"), "paused"),
        (all().with_step("pack").with_error_code("NOT_CONFIGURED"), ""),
    ];
    for (query, ids) in expected {
        assert_eq!(
            world.client.select(&query).await.unwrap().ids().collect::<Vec<_>>().join(" "),
            ids,
            "{query:?}"
        );
    }
    let selection = world.client.select(&all().with_step("ship")).await.unwrap();
    let report =
        selection.repair(&SagaRepair::Answer(json!(9)), &RepairOptions::default()).await.unwrap();
    assert_eq!((report.done, &*report.skipped[0].id), (1, "undone"));
    assert_eq!(world.reaches("call", Completed).await.result, Some(Ok(json!(9))));
}

#[tokio::test(start_paused = true)]
async fn restarts_only_what_a_fault_has_undone() {
    let world = World::new();
    let (_services, sagas) = (world.serve_all().await, world.sagas().start().await.unwrap());
    for (id, reply) in [("broken", bug()), ("refused", Err(HandlerError::rejected("NO", "no")))] {
        world.shop.set("ship", reply);
        sagas.run::<u64>("order", id, &()).await.unwrap_err();
    }
    sagas.start_saga("order", "cancelled", &()).await.unwrap();
    world.client.cancel("cancelled", "by the customer").await.unwrap();
    world.reaches("cancelled", Compensated).await;
    world.shop.fix("ship");

    let undone = || query(SagaFilter::Status(Compensated));
    for (query, expected) in
        [(undone(), (1, 2)), (undone(), (0, 3)), (undone().with_error_code("NO"), (1, 0))]
    {
        let selection = world.client.select(&query).await.unwrap();
        let report =
            selection.repair(&SagaRepair::Restart, &RepairOptions::default()).await.unwrap();
        assert_eq!((report.done, report.skipped.len()), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn changes_only_the_counted_tasks_at_its_rate_and_records_that() {
    let world = World::new();
    let mut ids = Vec::new();
    for number in 0..100 {
        ids.push(world.submit(number, HOUR).await);
    }
    let selection = world.tasks.select(&TaskQuery::default().with_type("pack")).await.unwrap();
    let later = world.submit(100, HOUR).await;
    world.tasks.cancel(&ids[0]).await.unwrap();

    let (env, stop) = (world.store.env(), CancellationToken::new());
    let (start, stopper) = (env.now(), stop.clone());
    let options = RepairOptions::default()
        .with_rate(10)
        .with_record(ChangeRecord::new(&env, "ann", "tasks run-now"))
        .with_stop(stop)
        .with_progress(move |finished, total| {
            if (finished, total) == (61, 100) {
                stopper.cancel();
            }
        });
    let report = selection.repair(&TaskRepair::RunNow, &options).await.unwrap();
    assert_eq!((report.done, report.skipped.len(), report.left), (60, 1, 39));
    assert_eq!((env.now() - start).as_secs(), 6);

    let _worker = world.work().await;
    sleep(MINUTE).await;
    assert_eq!(world.shop.runs("pack").len(), 60);
    assert_eq!(world.task(&later).await.status, StoredStatus::Queued);
    let log = ChangeLog::new(&world.store);
    let who = async |id: &MessageId| {
        log.latest(Some(id.as_str()), None, 9).await.unwrap().pop().map(|it| it.who)
    };
    assert_eq!((who(&ids[0]).await, who(&ids[1]).await), (None, Some("ann".to_owned())));
}

#[tokio::test(start_paused = true)]
async fn the_log_of_changes_has_the_newest_first_and_expires() {
    let world = World::new();
    let log = ChangeLog::new(&world.store);
    let record = async |what: &str| {
        let mut change = ChangeRecord::new(&world.store.env(), "ann", what);
        change.subjects = vec!["order-7".to_owned()];
        log.record(&change).await.unwrap();
        change.outcome = Some(Ok("done".to_owned()));
        log.record(&change).await.unwrap();
        sleep(24 * HOUR).await;
        change
    };
    let (first, second) = (record("first").await, record("second").await);
    for subject in [None, Some("order-7")] {
        assert_eq!(log.latest(subject, None, 9).await.unwrap(), [second.clone(), first.clone()]);
        assert_eq!(
            log.latest(subject, Some(second.at), 9).await.unwrap(),
            std::slice::from_ref(&first)
        );
    }
    sleep(90 * 24 * HOUR).await;
    assert_eq!(log.latest(None, None, 9).await.unwrap(), []);
    record("third").await;
    assert_eq!(world.store.count_items("postrider.change").await.unwrap(), 2);
}
