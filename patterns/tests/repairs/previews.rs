//! What an operator can learn before and after a change of tasks.

use postrider_patterns::{
    ChangeOutcome, Codec, StoredStatus,
    operations::{ChangeLog, ChangeRecord, ChangedSubjects, RepairOptions, TaskRepair},
    work_queue::{PayloadEdit, TaskQuery},
};
use uuid::Uuid;

use super::*;

async fn submit(world: &World, payload: &(impl Serialize + Sync), delay: Duration) -> MessageId {
    let options = SubmitOptions::default().stored().with_delay(delay);
    world.queue().await.submit_named("pack", "pack", payload, options).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_selection_counts_the_tasks_that_would_run_earlier() {
    let world = World::new();
    let now = world.store.timestamp();
    for delay in [Duration::ZERO, MINUTE, HOUR, 168 * HOUR] {
        world.submit(1, delay).await;
    }
    // Without a copy, it cannot run earlier.
    submit(&world, &"x".repeat(300_000), 200 * HOUR).await;
    let select = async |query: TaskQuery| world.tasks.select(&query).await.unwrap();
    let all = select(TaskQuery::default()).await;
    for (repair, earlier) in [
        (TaskRepair::RunNow, 3),
        (TaskRepair::Reschedule(now - HOUR), 3),
        (TaskRepair::Reschedule(now + HOUR), 1),
        (TaskRepair::Cancel, 0),
    ] {
        let preview = all.preview(&repair).await.unwrap();
        assert_eq!(preview.earlier, earlier, "{repair:?}");
        assert_eq!(preview.latest_run_at, (earlier > 0).then(|| now + 168 * HOUR));
    }

    let run_now = async |query| select(TaskRepair::RunNow.narrow(query)).await.ids().len();
    assert_eq!(run_now(TaskQuery::default().with_queue("pack")).await, 0);
    assert_eq!(run_now(TaskQuery::default().with_due_after(now + HOUR)).await, 3);
    let soon = select(TaskQuery::default().with_due_before(now + HOUR)).await;
    let report = soon.repair(&TaskRepair::RunNow, &RepairOptions::default()).await.unwrap();
    assert_eq!((report.done, report.skipped.len()), (1, 1));
    let _worker = world.work().await;
    sleep(10 * SECOND).await;
    assert_eq!(world.shop.runs("pack").len(), 2);
    let done = TaskQuery::default().with_status(StoredStatus::Done).with_due_before(now + HOUR);
    assert_eq!(select(done).await.ids().len(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_new_payload_is_compared_with_each_whole_one() {
    let world = World::new();
    let small = json!({"to": "ann", "text": "hello"});
    let large = json!({"to": "bob", "text": "x".repeat(2_000)});
    let new = json!({"text": "bye"});
    for (payload, delay, is_whole) in
        [(&small, Duration::ZERO, true), (&large, HOUR, true), (&large, Duration::ZERO, false)]
    {
        let task = world.task(&submit(&world, payload, delay).await).await;
        let recorded = task.payload().map(|it| serde_json::from_str::<Value>(it.as_str()).unwrap());
        assert_eq!(recorded.as_ref(), is_whole.then_some(payload));
        assert_eq!(task.dropped_fields(&new), is_whole.then(|| vec!["to".to_owned()]));
    }
    let all = world.tasks.select(&TaskQuery::default()).await.unwrap();
    let preview = all.preview(&TaskRepair::Replace(new.clone())).await.unwrap();
    assert_eq!((preview.dropping, preview.not_compared), (2, 1));
    assert_eq!(preview.warnings()[0], "2 tasks would lose fields: to");

    let report = all.repair(&TaskRepair::Replace(large), &RepairOptions::default()).await.unwrap();
    assert_eq!(report.done, 3);
    assert_eq!(all.preview(&TaskRepair::Replace(new)).await.unwrap().dropping, 3);
}

#[tokio::test(start_paused = true)]
async fn an_edit_needs_the_current_revision() {
    let world = World::new();
    let edit = |json| PayloadEdit::merge(json).unwrap();
    // Only a delayed task has a copy, and gets a new message at once.
    for delay in [Duration::ZERO, HOUR] {
        let id = submit(&world, &json!({"a": 0, "b": 0}), delay).await;
        let shown = world.task(&id).await.revision;
        let first = world.tasks.edit(&id, shown, &edit(r#"{"a":1}"#)).await;
        assert_eq!(first.unwrap(), ChangeOutcome::Changed);
        let second = world.tasks.edit(&id, shown, &edit(r#"{"a":2}"#)).await;
        assert_eq!(second.unwrap_err().kind(), postrider_core::ErrorKind::Mismatch);

        // The task is in MessagePack.
        let task = world.task(&id).await;
        let rounded = edit(r#"{"b":12345678901234567.89}"#);
        let error = world.tasks.edit(&id, task.revision, &rounded).await.unwrap_err();
        assert!(error.message().contains("would be rounded"), "{error}");
        let payload: Value = serde_json::from_str(task.payload().unwrap().as_str()).unwrap();
        assert_eq!(payload, json!({"a": 1, "b": 0}));
    }
}

#[tokio::test(start_paused = true)]
async fn a_recorded_payload_can_be_put_back() {
    #[derive(Serialize, Deserialize)]
    struct Label {
        order: Uuid,
    }
    impl Task for Label {
        const TYPE: &'static str = "pack";
    }

    let world = World::new();
    let order = Uuid::from_u128(7);
    let id = submit(&world, &Label { order }, MINUTE).await;
    let old = world.task(&id).await.payload().unwrap();
    let notation = format!(r#"{{"order":{{"$uuid":"{order}"}}}}"#);
    assert_eq!(Codec::Json.encode_json(old.as_str()).unwrap(), notation);
    for payload in [json!({}), notation.parse().unwrap()] {
        assert_eq!(world.tasks.replace_json(&id, &payload).await.unwrap(), ChangeOutcome::Changed);
    }
    let worker = Worker::new("pack").store(&world.store).on(async |_: Label, _: Context| Ok(()));
    let _worker = worker.start(&world.transport).await.unwrap();
    assert_eq!(world.tasks.wait(&id).await.unwrap().status, StoredStatus::Done);
}

#[tokio::test(start_paused = true)]
async fn the_log_of_a_task_has_its_bulk_redrive_and_discard() {
    let world = World::new();
    world.shop.set("pack", bug());
    let _worker = world.work().await;
    let since = world.store.timestamp();
    let ids = [world.submit(1, Duration::ZERO).await, world.submit(2, Duration::ZERO).await];
    let log = ChangeLog::new(&world.store);
    let changed = ChangedSubjects::default();
    let letters = changed.watch(world.dead_letters());
    let record = |what: &str| ChangeRecord::new(&world.store.env(), "ann", what);
    let all = DeadLetterFilter::all();

    sleep(MINUTE).await;
    assert_eq!(letters.redrive(&all, RedriveOptions::default()).await.unwrap().done, 2);
    changed.record(&log, &record("dead-letters redrive pack --all")).await.unwrap();
    sleep(MINUTE).await;
    assert_eq!(letters.discard(&all).await.unwrap().done, 2);
    changed.record(&log, &record("dead-letters discard pack --all")).await.unwrap();
    for id in &ids {
        let changes = log.of_work("tasks", id.as_str(), since, 10).await.unwrap();
        let outcomes: Vec<_> = changes.into_iter().map(|it| it.outcome.unwrap().unwrap()).collect();
        assert_eq!(outcomes, ["discarded", "redriven"]);
        assert_eq!(log.of_work("sagas", id.as_str(), since, 10).await.unwrap(), []);
    }
}
