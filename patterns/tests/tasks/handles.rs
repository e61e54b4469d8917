use std::{sync::Arc, time::Duration};

use futures_util::StreamExt;
use postrider_core::{
    Address, Binding, ErrorKind, Exchange, Message, Queue, Topology, Transport, TransportEvent,
};
use postrider_patterns::{
    Context, Deduplicate, ErrorClass, HandlerError, Limits, PublishError, SubmitOptions, Task,
    TaskError, TaskState, TaskStatus, TaskWithResult, WorkQueue, Worker, codes,
};
use serde::{Deserialize, Serialize};
use tokio::{sync::Notify, time::sleep};

use crate::{
    support::{
        Fault, Gate, HOUR, Job, Patterns, SECOND, World, declare_queue, eventually,
        eventually_async, in_time, publish, ready, remove_queue, take, tests, three_attempts,
        wait_for_dead_letters, wait_for_ready,
    },
    tasks::{single_worker, submit, wait_for_status},
};

tests! {
    any_broker:
        handle_reports_progress_and_result,
        tracks_tasks_without_a_result,
        handle_reports_the_error_of_a_dead_lettered_task,
        handle_reports_retries,
        handle_reports_an_unknown_task_type,
        limits_the_number_of_handles,
        drops_and_counts_results_without_a_receiver,
        connection_loss_of_the_submitter_ends_handles_but_not_tasks,
        connection_loss_of_the_worker_costs_an_attempt;
    in_memory:
        handle_ends_when_its_task_was_cancelled_or_has_expired,
        handle_ends_with_an_undecodable_report,
        ttl_does_not_end_a_started_task,
        sends_progress_at_most_four_times_a_second,
        task_succeeds_when_its_result_is_too_large,
        deleted_reply_queue_ends_handles_and_is_replaced,
        closing_the_transport_ends_handles,
        ignores_late_reports,
        holds_the_result_until_the_broker_accepts_it,
        duplicate_removed_by_middleware_counts_as_done,
        connection_loss_ends_handles_submitted_before_and_during_it;
}

async fn handle_reports_progress_and_result(world: &World) {
    let (transport, resume) = (world.transport().await, Arc::new(Notify::new()));
    let resumed = Arc::clone(&resume);
    let worker = single_worker(world).on_result(move |job: Job, context: Context| {
        let resumed = Arc::clone(&resumed);
        async move {
            context.progress(0.25, "a quarter");
            // Not sent, so soon after the last one.
            context.progress(0.5, "half");
            resumed.notified().await;
            sleep(Duration::from_millis(300)).await;
            context.progress(7.0, "all");
            resumed.notified().await;
            Ok(job.number * 2)
        }
    });
    let running = worker.start(&transport).await.unwrap();
    let handle = submit(&world.work_queue(&transport).await, 21).await;
    let mut states = handle.watch();
    let is_at = |fraction: f64| {
        move |state: &TaskState| {
            let progress = state.progress.as_ref();
            progress.is_some_and(|progress| (progress.fraction - fraction).abs() < 1e-9)
        }
    };
    in_time(states.wait_for(is_at(0.25))).await.unwrap();
    assert_eq!(handle.status(), TaskStatus::Running { attempt: 1 });
    assert_eq!(handle.progress().unwrap().message, "a quarter");
    resume.notify_one();
    in_time(states.wait_for(is_at(1.0))).await.unwrap();
    assert_eq!(handle.progress().unwrap().message, "all");
    resume.notify_one();
    for _ in 0..2 {
        assert_eq!(in_time(handle.result()).await.unwrap(), 42);
    }
    assert_eq!(handle.status(), TaskStatus::Done);
    let stats = eventually(|| running.stats(), |stats| stats.acked == 1).await;
    assert_eq!(stats.replies_dropped, 0);
}

