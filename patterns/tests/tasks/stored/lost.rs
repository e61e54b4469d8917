//! Tasks whose messages are gone, and those that only seem so.

use std::time::Duration;

use postrider_core::Address;
use postrider_patterns::{
    HandlerError, Jitter, Limit, MessageId, RetryPolicy, Service, StoredStatus, Task, Worker,
    codes,
    store::{Changes, ItemChange, Tenant},
};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::{DAY, Setup, stored};
use crate::support::{
    Gate, HOUR, Job, Patterns, SECOND, World, publish, remove_queue, take, tests,
};

tests! {
    in_memory:
        purged_or_deleted_tasks_fail_and_are_deleted_after_their_retention,
        a_purge_beside_a_running_task_ends_only_the_purged_one,
        a_task_runs_if_its_message_turns_up,
        a_submission_that_joins_a_purged_task_runs,
        a_retry_that_a_wrong_clock_has_recorded_ends_in_time,
        an_awaited_task_with_an_unknown_delay_ends_or_is_a_problem,
        tasks_that_wait_elsewhere_are_not_lost,
        a_task_without_a_handler_is_not_lost,
        a_consumer_that_does_not_answer_is_a_problem,
        a_worker_that_expects_no_stored_tasks_ends_them_too;
}

const TWO_MINUTES: Duration = Duration::from_secs(120);

async fn is_lost(setup: &Setup<'_>, id: &MessageId) -> bool {
    let task = setup.get(id).await;
    task.status == StoredStatus::Failed
        && task.error.is_some_and(|it| it.code() == codes::MESSAGE_LOST)
}

async fn purged_or_deleted_tasks_fail_and_are_deleted_after_their_retention(world: &World) {
    let setup = Setup::new(world).await;
    for is_deleted in [false, true] {
        let (waiting, cancelled) = (setup.submit(1).await, setup.submit(2).await);
        setup.tasks.cancel(&cancelled).await.unwrap();
        if is_deleted {
            remove_queue(&*setup.transport, world.job_queue()).await;
        } else {
            setup.transport.purge(&world.job_queue()).await.unwrap();
        }
        sleep(TWO_MINUTES).await;
        assert!(is_lost(&setup, &waiting).await);
        assert_eq!(setup.get(&cancelled).await.status, StoredStatus::Cancelled);
        sleep(8 * DAY).await;
        assert_eq!(setup.store.count_items("postrider.task").await.unwrap(), 0);
    }
}

async fn a_purge_beside_a_running_task_ends_only_the_purged_one(world: &World) {
    let (setup, gate) = (Setup::new(world).await, Gate::default());
    let purged = setup.submit(1).await;
    setup.transport.purge(&world.job_queue()).await.unwrap();
    let _running = setup.start(gate.handle(setup.worker())).await;
    let running = setup.submit(2).await;
    sleep(TWO_MINUTES).await;
    assert!(is_lost(&setup, &purged).await);
    assert_eq!(setup.get(&running).await.status, StoredStatus::Running);
}

async fn a_task_runs_if_its_message_turns_up(world: &World) {
    let setup = Setup::new(world).await;
    let id = setup.submit(4).await;
    let message = take(&*setup.transport, &world.job_queue()).await;
    sleep(TWO_MINUTES).await;
    assert!(is_lost(&setup, &id).await);
    publish(&*setup.transport, Address::queue(world.job_queue()), message).await;
    let _running = setup.start_doubling().await;
    assert_eq!(setup.wait_for(&id, StoredStatus::Done).await.result::<u32>().unwrap(), 8);
}

async fn a_submission_that_joins_a_purged_task_runs(world: &World) {
    let setup = Setup::new(world).await;
    for options in [stored().unique_until_started("key"), stored().unique("key")] {
        let submit = async |number| {
            setup.queue.submit_unique(&Job { number }, options.clone()).await.unwrap()
        };
        let first = submit(1).await;
        setup.transport.purge(&world.job_queue()).await.unwrap();
        assert_eq!(submit(2).await.id, first.id);
        let running = setup.start_doubling().await;
        sleep(TWO_MINUTES).await;
        assert_eq!(setup.get(&first.id).await.result::<u32>().unwrap(), 4);
        running.stop(SECOND).await;
    }
}

/// Purges a task, and writes its record in format 2 with a clock that is `ahead`.
async fn purged_in_format_2(
    world: &World,
    setup: &Setup<'_>,
    status: &str,
    ahead: Duration,
) -> MessageId {
    let id = setup.submit(1).await;
    setup.transport.purge(&world.job_queue()).await.unwrap();
    let now = setup.transport.env().timestamp_after(ahead);
    let record = serde_json::json!({
        "status": status, "tenant": Tenant::of(&setup.transport), "queue": world.job_queue(), "type": Job::TYPE,
        "attempt": 0, "redrives": 0, "retention_seconds": 3_600, "submitted_at": now, "updated_at": now,
    });
    let put = ItemChange::put("postrider.task", id.as_str(), rmp_serde::to_vec(&record).unwrap());
    setup.store.commit(Changes::new().item(put)).await.unwrap();
    id
}

