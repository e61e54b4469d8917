use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use postrider_core::{ErrorKind, Transport};
use postrider_patterns::{
    Codec, Context, Defaults, ErrorClass, HandlerError, MessageId, OutboxRelay, RetryPolicy,
    Service, StoredStatus, SubmitOptions, Task, TaskError, TaskWithResult, Tasks, WorkQueue, codes,
    store::{Tenant, Tenants},
    work_queue::TaskQuery,
};
use tokio::time::sleep;

use super::{DAY, Setup, stored};
use crate::support::{
    Gate, HOUR, Job, Patterns, SECOND, TestTransport, World, eventually_async, in_time, jobs,
    ready, tests, with_codec,
};

tests! {
    any_broker:
        status_follows_the_task,
        results_are_stored_in_both_codecs,
        tasks_of_the_outbox_are_recorded_by_their_commit,
        worker_without_a_store_leaves_stored_tasks_to_others,
        stored_task_can_also_be_tracked;
    in_memory:
        waiting_attempts_and_postponed_tasks_are_not_finished,
        service_passes_its_store_to_workers,
        finished_tasks_are_deleted_after_their_retention,
        a_result_is_stored_or_its_task_fails,
        a_stored_task_fails_if_no_worker_has_the_store,
        mistakes_have_clear_errors,
        only_stored_tasks_use_the_store,
        thousands_of_waiters_share_their_reads,
        concurrent_first_submissions_share_their_declarations,
        lists_tasks_in_pages,
        lists_the_newest_first,
        lists_by_the_next_run_without_reading_later_tasks,
        tenants_see_only_their_tasks;
}

async fn status_follows_the_task(world: &World) {
    let (setup, gate) = (Setup::new(world).await, Gate::default());
    let id = setup.submit(7).await;
    let task = setup.get(&id).await;
    assert_eq!((task.status, task.attempt, task.started_at), (StoredStatus::Queued, 0, None));
    assert_eq!((task.queue, &*task.task_type), (world.job_queue(), "job"));

    let passing = gate.clone();
    let worker = setup.worker().on_result(move |job: Job, context: Context| {
        context.progress(0.5, "half");
        let gate = passing.clone();
        async move { gate.pass(job.number).await }
    });
    let _running = setup.start(worker).await;
    assert_eq!(setup.wait_for(&id, StoredStatus::Running).await.attempt, 1);
    let message = async || setup.get(&id).await.progress.map(|progress| progress.message);
    eventually_async(message, |message| message.as_deref() == Some("half")).await;
    gate.open(1);
    assert_eq!(setup.result(&id).await, 7);
    let task = setup.get(&id).await;
    assert!(task.finished_at >= task.started_at && task.started_at.is_some(), "{task:?}");
}

async fn results_are_stored_in_both_codecs(world: &World) {
    let setup = Setup::new(world).await;
    let _running = setup.start_doubling().await;
    for codec in [Codec::Json, Codec::MessagePack] {
        let builder = WorkQueue::builder(&with_codec(&setup.transport, codec));
        let queue = builder.store(&setup.store).connect().await.unwrap();
        let ids = queue.submit_all_with(&jobs([1, 21]), stored()).await.unwrap();
        assert_eq!((setup.result(&ids[0]).await, setup.result(&ids[1]).await), (2, 42));
        let task = setup.get(&ids[1]).await;
        assert_eq!(task.readable_result().unwrap().as_str(), "42");
        assert!(matches!(task.result::<Vec<bool>>(), Err(TaskError::Codec(_))));
    }
}

async fn tasks_of_the_outbox_are_recorded_by_their_commit(world: &World) {
    let setup = Setup::new(world).await;
    let _running = setup.start_doubling().await;
    let (id, changes) = setup.queue.outbox_with_id(&Job { number: 4 }, &stored()).unwrap();
    assert!(setup.tasks.get(&id).await.unwrap().is_none());
    setup.store.commit(changes).await.unwrap();
    assert_eq!(setup.get(&id).await.status, StoredStatus::Queued);
    let _relay = OutboxRelay::new(&setup.store).start(&setup.transport).await.unwrap();
    assert_eq!(setup.result(&id).await, 8);
}