async fn tracks_tasks_without_a_result(world: &World) {
    let transport = world.transport().await;
    let worker = single_worker(world).on(|_: Job, _| async { Ok(()) });
    let _running = worker.start(&transport).await.unwrap();
    let queue = world.work_queue(&transport).await;
    let handle = queue.submit_tracked(&Job { number: 1 }, SubmitOptions::default()).await.unwrap();
    in_time(handle.result()).await.unwrap();
    // The submitter expects a result, but the worker returns none.
    let handle = submit(&queue, 2).await;
    assert!(matches!(in_time(handle.result()).await, Err(TaskError::Codec(_))));
    assert_eq!(handle.status(), TaskStatus::Done);
}

async fn handle_reports_the_error_of_a_dead_lettered_task(world: &World) {
    let transport = world.transport().await;
    let worker = single_worker(world).on_result(|_: Job, _| async {
        Err::<u32, _>(HandlerError::rejected("NO_PAPER", "the printer is empty"))
    });
    let _running = worker.start(&transport).await.unwrap();
    let handle = submit(&world.work_queue(&transport).await, 1).await;
    let result = in_time(handle.result()).await;
    let Err(TaskError::Failed(error)) = result else { panic!("{result:?}") };
    assert_eq!((error.class(), error.code()), (ErrorClass::Rejected, "NO_PAPER"));
    assert_eq!(error.message(), "the printer is empty");
    wait_for_dead_letters(&world.dead_letters(&transport, &world.job_queue()), 1).await;
}

async fn handle_reports_retries(world: &World) {
    let transport = world.transport().await;
    let worker = single_worker(world).on_result(|_: Job, context: Context| async move {
        match context.attempt() {
            3 => Ok(3),
            _ => Err(HandlerError::transient("not yet")),
        }
    });
    let policy = three_attempts().with_delay(2 * SECOND, 1.0, 2 * SECOND);
    let _running = worker.retry(policy).start(&transport).await.unwrap();
    let handle = submit(&world.work_queue(&transport).await, 1).await;
    wait_for_status(&handle, TaskStatus::Retrying { attempt: 2 }).await;
    assert_eq!(in_time(handle.result()).await.unwrap(), 3);
}

/// A task in the queue of [`Job`] without a handler.
#[derive(Serialize, Deserialize)]
struct Unknown {}

impl Task for Unknown {
    const TYPE: &'static str = "unknown";
    const QUEUE: &'static str = Job::QUEUE;
}

async fn handle_reports_an_unknown_task_type(world: &World) {
    let transport = world.transport().await;
    let worker = single_worker(world).on(|_: Job, _| async { Ok(()) });
    let _running = worker.wait_for_handler(SECOND / 10).start(&transport).await.unwrap();
    let queue = world.work_queue(&transport).await;
    let handle = queue.submit_tracked(&Unknown {}, SubmitOptions::default()).await.unwrap();
    let result = in_time(handle.result()).await;
    let Err(TaskError::Failed(error)) = result else { panic!("{result:?}") };
    assert_eq!(error.code(), codes::UNKNOWN_TASK);
    wait_for_dead_letters(&world.dead_letters(&transport, &world.job_queue()), 1).await;
}

async fn limits_the_number_of_handles(world: &World) {
    let transport = world.transport().await;
    let queue = WorkQueue::builder(&transport).max_handles(2);
    let queue = queue.connect().await.unwrap();
    let (first, _second) = (submit(&queue, 1).await, submit(&queue, 2).await);
    let third = queue.submit_tracked(&Job { number: 3 }, SubmitOptions::default()).await;
    let Err(PublishError::Transport(error)) = third else { panic!("{third:?}") };
    assert_eq!(error.kind(), ErrorKind::Rejected);
    drop(first);
    let _third = submit(&queue, 3).await;
    wait_for_ready(&*transport, &world.job_queue(), 3).await;
}

