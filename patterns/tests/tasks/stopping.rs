use std::{
    future::pending,
    sync::{Arc, Mutex, mpsc},
    time::Duration,
};

use postrider_patterns::{Context, ErrorClass, HandlerError, TaskStatus};

use crate::{
    support::{
        Gate, Job, Log, Patterns, SECOND, TIMEOUT, World, eventually, eventually_async, in_time,
        receive, sorted, tests,
    },
    tasks::{single_worker, submit, wait_for_status},
};

tests! {
    any_broker:
        stopping_finishes_started_tasks_and_requeues_the_rest,
        stopping_reports_unfinished_tasks,
        repeated_stops_do_not_dead_letter_tasks;
    in_memory:
        stopping_cancels_handlers_at_the_deadline,
        dropping_a_worker_requeues_its_tasks,
        requeueing_does_not_count_as_a_failure;
    in_real_time:
        stopping_does_not_wait_for_blocked_threads;
}

async fn stopping_finishes_started_tasks_and_requeues_the_rest(world: &World) {
    const TASKS: usize = 60;
    let (one, other) = (world.transport().await, world.transport().await);
    let gate = Gate::default();
    let worker = || gate.handle(world.worker().concurrency(4).prefetch(20));
    let stopping = worker().start(&one).await.unwrap();
    world.submit(&other, 0..TASKS as u32).await;
    gate.wait_for(4).await;
    let stopped = tokio::spawn(stopping.stop(TIMEOUT));
    let running = worker().start(&other).await.unwrap();
    gate.open(TASKS);
    let report = in_time(stopped).await.unwrap();
    assert_eq!((report.finished, report.released), (4, 0));
    eventually(|| running.stats(), |stats| stats.acked == TASKS as u64 - 4).await;
    assert_eq!(sorted(gate.started()), (0..TASKS as u32).collect::<Vec<_>>());
    assert_eq!(running.stats().retried, 0);
    let dead_letters = world.dead_letters(&other, &world.job_queue());
    assert_eq!(dead_letters.count().await.unwrap(), 0);
}

async fn stopping_reports_unfinished_tasks(world: &World) {
    let transport = world.transport().await;
    let worker = world.worker().concurrency(2).on_result(|job: Job, context: Context| async move {
        if job.number == 1 {
            pending::<()>().await;
        }
        context.cancellation().cancelled().await;
        Ok(job.number)
    });
    let running = worker.start(&transport).await.unwrap();
    let queue = world.work_queue(&transport).await;
    let (hanging, other) = (submit(&queue, 1).await, submit(&queue, 2).await);
    wait_for_status(&hanging, TaskStatus::Running { attempt: 1 }).await;
    wait_for_status(&other, TaskStatus::Running { attempt: 1 }).await;
    let (report, ()) =
        tokio::join!(running.stop(3 * SECOND), async { other.cancel().await.unwrap() });
    assert_eq!((report.finished, report.released), (1, 1));
    assert_eq!(report.unfinished, [hanging.id().as_str()]);
    assert_eq!(in_time(other.result()).await.unwrap(), 2);
    assert_eq!(hanging.status(), TaskStatus::Running { attempt: 1 });
}

async fn repeated_stops_do_not_dead_letter_tasks(world: &World) {
    let transport = world.transport().await;
    world.submit(&transport, 0..10).await;
    // More often than the delivery limit, if the broker does not count requeued messages.
    let stops = if transport.capabilities().uncounted_release { 25 } else { 15 };
    for _ in 0..stops {
        let gate = Gate::default();
        let running = gate.handle(world.worker()).start(&transport).await.unwrap();
        gate.wait_for(1).await;
        assert_eq!(running.stop(Duration::ZERO).await.still_running, 0);
    }
    let log = Log::default();
    let handled = log.clone();
    let worker = world.worker().on(move |job: Job, _| {
        handled.push(job.number);
        async { Ok(()) }
    });
    let running = worker.start(&transport).await.unwrap();
    eventually(|| running.stats(), |stats| stats.acked == 10).await;
    assert_eq!(sorted(log.items()), (0..10).collect::<Vec<_>>());
    let dead_letters = world.dead_letters(&transport, &world.job_queue());
    assert_eq!(dead_letters.count().await.unwrap(), 0);
}

async fn stopping_cancels_handlers_at_the_deadline(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let started = log.clone();
    let worker = world.worker().on(move |job: Job, context: Context| {
        started.push((job.number, context.cancellation().clone()));
        async move {
            if job.number == 1 {
                tokio::time::sleep(3 * SECOND).await;
            } else {
                pending::<()>().await;
            }
            Ok(())
        }
    });
    let running = worker.concurrency(3).prefetch(6).start(&transport).await.unwrap();
    world.submit(&transport, 1..=5).await;
    eventually(|| log.len(), |started| *started == 3).await;
    let start = transport.env().now();
    let report = running.stop(10 * SECOND).await;
    assert_eq!(transport.env().now() - start, 10 * SECOND);
    assert_eq!((report.finished, report.released, report.still_running), (1, 2, 0));
    let (started, tokens): (Vec<_>, Vec<_>) = log.items().into_iter().unzip();
    assert_eq!(started, [1, 2, 3]);
    assert!(tokens.iter().all(|token| token.is_cancelled()));

    let gate = Gate::default();
    gate.open(4);
    let running = gate.handle(single_worker(world)).start(&transport).await.unwrap();
    eventually(|| running.stats(), |stats| stats.acked == 4).await;
    assert_eq!(sorted(gate.started()), [2, 3, 4, 5]);
}

async fn dropping_a_worker_requeues_its_tasks(world: &World) {
    let (transport, gate) = (world.transport().await, Gate::default());
    let running = gate.handle(world.worker()).start(&transport).await.unwrap();
    world.submit(&transport, [1]).await;
    gate.wait_for(1).await;
    drop(running);
    assert_eq!(receive(&*transport, "job").await.info().failures, 0);
}

async fn requeueing_does_not_count_as_a_failure(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let started = log.clone();
    let worker = world.worker().on(move |_: Job, context: Context| {
        started.push(());
        async move {
            context.cancellation().cancelled().await;
            Err(HandlerError::new(ErrorClass::Cancelled, "the worker stops"))
        }
    });
    let running = worker.start(&transport).await.unwrap();
    world.submit(&transport, [1]).await;
    eventually(|| log.len(), |started| *started == 1).await;
    let report = running.stop(SECOND).await;
    assert_eq!((report.finished, report.released, report.still_running), (0, 1, 0));
    assert_eq!(receive(&*transport, "job").await.info().failures, 0);
}

async fn stopping_does_not_wait_for_blocked_threads(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let (unblock, blocked) = mpsc::channel::<()>();
    let (started, blocked) = (log.clone(), Arc::new(Mutex::new(blocked)));
    let worker = world.worker().on(move |_: Job, _| {
        let (started, blocked) = (started.clone(), Arc::clone(&blocked));
        async move {
            started.push(());
            tokio::task::block_in_place(|| blocked.lock().unwrap().recv())?;
            Ok(())
        }
    });
    let running = worker.start(&transport).await.unwrap();
    world.submit(&transport, [1]).await;
    eventually(|| log.len(), |started| *started == 1).await;
    let report = running.stop(Duration::from_millis(10)).await;
    assert_eq!((report.finished, report.released, report.still_running), (0, 0, 1));
    // The handler still has the task, and acknowledges it later.
    unblock.send(()).unwrap();
    let info = async || transport.queue_info("job").await.unwrap().unwrap();
    let info = eventually_async(info, |info| info.unsettled == Some(0)).await;
    assert_eq!(info.ready, 0);
}
