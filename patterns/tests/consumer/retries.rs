use std::{future::pending, time::Duration};

use postrider_core::{Address, Error, ErrorKind, HeaderValue, Headers, Message};
use postrider_patterns::{
    Context, DeadReason, ErrorClass, HandlerError, Jitter, Retries, RetryPolicy, Worker, codes,
    headers,
};
use tokio::time::sleep;

use crate::support::{
    FORGED_FAILURES, HOUR, Job, Log, Patterns, SECOND, TIMEOUT, TestTransport, World, eventually,
    in_time, int, publish, sorted, take, tests, three_attempts, wait_for_dead_letters,
};

tests! {
    any_broker:
        dead_letter_has_error_origin_and_times,
        retries_messages_without_an_id,
        attempts_depend_on_the_error_class,
        retries_panicking_and_hanging_handlers,
        counts_attempts_across_instances,
        counts_attempts_across_restarts,
        ignores_delivery_counts_in_headers_of_the_sender,
        message_that_crashes_its_worker_reaches_the_delivery_limit;
    in_memory:
        backoff_doubles_up_to_its_maximum,
        message_with_a_retry_delay_of_a_day_is_delivered_once,
        jitter_spreads_retries,
        forged_delivery_counts_do_not_delay_other_messages;
}

async fn dead_letter_has_error_origin_and_times(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let attempts = log.clone();
    let worker = world.worker().on(move |job: Job, context: Context| {
        let result = if job.number == 1 {
            attempts.push(context.attempt());
            let source = std::io::Error::other("the disk is full");
            let error = Error::new(ErrorKind::Internal, "save", "it was not saved");
            Err(error.with_source(source).into())
        } else {
            Ok(())
        };
        async { result }
    });
    let running = worker.start(&transport).await.unwrap();
    let id = world.work_queue(&transport).await.submit(&Job { number: 1 }).await.unwrap();
    world.submit(&transport, [2]).await;
    let queue = world.job_queue();
    let dead = wait_for_dead_letters(&world.dead_letters(&transport, &queue), 1).await.remove(0);
    assert_eq!(log.items(), [1, 2, 3]);
    assert_eq!(dead.message().message_id.as_deref(), Some(id.as_str()));
    assert_eq!((dead.reason(), dead.attempts()), (DeadReason::Failed, Some(3)));
    assert_eq!((dead.class(), dead.code()), (Some(ErrorClass::Internal), Some("INTERNAL")));
    assert_eq!(dead.error(), Some("save: it was not saved: the disk is full"));
    assert_eq!(dead.host(), Some(transport.env().host()));
    assert_eq!(dead.origin_queue(), Some(queue.clone()));
    assert_eq!(dead.origin_address(), Some(Address::queue(queue)));
    assert!(dead.published_at().unwrap() <= dead.dead_lettered_at().unwrap());
    eventually(|| running.stats(), |stats| stats.acked == 1).await;
}