async fn drops_and_counts_results_without_a_receiver(world: &World) {
    let (working, submitting) = (world.transport().await, world.transport().await);
    let _handle = submit(&world.work_queue(&submitting).await, 1).await;
    submitting.close(10 * SECOND).await.unwrap();
    // RabbitMQ deletes the reply queue a little later than the connection.
    let is_queue = |left: &String| left.starts_with("queue");
    let left = async || world.left_over(&world.name("reply_")).await;
    eventually_async(left, |left| !left.iter().any(is_queue)).await;
    let worker = single_worker(world).on_result(|job: Job, _| async move { Ok(job.number) });
    let running = worker.start(&working).await.unwrap();
    let stats = eventually(|| running.stats(), |stats| stats.acked == 1).await;
    assert_eq!(stats.replies_dropped, 1);
}

async fn connection_loss_of_the_submitter_ends_handles_but_not_tasks(world: &World) {
    let (working, submitting) = (world.transport().await, world.connect().await);
    let gate = Gate::default();
    let running = gate.handle(single_worker(world)).start(&working).await.unwrap();
    let queue = world.work_queue(&submitting.transport).await;
    let handle = submit(&queue, 1).await;
    gate.wait_for(1).await;
    let mut events = submitting.transport.events();
    submitting.cut().await;
    let result = in_time(handle.result()).await;
    let Err(TaskError::Unknown { cause }) = result else { panic!("{result:?}") };
    assert!(cause.contains("lost"), "{cause}");
    gate.open(1);
    eventually(|| running.stats(), |stats| stats.acked == 1).await;
    while !matches!(in_time(events.next()).await, Some(TransportEvent::Restored { .. })) {}
    // One more handle may end before the client has noticed that the reply queue is restored.
    for number in 2.. {
        let handle = submit(&queue, number).await;
        gate.open(1);
        match in_time(handle.result()).await {
            Ok(result) => return assert_eq!(result, number),
            Err(TaskError::Unknown { .. }) => {}
            Err(error) => panic!("{error}"),
        }
    }
}

async fn connection_loss_of_the_worker_costs_an_attempt(world: &World) {
    let (submitting, lossy) = (world.transport().await, world.connect().await);
    let gate = Gate::default();
    let starting = gate.clone();
    let worker = world.worker().concurrency(2).on_result(move |_: Job, context: Context| {
        let gate = starting.clone();
        async move {
            if context.attempt() == 1 {
                gate.pass(1).await?;
            }
            Ok(context.attempt())
        }
    });
    let running = worker.start(&lossy.transport).await.unwrap();
    let handle = submit(&world.work_queue(&submitting).await, 1).await;
    gate.wait_for(1).await;
    lossy.cut().await;
    assert_eq!(in_time(handle.result()).await.unwrap(), 2);
    assert!(running.is_running());
}

async fn handle_ends_when_its_task_was_cancelled_or_has_expired(world: &World) {
    let transport = world.transport().await;
    let queue = world.work_queue(&transport).await;
    let start = transport.env().now();
    let cancelled = submit(&queue, 1).await;
    let options = SubmitOptions::default().with_delay(40 * SECOND).with_ttl(10 * SECOND);
    let expired = queue.submit_for_result(&Job { number: 2 }, options).await.unwrap();
    // The queue of a worker that receives cancellations, but takes no task.
    let control =
        Topology::new().exchange(Exchange::fanout("job.control")).queue(Queue::classic("paused"));
    transport.declare(&control.bind(Binding::queue("job.control", "paused", ""))).await.unwrap();
    cancelled.cancel().await.unwrap();
    for (handle, seconds) in [(cancelled, 30), (expired, 80)] {
        let error = handle.result().await.unwrap_err();
        assert!(matches!(error, TaskError::Unknown { .. }), "{error}");
        assert_eq!((transport.env().now() - start).as_secs(), seconds);
    }
    // A task expires at the front of its queue.
    take(&*transport, "job").await;
    take(&*transport, "dead_letter_job").await;
}

