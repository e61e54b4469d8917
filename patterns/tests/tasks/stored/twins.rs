//! A task with a key is not skipped for a twin that will never do the work.

use std::{
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use postrider_core::{Binding, Exchange, Queue, Topology};
use postrider_patterns::{
    HandlerError, MessageId, Running, StoredStatus, SubmitOptions, TaskStatus, WorkQueue, codes,
};
use tokio::time::sleep;

use super::{Setup, stored};
use crate::support::{Gate, HOUR, Job, Patterns, SECOND, World, tests};

tests! {
    in_memory:
        a_task_runs_after_its_twin_was_killed_and_purged,
        a_twin_that_has_lost_its_key_cannot_commit,
        a_submission_that_joins_a_killed_and_purged_task_runs,
        a_task_runs_after_its_running_twin_was_cancelled,
        a_task_that_waits_for_a_twin_keeps_its_time_to_live,
        a_task_that_expires_in_the_wait_for_the_store_takes_no_key,
        a_submission_joins_no_expired_task,
        a_submission_joins_no_task_that_the_broker_has_dead_lettered,
        a_client_submits_the_key_of_a_cancelled_or_expired_task;
}

fn unstored() -> SubmitOptions {
    SubmitOptions::default().unique("key")
}

/// Starts a worker whose handlers never end. Its calls of the store hang while the returned flag is set.
async fn start_doomed(setup: &Setup<'_>, gate: &Gate) -> (Running, Arc<AtomicBool>) {
    let is_cut_off = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&is_cut_off);
    let store = setup.hooked(move |_| {
        let hangs = flag.load(Ordering::Relaxed);
        Box::pin(async move { if hangs { pending().await } else { Ok(()) } })
    });
    let worker = setup.world.worker().store(&store).concurrency(1).prefetch(1);
    (setup.start(gate.handle(worker)).await, is_cut_off)
}

/// Lets a worker start the waiting task and die. Then purges the queue.
async fn kill_and_purge(setup: &Setup<'_>) {
    let gate = Gate::default();
    let (running, is_cut_off) = start_doomed(setup, &gate).await;
    gate.wait_for(1).await;
    is_cut_off.store(true, Ordering::Relaxed);
    running.stop(SECOND).await;
    assert_eq!(setup.transport.purge(&setup.world.job_queue()).await.unwrap(), 1);
}

async fn a_task_runs_after_its_twin_was_killed_and_purged(world: &World) {
    let setup = Setup::new(world).await;
    // Within the lease of the twin, and after it.
    for pause in [SECOND, 31 * SECOND] {
        for options in [unstored(), unstored().stored()] {
            setup.submit_with(1, options.clone()).await;
            kill_and_purge(&setup).await;
            sleep(pause).await;
            setup.submit_with(2, options).await;
            let gate = Gate::default();
            gate.open(1);
            let running = setup.start(gate.handle(setup.worker())).await;
            assert_eq!(gate.wait_for(1).await, [2]);
            running.stop(SECOND).await;
        }
    }
}

async fn a_twin_that_has_lost_its_key_cannot_commit(world: &World) {
    let setup = Setup::new(world).await;
    let twin = setup.submit_with(1, unstored().stored()).await;
    let (_cut_off, is_cut_off) = start_doomed(&setup, &Gate::default()).await;
    sleep(SECOND).await;
    is_cut_off.store(true, Ordering::Relaxed);
    let gate = Gate::default();
    let _running = setup.start(gate.handle(setup.worker())).await;
    setup.submit_with(2, unstored().stored()).await;
    gate.wait_for(1).await;
    // No release commits the result of a task with this status.
    assert_eq!(setup.get(&twin).await.status, StoredStatus::Duplicate);
}

async fn submit_unique(queue: &WorkQueue, number: u32, options: SubmitOptions) -> MessageId {
    queue.submit_unique(&Job { number }, options).await.unwrap().id
}

async fn a_submission_that_joins_a_killed_and_purged_task_runs(world: &World) {
    let setup = Setup::new(world).await;
    for is_cancelled in [false, true] {
        let first = submit_unique(&setup.queue, 1, unstored()).await;
        kill_and_purge(&setup).await;
        assert_eq!(submit_unique(&setup.queue, 2, unstored()).await, first);
        if is_cancelled {
            setup.tasks.cancel(&first).await.unwrap();
        }
        let running = setup.start_doubling().await;
        sleep(180 * SECOND).await;
        let result = setup.get(&first).await.result::<u32>();
        assert_eq!(result.ok(), (!is_cancelled).then_some(4));
        running.stop(SECOND).await;
    }
}

