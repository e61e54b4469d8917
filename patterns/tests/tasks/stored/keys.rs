//! Keys that are checked when a task is submitted.

use futures_util::future::join_all;
use postrider_core::ErrorKind;
use postrider_patterns::{
    Context, HandlerError, MessageId, PublishError, StoredStatus, SubmitOptions, WorkQueue,
};
use tokio::time::sleep;

use super::{DAY, Setup};
use crate::support::{Gate, HOUR, Job, Patterns, SECOND, World, ready, tests};

tests! {
    any_broker:
        a_submission_during_the_run_is_handled,
        concurrent_submissions_with_one_key_are_one_task,
        unique_is_known_at_the_submission_until_the_end;
    in_memory:
        the_last_payload_runs_after_the_quiet_time,
        the_maximum_wait_ends_a_steady_stream,
        a_payload_is_skipped_after_a_later_one_has_started,
        a_worker_publishes_the_debounced_task_of_an_ended_submitter,
        a_cancelled_or_lost_task_frees_its_key,
        a_duplicate_gives_its_priority_and_its_earlier_time,
        an_urgent_duplicate_does_not_shorten_the_time_to_live,
        a_debounced_task_keeps_the_highest_priority,
        contradicting_options_are_refused;
}

fn until_started() -> SubmitOptions {
    SubmitOptions::default().unique_until_started("key")
}

fn debounced() -> SubmitOptions {
    SubmitOptions::default().debounce("key", 5 * SECOND, 12 * SECOND)
}

async fn submit(setup: &Setup<'_>, number: u32, options: SubmitOptions) -> (MessageId, bool) {
    let submitted = setup.queue.submit_unique(&Job { number }, options).await.unwrap();
    (submitted.id, submitted.is_duplicate)
}

async fn a_submission_during_the_run_is_handled(world: &World) {
    let (setup, gate) = (Setup::new(world).await, Gate::default());
    let (first, is_duplicate) = submit(&setup, 1, until_started()).await;
    assert_eq!(
        (is_duplicate, submit(&setup, 2, until_started()).await),
        (false, (first.clone(), true))
    );
    let _running = setup.start(gate.handle(setup.worker().concurrency(1))).await;
    gate.wait_for(1).await;
    let second = setup.submit_with(3, until_started()).await;
    assert_eq!(setup.submit_with(4, until_started()).await, second);
    gate.open(2);
    assert_eq!((setup.result(&first).await, setup.result(&second).await), (1, 3));
}

async fn concurrent_submissions_with_one_key_are_one_task(world: &World) {
    let setup = Setup::new(world).await;
    let store = setup.hooked(|_| {
        Box::pin(async {
            tokio::task::yield_now().await;
            Ok(())
        })
    });
    let queue = WorkQueue::builder(&setup.transport).store(&store).connect().await.unwrap();
    for options in [until_started(), SubmitOptions::default().debounce("key", HOUR, HOUR)] {
        let submit =
            async |number| queue.submit_unique(&Job { number }, options.clone()).await.unwrap();
        let submitted = join_all((0..20).map(submit)).await;
        assert!(submitted.iter().all(|it| it.id == submitted[0].id), "{submitted:?}");
        assert_eq!(submitted.iter().filter(|it| !it.is_duplicate).count(), 1);
    }
    assert_eq!(setup.store.count_items("postrider.task").await.unwrap(), 2);
}

async fn unique_is_known_at_the_submission_until_the_end(world: &World) {
    let (setup, gate) = (Setup::new(world).await, Gate::default());
    let unique = || SubmitOptions::default().unique("key");
    let _running = setup.start(gate.handle(setup.worker())).await;
    let (first, _) = submit(&setup, 1, unique()).await;
    gate.wait_for(1).await;
    assert_eq!(submit(&setup, 2, unique()).await, (first.clone(), true));
    gate.open(2);
    setup.result(&first).await;
    assert_eq!(setup.result(&submit(&setup, 3, unique()).await.0).await, 3);
}

async fn the_last_payload_runs_after_the_quiet_time(world: &World) {
    let setup = Setup::new(world).await;
    let _running = setup.start_doubling().await;
    let (id, _) = submit(&setup, 1, debounced()).await;
    let other =
        setup.submit_with(7, SubmitOptions::default().debounce("other", SECOND, SECOND)).await;
    sleep(4 * SECOND).await;
    assert_eq!(submit(&setup, 2, debounced()).await, (id.clone(), true));
    sleep(5 * SECOND - SECOND / 10).await;
    assert_eq!(
        [setup.get(&id).await.status, setup.get(&other).await.status],
        [StoredStatus::Queued, StoredStatus::Done]
    );
    sleep(SECOND / 5).await;
    assert_eq!(setup.get(&id).await.result::<u32>().unwrap(), 4);
}

async fn the_maximum_wait_ends_a_steady_stream(world: &World) {
    let (setup, gate) = (Setup::new(world).await, Gate::default());
    gate.open(100);
    let _running = setup.start(gate.handle(setup.worker())).await;
    for number in 0..30 {
        setup.submit_with(number, debounced()).await;
        sleep(SECOND * 11 / 10).await;
    }
    sleep(5 * SECOND).await;
    assert_eq!(gate.started(), [10, 21, 29]);
}