async fn worker_without_a_store_leaves_stored_tasks_to_others(world: &World) {
    let (setup, gate) = (Setup::new(world).await, Gate::default());
    let id = setup.submit(3).await;
    world.submit(&setup.transport, [1]).await;
    gate.open(2);
    let _without_store = setup.start(gate.handle(world.worker().concurrency(1))).await;
    gate.wait_for(1).await;
    let _running = setup.start_doubling().await;
    assert_eq!((setup.result(&id).await, gate.started()), (6, vec![1]));
}

async fn a_stored_task_fails_if_no_worker_has_the_store(world: &World) {
    let (setup, gate) = (Setup::new(world).await, Gate::default());
    let service = Service::new("jobs", &setup.transport).worker(gate.handle(world.worker()));
    let (running, id) = (service.start().await.unwrap(), setup.submit(1).await);
    sleep(5 * SECOND).await;
    let problems = running.monitor().health().problems;
    assert!(problems.iter().any(|it| it.message.contains("Worker::store")), "{problems:?}");
    sleep(HOUR).await;
    assert_eq!(setup.get(&id).await.error.unwrap().code(), codes::UNKNOWN_TASK);
    assert!(gate.started().is_empty());
}

async fn stored_task_can_also_be_tracked(world: &World) {
    let setup = Setup::new(world).await;
    let _running = setup.start_doubling().await;
    let handle = setup.queue.submit_for_result(&Job { number: 5 }, stored()).await.unwrap();
    assert_eq!(in_time(handle.result()).await.unwrap(), 10);
    assert_eq!(setup.get(handle.id()).await.result::<u32>().unwrap(), 10);
}

async fn waiting_attempts_and_postponed_tasks_are_not_finished(world: &World) {
    let setup = Setup::new(world).await;
    let end = setup.transport.env().timestamp_after(HOUR);
    let worker = setup.worker().retry(RetryPolicy::default());
    let worker = worker.on_result(move |job: Job, context: Context| async move {
        match job.number {
            _ if context.env().timestamp() >= end => Ok(job.number),
            0 => Err(HandlerError::throttled("busy", HOUR)),
            _ => Err(HandlerError::postpone(HOUR)),
        }
    });
    let _running = setup.start(worker).await;
    let (retried, postponed) = (setup.submit(0).await, setup.submit(1).await);
    sleep(SECOND).await;
    assert_eq!(setup.get(&retried).await.status, StoredStatus::Retrying);
    let task = setup.get(&postponed).await;
    assert_eq!((task.status, task.attempt), (StoredStatus::Queued, 1));
    sleep(HOUR).await;
    assert_eq!((setup.result(&retried).await, setup.result(&postponed).await), (0, 1));
}

async fn service_passes_its_store_to_workers(world: &World) {
    let setup = Setup::new(world).await;
    let worker = || {
        world
            .worker()
            .on(|_: Job, context: Context| async move { context.completion().await.map(drop) })
    };
    let service = || Service::new("jobs", &setup.transport);
    for service in [
        service().store(&setup.store).worker(worker()),
        service().worker(worker()).store(&setup.store),
    ] {
        let running = service.start().await.unwrap();
        let id = setup.submit(1).await;
        in_time(setup.tasks.result::<()>(&id)).await.unwrap();
        running.stop().await;
    }
}

async fn finished_tasks_are_deleted_after_their_retention(world: &World) {
    let setup = Setup::new(world).await;
    let running = setup.start_doubling().await;
    let short = SubmitOptions::default().stored_for(HOUR);
    let many = setup.queue.submit_all_with(&jobs(0..450), short.clone()).await.unwrap();
    let default = setup.submit(1).await;
    assert_eq!(setup.result(&default).await, 2);
    running.stop(SECOND).await;
    let waiting = setup.submit_with(2, short).await;
    let count = async || setup.store.count_items("postrider.task").await.unwrap();
    sleep(HOUR - 10 * SECOND).await;
    assert_eq!(count().await, 452);
    sleep(60 * SECOND).await;
    assert_eq!(count().await, 2);
    assert_eq!(setup.tasks.wait(&many[0]).await.unwrap_err().kind(), ErrorKind::NotFound);
    sleep(7 * DAY).await;
    assert_eq!(count().await, 1);
    assert_eq!(setup.get(&waiting).await.status, StoredStatus::Queued);
}