async fn a_task_runs_after_its_running_twin_was_cancelled(world: &World) {
    let setup = Setup::new(world).await;
    let handler = |job: Job, _| async move {
        // Longer than any lease.
        sleep(40 * SECOND).await;
        if job.number == 1 { Err(HandlerError::transient("cancelled")) } else { Ok(job.number) }
    };
    // With a prefetch of 1, the second task reaches the other worker.
    for (workers, prefetch) in [(1, 10), (2, 1)] {
        let mut running = Vec::new();
        for _ in 0..workers {
            let worker = setup.worker().concurrency(prefetch.into()).prefetch(prefetch);
            running.push(setup.start(worker.on_result(handler)).await);
        }
        for options in [unstored(), unstored().stored()] {
            let twin = setup.submit_with(1, options.clone()).await;
            sleep(SECOND).await;
            setup.queue.cancel::<Job>(&twin).await.unwrap();
            sleep(SECOND).await;
            let task = setup.queue.submit_for_result(&Job { number: 2 }, options).await.unwrap();
            sleep(100 * SECOND).await;
            assert_eq!(task.status(), TaskStatus::Done, "{workers} workers");
        }
    }
}

async fn a_task_that_waits_for_a_twin_keeps_its_time_to_live(world: &World) {
    let setup = Setup::new(world).await;
    setup.submit_with(1, unstored().stored()).await;
    kill_and_purge(&setup).await;
    let _running = setup.start_doubling().await;
    let id = setup.submit_with(2, unstored().stored().with_ttl(5 * SECOND)).await;
    let error = setup.wait_for(&id, StoredStatus::Failed).await.error.unwrap();
    assert_eq!(error.code(), codes::EXPIRED);
}

async fn a_task_that_expires_in_the_wait_for_the_store_takes_no_key(world: &World) {
    let setup = Setup::new(world).await;
    let slow = setup.hooked(|_| {
        Box::pin(async {
            sleep(SECOND).await;
            Ok(())
        })
    });
    let gate = Gate::default();
    let _running = setup.start(gate.handle(world.worker().store(&slow))).await;
    let brief = setup.submit_with(1, unstored().stored().with_ttl(SECOND)).await;
    let error = setup.wait_for(&brief, StoredStatus::Failed).await.error.unwrap();
    assert_eq!(setup.store.count_items("postrider.task_key").await.unwrap(), 0);
    assert_eq!(error.code(), codes::EXPIRED);
}

async fn a_submission_joins_no_expired_task(world: &World) {
    let setup = Setup::new(world).await;
    let gate = Gate::default();
    // In the prefetch of a busy worker, a task expires unnoticed.
    let _busy = setup.start(gate.handle(setup.worker().concurrency(1).prefetch(9))).await;
    setup.submit(0).await;
    for options in [stored().unique("key"), stored().unique_until_started("key")] {
        let first = submit_unique(&setup.queue, 1, options.clone().with_ttl(5 * SECOND)).await;
        assert_eq!(submit_unique(&setup.queue, 2, options.clone()).await, first);
        sleep(6 * SECOND).await;
        assert_eq!(setup.get(&first).await.status, StoredStatus::Queued);
        assert_ne!(submit_unique(&setup.queue, 3, options).await, first);
    }
}

async fn a_submission_joins_no_task_that_the_broker_has_dead_lettered(world: &World) {
    let Setup { transport, store, queue, .. } = Setup::new(world).await;
    let worker = world.worker().store(&store).ttl(5 * SECOND).on(|_: Job, _| async { Ok(()) });
    worker.start(&transport).await.unwrap().stop(SECOND).await;
    let options = stored().unique_until_started("key");
    let first = submit_unique(&queue, 1, options.clone()).await;
    // No process runs that would record the end of the task.
    drop(queue);
    sleep(HOUR).await;
    let queue = WorkQueue::builder(&transport).store(&store).connect().await.unwrap();
    assert_ne!(submit_unique(&queue, 2, options).await, first);
}

async fn a_client_submits_the_key_of_a_cancelled_or_expired_task(world: &World) {
    let setup = Setup::new(world).await;
    let submit = async |options| setup.queue.submit_tracked(&Job { number: 1 }, options).await;
    // The queue of a worker that receives cancellations, but takes no task.
    let control =
        Topology::new().exchange(Exchange::fanout("job.control")).queue(Queue::classic("paused"));
    setup
        .transport
        .declare(&control.bind(Binding::queue("job.control", "paused", "")))
        .await
        .unwrap();
    let cancelled = submit(unstored()).await.unwrap();
    cancelled.cancel().await.unwrap();
    let expired = submit(unstored().with_ttl(SECOND)).await.unwrap();
    assert_eq!(expired.status(), TaskStatus::Queued);
    assert_eq!(submit(unstored()).await.unwrap().status(), TaskStatus::Duplicate);
    sleep(2 * SECOND).await;
    assert_eq!(submit(unstored()).await.unwrap().status(), TaskStatus::Queued);
}