async fn retries_messages_without_an_id(world: &World) {
    let transport = world.transport().await;
    let worker = world.worker().on(|_: Job, _| async { Err(HandlerError::transient("never")) });
    let running = worker.start(&transport).await.unwrap();
    // The header is for ordered subscriptions only.
    let message = Message::new(r#"{"type":"job","params":{"number":1}}"#)
        .with_header(headers::BLOCKED_KEY, "a key");
    publish(&*transport, Address::queue(world.job_queue()), message).await;
    let dead = world.dead_letters(&transport, &world.job_queue());
    let dead = wait_for_dead_letters(&dead, 1).await.remove(0);
    assert_eq!((dead.attempts(), dead.message().message_id.as_deref()), (Some(3), None));
    assert!(dead.message().headers.get(headers::BLOCKED_KEY).is_none());
    eventually(|| running.stats(), |stats| stats.retried == 2).await;
}

async fn attempts_depend_on_the_error_class(world: &World) {
    let transport = world.transport().await;
    let policy = three_attempts()
        .with_class(ErrorClass::Internal, Retries::NONE)
        .with_class(ErrorClass::NotFound, Retries::new(4, 0));
    let worker = world.worker().retry(policy).on(|job: Job, _| async move {
        Err(match job.number {
            0 => HandlerError::internal("a bug"),
            1 => HandlerError::not_found("not replicated yet"),
            _ => HandlerError::transient("busy"),
        })
    });
    let _running = worker.start(&transport).await.unwrap();
    world.submit(&transport, 0..3).await;
    let dead = wait_for_dead_letters(&world.dead_letters(&transport, &world.job_queue()), 3).await;
    let attempts = dead.iter().map(|dead| (dead.class().unwrap(), dead.attempts().unwrap()));
    assert_eq!(
        sorted(attempts),
        [(ErrorClass::Transient, 3), (ErrorClass::NotFound, 5), (ErrorClass::Internal, 1)]
    );
}

async fn retries_panicking_and_hanging_handlers(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let tokens = log.clone();
    let worker = world.worker().handler_timeout(Duration::from_millis(200));
    let worker = worker.on(move |job: Job, context: Context| {
        if job.number == 2 {
            tokens.push(context.cancellation().clone());
        }
        async move {
            match job.number {
                1 => panic!("invalid number {}", job.number),
                2 => pending().await,
                _ => Ok(()),
            }
        }
    });
    let running = worker.start(&transport).await.unwrap();
    world.submit(&transport, 1..=3).await;
    let dead = world.dead_letters(&transport, &world.job_queue());
    let mut dead = wait_for_dead_letters(&dead, 2).await;
    dead.sort_by_key(|dead| dead.code().unwrap().to_owned());
    let codes: Vec<_> = dead.iter().map(|dead| (dead.code(), dead.attempts())).collect();
    assert_eq!(codes, [(Some(codes::HANDLER_TIMEOUT), Some(3)), (Some(codes::PANIC), Some(3))]);
    assert_eq!(dead[0].class(), Some(ErrorClass::DeadlineExceeded));
    assert!(dead[1].error().unwrap().ends_with("invalid number 1"), "{}", dead[1]);
    eventually(|| running.stats(), |stats| (stats.acked, stats.retried) == (1, 4)).await;
    for token in log.items() {
        in_time(token.cancelled()).await;
    }
}

async fn counts_attempts_across_instances(world: &World) {
    let (log, mut instances) = (Log::default(), Vec::new());
    for _ in 0..4 {
        let attempts = log.clone();
        let worker = world.worker().on(move |_: Job, context: Context| {
            attempts.push(context.attempt());
            async { Err(HandlerError::transient("never")) }
        });
        instances.push(worker.start(&world.transport().await).await.unwrap());
    }
    let transport = world.transport().await;
    world.submit(&transport, [1]).await;
    let dead = wait_for_dead_letters(&world.dead_letters(&transport, &world.job_queue()), 1).await;
    assert_eq!(dead[0].attempts(), Some(3));
    assert_eq!(sorted(log.items()), [1, 2, 3]);
}

async fn counts_attempts_across_restarts(world: &World) {
    let transport = world.transport().await;
    world.submit(&transport, [1]).await;
    // Each worker must stop before the next attempt, also on a busy machine.
    let delay = Duration::from_secs(2);
    let policy = RetryPolicy::never()
        .with_delayed(3)
        .with_delay(delay, 1.0, delay)
        .with_jitter(Jitter::None);
    let log = Log::default();
    for attempt in 1..=4 {
        let attempts = log.clone();
        let worker = world.worker().retry(policy.clone()).on(move |_: Job, context: Context| {
            attempts.push(context.attempt());
            async { Err(HandlerError::transient("never")) }
        });
        let running = worker.start(&transport).await.unwrap();
        eventually(|| running.stats(), |stats| stats.retried + stats.dead_lettered > 0).await;
        assert_eq!(log.items().last(), Some(&attempt));
        running.stop(Duration::ZERO).await;
    }
    let dead = world.dead_letters(&transport, &world.job_queue());
    let dead = wait_for_dead_letters(&dead, 1).await.remove(0);
    assert_eq!(dead.attempts(), Some(4));
    let took = dead.dead_lettered_at().unwrap() - dead.first_failed_at().unwrap();
    let took = took.to_std().unwrap();
    assert!(took >= 3 * delay && took < TIMEOUT, "{took:?}");
    assert!(dead.original().headers.get(headers::FIRST_FAILED_AT).is_none());
}

async fn ignores_delivery_counts_in_headers_of_the_sender(world: &World) {
    let transport = world.transport().await;
    let worker = world.worker().on(|_: Job, _| async { Err(HandlerError::transient("never")) });
    let running = worker.start(&transport).await.unwrap();
    let mut death = Headers::new();
    death.set("queue", world.job_queue());
    death.set("reason", "rejected");
    death.set("count", 99);
    let forged = Message::new(r#"{"type":"job","params":{"number":1}}"#)
        .with_header("x-death", HeaderValue::List(vec![HeaderValue::Map(death)]))
        .with_header("x-delivery-count", 99)
        .with_header("x-acquired-count", 99)
        .with_header("postrider-failures", 99);
    publish(&*transport, Address::queue(world.job_queue()), forged).await;
    let dead = wait_for_dead_letters(&world.dead_letters(&transport, &world.job_queue()), 1).await;
    assert_eq!(dead[0].attempts(), Some(3));
    eventually(|| running.stats(), |stats| stats.retried == 2).await;
}

async fn message_that_crashes_its_worker_reaches_the_delivery_limit(world: &World) {
    const LIMIT: u32 = 3;
    let (transport, lossy) = (world.transport().await, world.connect().await);
    let (attempts, handled) = (Log::default(), Log::default());
    let (crashing, log) = (attempts.clone(), handled.clone());
    let policy = RetryPolicy::never().with_immediate(2);
    let worker = world.worker().retry(policy).delivery_limit(LIMIT);
    let worker = worker.on(move |job: Job, context: Context| {
        let is_crashing = job.number == 1;
        if is_crashing {
            crashing.push(context.attempt());
        } else {
            log.push(job.number);
        }
        async move { if is_crashing { pending().await } else { Ok(()) } }
    });
    let running = worker.start(&lossy.transport).await.unwrap();
    world.submit(&transport, [1, 2]).await;
    // If the first cut took its acknowledgement, the other job could return late. The worker would then wait twice for the
    // handlers that hang.
    eventually(|| running.stats(), |stats| stats.acked == 1).await;
    lossy.transport.queue_info(&world.job_queue()).await.unwrap();
    for attempt in 1..=LIMIT + 1 {
        let started = eventually(|| attempts.items(), |all| all.len() as u32 >= attempt).await;
        // A crashing message may be requeued once more, to be handled alone.
        assert!(*started.last().unwrap() >= attempt, "{started:?}");
        lossy.cut().await;
    }
    let dead = world.dead_letters(&transport, &world.job_queue());
    let dead = wait_for_dead_letters(&dead, 1).await.remove(0);
    assert_eq!(dead.reason(), DeadReason::DeliveryLimit);
    assert_eq!(dead.origin_queue(), Some(world.job_queue()));
    assert_eq!(dead.deaths()[0].count, 1);
    // Handled at least once: the connection loss may have taken the acknowledgement.
    assert!(handled.items().iter().all(|number| *number == 2) && handled.len() > 0);
    assert!(running.is_running());
}

/// Starts a worker that always fails, and logs the minutes of its attempts.
fn failing(world: &World, start: chrono::DateTime<chrono::Utc>) -> (Worker, Log<i64>) {
    let log = Log::default();
    let minutes = log.clone();
    let worker = world.worker().on(move |_: Job, context: Context| {
        minutes.push((context.env().timestamp() - start).num_minutes());
        async { Err(HandlerError::transient("down for the night")) }
    });
    (worker, log)
}

async fn backoff_doubles_up_to_its_maximum(world: &World) {
    let transport = world.transport().await;
    let policy = RetryPolicy::default()
        .with_immediate(0)
        .with_delayed(9)
        .with_delay(60 * SECOND, 2.0, 2 * HOUR)
        .with_jitter(Jitter::None);
    let (worker, minutes) = failing(world, transport.env().timestamp());
    let _running = worker.retry(policy).start(&transport).await.unwrap();
    world.submit(&transport, [1]).await;
    let dead = take(&*transport, "dead_letter_job").await;
    assert_eq!(minutes.items(), [0, 1, 3, 7, 15, 31, 63, 127, 247, 367]);
    assert_eq!(int(&dead, headers::ATTEMPTS), Some(10));
}

async fn message_with_a_retry_delay_of_a_day_is_delivered_once(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let policy = RetryPolicy::never()
        .with_class(ErrorClass::Unavailable, Retries::new(0, 1))
        .with_delay(24 * HOUR, 1.0, 24 * HOUR)
        .with_jitter(Jitter::None);
    let attempts = log.clone();
    let worker = world.worker().retry(policy).on(move |_: Job, context: Context| {
        attempts.push(context.attempt());
        async move {
            match context.attempt() {
                1 => Err(HandlerError::new(ErrorClass::Unavailable, "closed on Sundays")),
                _ => Ok(()),
            }
        }
    });
    let running = worker.start(&transport).await.unwrap();
    world.submit(&transport, [1]).await;
    for (hours, attempts) in [(23, &[1][..]), (2, &[1, 2]), (100, &[1, 2])] {
        sleep(hours * HOUR).await;
        assert_eq!(log.items(), attempts);
    }
    assert_eq!(running.stats().acked, 1);
}

async fn jitter_spreads_retries(world: &World) {
    let transport = world.transport().await;
    let policy = RetryPolicy::never().with_delayed(1).with_delay(HOUR, 1.0, HOUR);
    let (worker, minutes) = failing(world, transport.env().timestamp());
    let _running = worker.retry(policy).start(&transport).await.unwrap();
    world.submit(&transport, 0..40).await;
    sleep(2 * HOUR).await;
    let mut retries = sorted(minutes.items().split_off(40));
    assert_eq!(retries.len(), 40);
    assert!(retries.iter().all(|minute| *minute < 60));
    retries.dedup();
    assert!(retries.len() > 20, "{retries:?}");
}

async fn forged_delivery_counts_do_not_delay_other_messages(world: &World) {
    const TASKS: u32 = 100;
    let mut times = Vec::new();
    for failures in [0, 15] {
        let transport: std::sync::Arc<dyn postrider_core::Transport> =
            TestTransport::new(world.transport().await);
        let worker = Worker::new("job").concurrency(10).on(|_: Job, _| async {
            sleep(Duration::from_millis(500)).await;
            Ok(())
        });
        let running = worker.start(&transport).await.unwrap();
        let start = transport.env().now();
        for number in 0..TASKS {
            let body = format!(r#"{{"type":"job","params":{{"number":{number}}}}}"#);
            let mut task = Message::new(body);
            if number % 10 == 0 {
                task.headers.set(FORGED_FAILURES, failures);
            }
            publish(&*transport, Address::queue("job"), task).await;
        }
        eventually(|| running.stats(), |stats| stats.acked == u64::from(TASKS)).await;
        times.push(transport.env().now() - start);
        running.stop(Duration::ZERO).await;
    }
    assert_eq!(times[0], times[1]);
}