async fn a_result_is_stored_or_its_task_fails(world: &World) {
    #[derive(serde::Serialize, serde::Deserialize)]
    struct Text(usize);
    impl Task for Text {
        const TYPE: &'static str = Job::TYPE;
    }
    impl TaskWithResult for Text {
        type Output = String;
    }
    let setup = Setup::new(world).await;
    for (worker, too_large) in
        [(setup.worker(), 17 << 20), (setup.worker().max_result_bytes(400_000), 400_001)]
    {
        let running = setup
            .start(worker.on_result(|Text(bytes), _| async move { Ok("a".repeat(bytes)) }))
            .await;
        let submit = async |bytes| setup.queue.submit_with(&Text(bytes), stored()).await.unwrap();
        let (fitting, large) = (submit(300_000).await, submit(too_large).await);
        assert_eq!(in_time(setup.tasks.result::<String>(&fitting)).await.unwrap().len(), 300_000);
        let error = setup.wait_for(&large, StoredStatus::Failed).await.error.unwrap();
        assert_eq!((error.class(), error.code()), (ErrorClass::Invalid, codes::RESULT_TOO_LARGE));
        running.stop(SECOND).await;
    }
}

async fn mistakes_have_clear_errors(world: &World) {
    let setup = Setup::new(world).await;
    let (job, plain) = (Job { number: 1 }, world.work_queue(&setup.transport).await);
    let error = plain.submit_with(&job, stored()).await.unwrap_err();
    assert!(error.to_string().contains("WorkQueueBuilder::store"), "{error}");
    for retention in [Duration::ZERO, Duration::MAX] {
        let options = SubmitOptions::default().stored_for(retention);
        let error = setup.queue.submit_with(&job, options).await.unwrap_err();
        assert!(error.to_string().contains("retention"), "{error}");
    }
    let unstored = setup.queue.submit(&job).await.unwrap();
    for id in [
        unstored,
        MessageId::from("a\0".to_owned()),
        String::new().into(),
        "k".repeat(5_000).into(),
    ] {
        assert!(setup.tasks.get(&id).await.unwrap().is_none());
        assert_eq!(setup.tasks.cancel(&id).await.unwrap_err().kind(), ErrorKind::NotFound);
        let result = setup.tasks.result::<u32>(&id).await;
        assert!(
            matches!(result, Err(TaskError::Store(error)) if error.kind() == ErrorKind::NotFound)
        );
    }
}

async fn only_stored_tasks_use_the_store(world: &World) {
    let setup = Setup::new(world).await;
    let (store, operations) = setup.counting();
    let worker = world.worker().store(&store).on(|_: Job, _| async { Ok(()) });
    let running = setup.start(worker).await;
    let queue = WorkQueue::builder(&setup.transport).store(&store).connect().await.unwrap();
    queue.submit_with(&Job { number: 0 }, stored()).await.unwrap();
    // The background work of the worker has begun by then.
    sleep(20 * SECOND).await;
    operations();

    queue.submit_all(&jobs(0..100)).await.unwrap();
    sleep(SECOND).await;
    assert_eq!((running.stats().acked, operations()), (101, (0, 0)));
    queue.submit_all_with(&jobs(0..100), stored()).await.unwrap();
    sleep(SECOND).await;
    // Two commits for the submission, and one each for the start and the end of a task.
    let (reads, commits) = operations();
    assert_eq!((running.stats().acked, commits), (201, 202));
    assert!(reads <= 1, "{reads} reads, where only the background work may make one");
}

async fn thousands_of_waiters_share_their_reads(world: &World) {
    let setup = Setup::new(world).await;
    let ids = setup.queue.submit_all_with(&jobs(0..2_000), stored()).await.unwrap();
    let (store, operations) = setup.counting();
    let tasks = Tasks::new(&store);
    let results = join_all(ids.iter().map(|id| tasks.result::<u32>(id)));
    let starting = async {
        // Each reads its task once. A durable store joins such reads.
        sleep(SECOND).await;
        assert!(operations().0 <= 2_000);
        sleep(3 * SECOND).await;
        let (reads, _) = operations();
        assert!(reads < 40, "{reads} reads");
        setup.start_doubling().await
    };
    let (results, _running) = tokio::join!(in_time(results), starting);
    assert!(results.into_iter().map(Result::unwrap).eq((0..2_000).map(|number| number * 2)));
    sleep(2 * SECOND).await;
    operations();
    sleep(HOUR).await;
    assert_eq!(operations(), (0, 0));
}