async fn a_worker_publishes_the_debounced_task_of_an_ended_submitter(world: &World) {
    let setup = Setup::new(world).await;
    let queue = WorkQueue::builder(&setup.transport).store(&setup.store).connect().await.unwrap();
    let id = queue.submit_with(&Job { number: 3 }, debounced()).await.unwrap();
    drop(queue);
    sleep(HOUR).await;
    assert_eq!(ready(&*setup.transport, &world.job_queue()).await, 0);
    let _running = setup.start_doubling().await;
    assert_eq!(setup.result(&id).await, 6);
}

async fn a_cancelled_or_lost_task_frees_its_key(world: &World) {
    let setup = Setup::new(world).await;
    for options in [until_started(), debounced()] {
        let cancelled = setup.submit_with(1, options.clone()).await;
        setup.tasks.cancel(&cancelled).await.unwrap();
        assert!(!submit(&setup, 2, options.clone()).await.1);
        sleep(20 * SECOND).await;
        setup.transport.purge(&world.job_queue()).await.unwrap();
        sleep(120 * SECOND).await;
        assert!(!submit(&setup, 3, options).await.1);
    }
}

async fn contradicting_options_are_refused(world: &World) {
    let (setup, job) = (Setup::new(world).await, Job { number: 1 });
    let is_invalid =
        |error| matches!(error, PublishError::Transport(it) if it.kind() == ErrorKind::Invalid);
    for options in [
        SubmitOptions::default(),
        until_started().unique("key"),
        debounced().with_delay(SECOND),
        debounced().with_ttl(SECOND),
        debounced().with_id("7"),
        debounced().debounce("key", HOUR, SECOND),
        debounced().debounce("key", HOUR, 400 * DAY),
    ] {
        assert!(is_invalid(setup.queue.submit_unique(&job, options).await.unwrap_err()));
    }

    assert!(is_invalid(setup.queue.submit_all_with([&job], debounced()).await.unwrap_err()));
    assert!(is_invalid(setup.queue.submit_tracked(&job, until_started()).await.unwrap_err()));
    assert_eq!(setup.store.count_items("postrider.task").await.unwrap(), 0);
}

async fn a_payload_is_skipped_after_a_later_one_has_started(world: &World) {
    let setup = Setup::new(world).await;
    let worker = setup.worker().on(|job: Job, context: Context| async move {
        let delay = Some(job.number * SECOND).filter(|_| context.attempt() == 1 && job.number > 0);
        delay.map_or(Ok(()), |delay| Err(HandlerError::throttled("busy", delay)))
    });
    let _running = setup.start(worker).await;
    // The second payload starts after 11 seconds, and the first is retried after 5 and its number.
    for (number, status) in [(20, StoredStatus::Duplicate), (3, StoredStatus::Done)] {
        let first = setup.submit_with(number, debounced()).await;
        sleep(6 * SECOND).await;
        let second = setup.submit_with(0, debounced()).await;
        sleep(30 * SECOND).await;
        assert_eq!(
            (setup.get(&first).await.status, setup.get(&second).await.status),
            (status, StoredStatus::Done)
        );
    }
}

/// Starts a worker, and returns the numbers of the tasks that run within a minute.
async fn run_in_order(setup: &Setup<'_>) -> Vec<u32> {
    let gate = Gate::default();
    gate.open(9);
    let running = setup.start(gate.handle(setup.worker().concurrency(1).prefetch(1))).await;
    sleep(60 * SECOND).await;
    running.stop(SECOND).await;
    gate.started()
}

async fn a_duplicate_gives_its_priority_and_its_earlier_time(world: &World) {
    let setup = Setup::new(world).await;
    for (first, duplicate) in [
        (until_started(), until_started().with_priority(9)),
        (until_started().with_priority(9).with_delay(HOUR), until_started()),
    ] {
        setup.submit(0).await;
        let id = setup.submit_with(1, first).await;
        assert_eq!(submit(&setup, 2, duplicate).await, (id.clone(), true));
        assert_eq!(
            setup.submit_with(3, until_started().with_priority(0).with_delay(DAY)).await,
            id
        );
        assert_eq!((run_in_order(&setup).await, setup.result(&id).await), (vec![1, 0], 1));
    }
}

async fn an_urgent_duplicate_does_not_shorten_the_time_to_live(world: &World) {
    let setup = Setup::new(world).await;
    setup.submit_with(1, until_started().with_ttl(HOUR)).await;
    setup.submit_with(2, until_started().with_priority(9).with_ttl(5 * SECOND)).await;
    sleep(60 * SECOND).await;
    assert_eq!(run_in_order(&setup).await, [1]);
}

async fn a_debounced_task_keeps_the_highest_priority(world: &World) {
    let setup = Setup::new(world).await;
    setup.submit(0).await;
    setup.submit_with(1, debounced().with_priority(9)).await;
    setup.submit_with(2, debounced()).await;
    sleep(10 * SECOND).await;
    assert_eq!(run_in_order(&setup).await, [2, 0]);
}