async fn ttl_does_not_end_a_started_task(world: &World) {
    let transport = world.transport().await;
    let worker = world.worker().on_result(|job: Job, _| async move {
        sleep(HOUR).await;
        Ok(job.number)
    });
    let _running = worker.start(&transport).await.unwrap();
    let queue = world.work_queue(&transport).await;
    let options = SubmitOptions::default().with_ttl(SECOND);
    let handle = queue.submit_for_result(&Job { number: 1 }, options).await.unwrap();
    assert_eq!(handle.result().await.unwrap(), 1);
}

async fn sends_progress_at_most_four_times_a_second(world: &World) {
    let transport = world.transport().await;
    declare_queue(&*transport, Queue::exclusive("replies")).await;
    let worker = world.worker().on(|_: Job, context: Context| async move {
        for step in 0..200_u32 {
            context.progress(f64::from(step) / 200.0, "in progress");
            sleep(Duration::from_millis(10)).await;
        }
        Ok(())
    });
    let running = worker.start(&transport).await.unwrap();
    let task = Message::new(r#"{"type":"job","params":{"number":1}}"#)
        .with_message_id("7")
        .with_reply_to("replies");
    publish(&*transport, Address::queue("job"), task).await;
    let mut steps = Vec::new();
    loop {
        let report = take(&*transport, "replies").await;
        assert_eq!(report.correlation_id.as_deref(), Some("7"));
        let report: serde_json::Value = serde_json::from_slice(&report.body).unwrap();
        match report["state"].as_str().unwrap() {
            "running" => {}
            "progress" => steps.push(report["progress"].as_f64().unwrap()),
            state => break assert_eq!(state, "done"),
        }
    }
    assert_eq!(steps, [0.0, 0.125, 0.25, 0.375, 0.5, 0.625, 0.75, 0.875]);
    assert_eq!(running.stats().replies_dropped, 0);
}

#[derive(Serialize, Deserialize)]
struct Large {}

impl Task for Large {
    const TYPE: &'static str = "large";
}

impl TaskWithResult for Large {
    type Output = String;
}

async fn task_succeeds_when_its_result_is_too_large(world: &World) {
    let transport = world.transport().await;
    let limits = Limits::default().with_max_body_bytes(500);
    let limited = world.defaults().limits(limits).on(&transport);
    let worker = Worker::new("large").on_result(|_: Large, _| async { Ok("x".repeat(1_000)) });
    let running = worker.start(&limited).await.unwrap();
    let queue = world.work_queue(&transport).await;
    let handle = queue.submit_for_result(&Large {}, SubmitOptions::default()).await.unwrap();
    let result = handle.result().await;
    let Err(TaskError::Failed(error)) = result else { panic!("{result:?}") };
    assert_eq!(error.code(), codes::RESULT_UNSENDABLE);
    let stats = eventually(|| running.stats(), |stats| stats.acked == 1).await;
    assert_eq!(stats.dead_lettered, 0);
}

async fn deleted_reply_queue_ends_handles_and_is_replaced(world: &World) {
    let (transport, other) = (world.transport().await, world.transport().await);
    let queue = world.work_queue(&transport).await;
    let handle = submit(&queue, 1).await;
    let task = take(&*other, "job").await;
    remove_queue(&*transport, task.reply_to.unwrap()).await;
    assert!(matches!(handle.result().await, Err(TaskError::Unknown { .. })));
    let worker = world.worker().on_result(|job: Job, _| async move { Ok(job.number) });
    let _running = worker.start(&transport).await.unwrap();
    assert_eq!(submit(&queue, 1).await.result().await.unwrap(), 1);
}

async fn closing_the_transport_ends_handles(world: &World) {
    let transport = world.transport().await;
    let handle = submit(&world.work_queue(&transport).await, 1).await;
    transport.close(SECOND).await.unwrap();
    assert!(matches!(handle.result().await, Err(TaskError::Unknown { .. })));
}

async fn ignores_late_reports(world: &World) {
    let (transport, other) = (world.transport().await, world.transport().await);
    let handle = submit(&world.work_queue(&transport).await, 1).await;
    let task = take(&*other, "job").await;
    let report = |body: &'static str| {
        let report = Message::new(body)
            .with_type("postrider.task.report")
            .with_correlation_id(task.message_id.clone().unwrap());
        publish(&*other, Address::queue(task.reply_to.clone().unwrap()), report)
    };
    report(r#"{"state":"running","attempt":2}"#).await;
    wait_for_status(&handle, TaskStatus::Running { attempt: 2 }).await;
    report(r#"{"state":"retrying","attempt":1}"#).await;
    report(r#"{"state":"progress","attempt":1,"progress":0.9}"#).await;

    report(r#"{"state":"progress","attempt":2,"progress":0.1}"#).await;
    handle.watch().wait_for(|state| state.progress.is_some()).await.unwrap();
    assert_eq!(handle.status(), TaskStatus::Running { attempt: 2 });
    assert!(handle.progress().unwrap().fraction < 0.5);
    report(r#"{"state":"done","attempt":2,"result":5}"#).await;
    report(r#"{"state":"failed","attempt":3}"#).await;
    assert_eq!(handle.result().await.unwrap(), 5);
    sleep(SECOND).await;
    assert_eq!(handle.status(), TaskStatus::Done);
}

async fn holds_the_result_until_the_broker_accepts_it(world: &World) {
    let (transport, gate) = (world.transport().await, Gate::default());
    let running = gate.handle(world.worker()).start(&transport).await.unwrap();
    let handle = submit(&world.work_queue(&transport).await, 1).await;
    gate.wait_for(1).await;
    world.begin(Fault::Alarm).await;
    gate.open(1);
    sleep(600 * SECOND).await;
    assert_eq!((running.stats().acked, running.stats().released), (0, 0));
    world.end(Fault::Alarm).await;
    assert_eq!(handle.result().await.unwrap(), 1);
    assert_eq!(gate.started(), [1]);
}

async fn duplicate_removed_by_middleware_counts_as_done(world: &World) {
    let transport = world.transport().await;
    let deduplicate = Deduplicate::by(|_| Some("the same".to_owned()));
    let worker = world.worker().with(deduplicate).on(|_: Job, _| async { Ok(()) });
    let _running = worker.start(&transport).await.unwrap();
    let queue = world.work_queue(&transport).await;
    for _ in 0..2 {
        let handle = queue.submit_tracked(&Job { number: 1 }, SubmitOptions::default()).await;
        handle.unwrap().result().await.unwrap();
    }
}

async fn connection_loss_ends_handles_submitted_before_and_during_it(world: &World) {
    let (connection, other) = (world.memory_transport(), world.transport().await);
    let transport: Arc<dyn Transport> = connection.clone();
    let queue = world.work_queue(&transport).await;
    let before = submit(&queue, 1).await;
    connection.lose_connection();
    let result = in_time(before.result()).await;
    let Err(TaskError::Unknown { cause }) = result else { panic!("{result:?}") };
    assert!(cause.contains("lost"), "{cause}");
    let restoring = async { connection.restore_connection() };
    let (during, ()) = tokio::join!(submit(&queue, 2), restoring);
    let error = in_time(during.result()).await.unwrap_err();
    assert!(matches!(error, TaskError::Unknown { .. }), "{error}");
    // The tasks are still in the queue.
    assert_eq!(ready(&*other, "job").await, 2);
}

async fn handle_ends_with_an_undecodable_report(world: &World) {
    let transport = world.transport().await;
    let handle = submit(&world.work_queue(&transport).await, 1).await;
    let reports = take(&*transport, "job").await.reply_to.unwrap();
    let report = Message::new("{")
        .with_type("postrider.task.report")
        .with_correlation_id(handle.id().to_string());
    publish(&*transport, Address::queue(reports), report).await;
    assert!(matches!(in_time(handle.result()).await, Err(TaskError::Unknown { .. })));
}