async fn concurrent_first_submissions_share_their_declarations(world: &World) {
    let setup = Setup::new(world).await;
    let distant = TestTransport::new(Arc::clone(&setup.transport));
    distant.set_latency(SECOND);
    let transport: Arc<dyn Transport> = distant.clone();
    let queue = WorkQueue::builder(&transport).store(&setup.store).connect().await.unwrap();
    let submit = async |number| queue.submit_with(&Job { number }, stored()).await.unwrap();
    join_all((0..100).map(submit)).await;
    for name in ["job", "job.postrider.status"] {
        let queues = distant.declared().queues;
        assert_eq!(queues.iter().filter(|it| it.name == name).count(), 1, "{name}");
    }
    assert_eq!(ready(&*setup.transport, "job").await, 100);
}

async fn lists_tasks_in_pages(world: &World) {
    let setup = Setup::new(world).await;
    let mut ids = setup.queue.submit_all_with(&jobs(0..400), stored()).await.unwrap();
    ids.sort();
    setup.tasks.cancel(&ids[333]).await.unwrap();
    let (mut query, mut listed) = (TaskQuery::default().with_queue(world.job_queue()), Vec::new());
    loop {
        let page = setup.tasks.list(&query).await.unwrap();
        assert_eq!(page.tasks.len(), 100);
        listed.extend(page.tasks.into_iter().map(|task| task.id));
        let Some(next) = page.next else { break };
        query = query.with_after(next);
    }
    assert_eq!(listed, ids);
    let cancelled = TaskQuery::default().with_status("cancelled".parse().unwrap());
    let page = setup.tasks.list(&cancelled).await.unwrap();
    assert_eq!((page.tasks.len(), &page.tasks[0].id, page.next), (1, &ids[333], None));
    assert!(
        setup.tasks.list(&TaskQuery::default().with_queue("other")).await.unwrap().tasks.is_empty()
    );
}

async fn tenants_see_only_their_tasks(world: &World) {
    let setup = Setup::new(world).await;
    let id = setup.submit(1).await;
    let naming = world.naming().prefixed("staging.");
    let staging: Arc<dyn Transport> =
        Defaults::of(&setup.transport).naming(naming).on(&setup.transport);
    let other = Tasks::new(&setup.store).on(&staging);
    assert!(other.get(&id).await.unwrap().is_none());
    assert!(other.list(&TaskQuery::default()).await.unwrap().tasks.is_empty());
    assert_eq!(other.cancel(&id).await.unwrap_err().kind(), ErrorKind::NotFound);
    assert!(setup.queue.tasks().unwrap().get(&id).await.unwrap().is_some());

    let (from, to) = (Tenant::of(&setup.transport), Tenant::of(&staging));
    Tenants::new(&setup.store).reassign(&from, &to).await.unwrap();
    assert!(other.get(&id).await.unwrap().is_some());
}

async fn lists_the_newest_first(world: &World) {
    let (setup, mut ids) = (Setup::new(world).await, Vec::new());
    for number in 0..3 {
        ids.insert(0, setup.submit(number).await);
        sleep(2 * SECOND).await;
    }
    setup.tasks.cancel(&ids[2]).await.unwrap();
    ids.rotate_right(1);
    let tasks = Tasks::new(&setup.counting().0);
    let query = TaskQuery::default().with_newest_first().with_max(2);
    let first = tasks.list(&query).await.unwrap();
    let second = tasks.list(&query.with_after(first.next.unwrap())).await.unwrap();
    assert!(first.tasks.iter().chain(&second.tasks).map(|it| &it.id).eq(&ids));
    assert_eq!(second.next, None);
    let cancelled = tasks.list(&TaskQuery::default().with_status(StoredStatus::Cancelled)).await;
    assert!(cancelled.unwrap().tasks.iter().map(|it| &it.id).eq(&ids[..1]));
}

async fn lists_by_the_next_run_without_reading_later_tasks(world: &World) {
    let setup = Setup::new(world).await;
    setup.queue.submit_all_with(&jobs(0..11_000), stored().with_delay(3 * DAY)).await.unwrap();
    let mut ids = vec![setup.submit(0).await];
    ids.extend(setup.queue.submit_all_with(&jobs(0..1), stored().with_delay(HOUR)).await.unwrap());
    ids.sort_by_key(ToString::to_string);
    let soon = TaskQuery::default().with_due_before(setup.store.timestamp() + DAY);
    let page = setup.tasks.list(&soon).await.unwrap();
    assert!(page.tasks.iter().map(|task| &task.id).eq(&ids), "{page:?}");
    assert_eq!(page.next, None);
}