async fn a_retry_that_a_wrong_clock_has_recorded_ends_in_time(world: &World) {
    let setup = Setup::new(world).await;
    let id = purged_in_format_2(world, &setup, "retrying", DAY).await;
    timeout(TWO_MINUTES, setup.tasks.wait(&id)).await.unwrap().unwrap();
    assert!(is_lost(&setup, &id).await);
}

async fn an_awaited_task_with_an_unknown_delay_ends_or_is_a_problem(world: &World) {
    let setup = Setup::new(world).await;
    let id = purged_in_format_2(world, &setup, "queued", Duration::ZERO).await;
    // The broker only counts delayed messages, so this one could be the purged task.
    setup.submit_with(2, stored().with_delay(2 * TWO_MINUTES)).await;
    let worker = setup.worker().on_result(|job: Job, _| async move { Ok(job.number) });
    let service = Service::new("jobs", &setup.transport).worker(worker).start().await.unwrap();
    timeout(TWO_MINUTES, setup.tasks.wait(&id)).await.unwrap_err();
    let problems = service.monitor().health().problems;
    assert!(problems.iter().any(|it| it.message.contains(id.as_str())), "{problems:?}");
    sleep(2 * TWO_MINUTES).await;
    assert!(is_lost(&setup, &id).await);
    assert_eq!(service.monitor().health().problems, []);
}

async fn tasks_that_wait_elsewhere_are_not_lost(world: &World) {
    let (setup, gate) = (Setup::new(world).await, Gate::default());
    let (delayed, debounced) = (stored().with_delay(HOUR), stored().debounce("key", HOUR, HOUR));
    let (in_outbox, changes) = setup.queue.outbox_with_id(&Job { number: 0 }, &stored()).unwrap();
    setup.store.commit(changes).await.unwrap();
    let mut ids =
        vec![in_outbox, setup.submit_with(0, delayed).await, setup.submit_with(0, debounced).await];
    let handler = move |job: Job, _| {
        let gate = gate.clone();
        async move {
            match job.number {
                1 => Err(HandlerError::transient("later")),
                2 => Err(HandlerError::postpone(HOUR)),
                3 => Ok(0),
                number => gate.pass(number).await,
            }
        }
    };
    let retry = RetryPolicy::never()
        .with_delayed(1)
        .with_delay(2 * HOUR, 1.0, 2 * HOUR)
        .with_jitter(Jitter::None);
    let limit = Limit::per(1, HOUR).by(|job: &Job| job.number);
    let worker = setup.worker().on_result(handler).retry(retry).limit(limit);
    let _running = setup.start(worker.concurrency(1).prefetch(9)).await;
    // A retry, a postponement, and a parked task; then also one in the prefetch, behind a handler.
    for numbers in [&[1, 2, 3, 3][..], &[4, 5]] {
        for number in numbers {
            ids.push(setup.submit(*number).await);
        }
        sleep(3 * TWO_MINUTES).await;
        for id in &ids {
            assert!(!is_lost(&setup, id).await, "{:?}", setup.get(id).await);
        }
    }
}

#[derive(Serialize, Deserialize)]
struct Other;

impl Task for Other {
    const TYPE: &'static str = "other";
    const QUEUE: &'static str = Job::QUEUE;
}

async fn a_task_without_a_handler_is_not_lost(world: &World) {
    let setup = Setup::new(world).await;
    let _running =
        setup.start(setup.worker().on(|_: Other, _| async { Ok(()) }).share_queue()).await;
    let id = setup.submit(1).await;
    for _ in 0..20 {
        sleep(TWO_MINUTES / 4).await;
        assert_eq!(setup.get(&id).await.status, StoredStatus::Queued);
    }
}

async fn a_consumer_that_does_not_answer_is_a_problem(world: &World) {
    let (setup, gate) = (Setup::new(world).await, Gate::default());
    let silent = setup.start(gate.handle(world.worker().concurrency(1).prefetch(2))).await;
    world.submit(&setup.transport, [1]).await;
    let prefetched = setup.submit(2).await;
    let worker = setup.worker().on_result(|job: Job, _| async move { Ok(job.number) });
    let service = Service::new("jobs", &setup.transport).worker(worker).start().await.unwrap();
    sleep(TWO_MINUTES).await;
    let problems = service.monitor().health().problems;
    assert!(
        problems.iter().any(|it| it.message.contains("1 stored tasks may be lost")),
        "{problems:?}"
    );
    assert_eq!(setup.get(&prefetched).await.status, StoredStatus::Queued);
    drop(silent);
    sleep(TWO_MINUTES).await;
    assert_eq!(
        (setup.result(&prefetched).await, service.monitor().health().problems),
        (2, Vec::new())
    );
}

async fn a_worker_that_expects_no_stored_tasks_ends_them_too(world: &World) {
    let Setup { transport, store, queue, tasks, .. } = Setup::new(world).await;
    let id = queue.submit_with(&Job { number: 1 }, stored()).await.unwrap();
    sleep(SECOND).await;
    drop(queue);
    transport.purge(&world.job_queue()).await.unwrap();
    let worker = Worker::new(Job::QUEUE).on(|_: Job, _| async { Ok(()) });
    let _service =
        Service::new("jobs", &transport).store(&store).worker(worker).start().await.unwrap();
    sleep(TWO_MINUTES).await;
    assert_eq!(tasks.get(&id).await.unwrap().unwrap().status, StoredStatus::Failed);
}
