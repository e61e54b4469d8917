use chrono::{DateTime, TimeDelta, Utc};
use futures_util::future::try_join_all;
use postrider_core::{Address, ErrorKind, Message};
use postrider_patterns::{Codec, Context, PublishError, SubmitOptions, WorkQueue, codes, headers};

use crate::{
    support::{
        HOUR, Job, Log, Patterns, SECOND, World, eventually, in_time, jobs, publish, ready,
        remove_queue, take, tests, text, with_codec,
    },
    tasks::single_worker,
};

tests! {
    any_broker:
        tasks_of_higher_priority_run_first,
        tasks_of_higher_priority_finish_earlier_on_average,
        runs_a_delayed_task_once_after_its_delay,
        runs_a_task_at_its_time,
        handles_messages_with_headers_of_any_type;
    in_memory:
        runs_a_task_after_a_delay_of_an_hour,
        declares_a_deleted_queue_again,
        handles_both_codecs_and_minimal_messages,
        dead_letters_unknown_and_undecodable_tasks,
        rejects_unsupported_priorities_and_delays,
        submitting_fails_after_the_transport_was_closed;
}

async fn tasks_of_higher_priority_run_first(world: &World) {
    let transport = world.transport().await;
    let (queue, log) = (world.work_queue(&transport).await, Log::default());
    let mut handles = Vec::new();
    for (number, priority) in [(1, 1), (2, 9), (3, 1), (4, 9), (5, 5)] {
        let options = SubmitOptions::default().with_priority(priority);
        handles.push(queue.submit_for_result(&Job { number }, options).await.unwrap());
    }
    handles.push(crate::tasks::submit(&queue, 6).await);
    let handled = log.clone();
    let worker = single_worker(world).on_result(move |job: Job, _| {
        handled.push(job.number);
        async move { Ok(job.number) }
    });
    let _running = worker.start(&transport).await.unwrap();
    in_time(try_join_all(handles.iter().map(|handle| handle.result()))).await.unwrap();
    // With two levels, the higher one is only preferred.
    if transport.capabilities().priority_levels > 2 {
        assert_eq!(log.items(), [2, 4, 5, 6, 1, 3]);
    }
}

async fn tasks_of_higher_priority_finish_earlier_on_average(world: &World) {
    const EACH: u32 = 40;
    let transport = world.transport().await;
    let (queue, log) = (world.work_queue(&transport).await, Log::default());
    for number in 0..2 * EACH {
        let priority = if number < EACH { 0 } else { 9 };
        let options = SubmitOptions::default().with_priority(priority);
        queue.submit_with(&Job { number }, options).await.unwrap();
    }
    let handled = log.clone();
    let worker = single_worker(world).on(move |job: Job, _| {
        handled.push(job.number);
        async { Ok(()) }
    });
    let running = worker.start(&transport).await.unwrap();
    eventually(|| running.stats(), |stats| stats.acked == u64::from(2 * EACH)).await;
    let handled = log.items();
    let positions = |is_high: bool| -> u32 {
        let of_level = (0..).zip(&handled).filter(|(_, job)| (**job >= EACH) == is_high);
        of_level.map(|(position, _)| position).sum()
    };
    assert!(positions(true) + EACH * EACH / 4 < positions(false), "{handled:?}");

    let highest = transport.capabilities().priority_levels.max(10) - 1;
    let too_high = SubmitOptions::default().with_priority(highest + 1);
    let error = queue.submit_with(&Job { number: 0 }, too_high).await.unwrap_err();
    assert!(error.to_string().contains(&highest.to_string()), "{error}");
    let highest = SubmitOptions::default().with_priority(highest);
    queue.submit_with(&Job { number: 1_000 }, highest).await.unwrap();
    eventually(|| running.stats(), |stats| stats.acked == u64::from(2 * EACH + 1)).await;
}

async fn runs_a_delayed_task_once_after_its_delay(world: &World) {
    let delay = 2 * SECOND;
    let (transport, lossy) = (world.transport().await, world.connect().await);
    let (queue, log) = (world.work_queue(&transport).await, Log::default());
    let handled = log.clone();
    let worker = world.worker().on(move |job: Job, _| {
        handled.push(job.number);
        async { Ok(()) }
    });
    let running = worker.start(&lossy.transport).await.unwrap();
    let submitted = transport.env().now();
    let options = SubmitOptions::default().with_delay(delay);
    queue.submit_with(&Job { number: 1 }, options).await.unwrap();
    lossy.cut().await;
    eventually(|| log.items(), |handled| *handled == [1]).await;
    assert!(transport.env().now() - submitted >= delay);
    eventually(|| running.stats(), |stats| stats.acked == 1).await;
    tokio::time::sleep(delay).await;
    assert_eq!(log.items(), [1]);
}

async fn runs_a_task_at_its_time(world: &World) {
    // The result of a job has 32 bits.
    fn millis(time: DateTime<Utc>) -> u32 {
        u32::try_from(time.timestamp_millis() % (1 << 32)).unwrap()
    }
    let transport = world.transport().await;
    let worker = single_worker(world)
        .on_result(|_: Job, context: Context| async move { Ok(millis(context.env().timestamp())) });
    let _running = worker.start(&transport).await.unwrap();
    let queue = world.work_queue(&transport).await;
    // One after the other, because a busy broker needs seconds to declare the delay queues.
    for offset in [TimeDelta::hours(-1), TimeDelta::seconds(3)] {
        let at = transport.env().timestamp() + offset;
        let task = queue.submit_for_result(&Job { number: 1 }, SubmitOptions::default().at(at));
        let ran = in_time(task.await.unwrap().result()).await.unwrap();
        let at = millis(at);
        assert!(ran.wrapping_sub(at).cast_signed() >= 0, "ran at {ran}, before {at}");
    }
}

async fn handles_messages_with_headers_of_any_type(world: &World) {
    use postrider_core::HeaderValue;
    let (transport, log) = (world.transport().await, Log::default());
    let handled = log.clone();
    let worker = world.worker().on(move |job: Job, context: Context| {
        handled.push((job.number, context.message().headers.get("count").cloned()));
        async { Ok(()) }
    });
    let running = worker.start(&transport).await.unwrap();
    let message = Message::new(r#"{"type":"job","params":{"number":1}}"#)
        .with_content_type("application/json")
        .with_header("count", 7)
        .with_header("ratio", 0.5)
        .with_header("raw", HeaderValue::Bytes(vec![0, 159, 146, 150].into()))
        .with_header("x-list", HeaderValue::List(vec![HeaderValue::Bool(true)]));
    publish(&*transport, Address::queue(world.job_queue()), message).await;
    eventually(|| running.stats(), |stats| stats.acked == 1).await;
    assert_eq!(log.items(), [(1, Some(HeaderValue::Int(7)))]);
}

async fn runs_a_task_after_a_delay_of_an_hour(world: &World) {
    let transport = world.transport().await;
    let (queue, log) = (world.work_queue(&transport).await, Log::default());
    let (handled, start) = (log.clone(), transport.env().now());
    let worker = world.worker().on(move |job: Job, context: Context| {
        handled.push((job.number, (context.env().now() - start).as_secs()));
        async { Ok(()) }
    });
    let _running = worker.start(&transport).await.unwrap();
    let options = SubmitOptions::default().with_delay(HOUR);
    queue.submit_with(&Job { number: 1 }, options).await.unwrap();
    queue.submit(&Job { number: 2 }).await.unwrap();
    tokio::time::sleep(2 * HOUR).await;
    assert_eq!(log.items(), [(2, 0), (1, 3_600)]);
}

async fn declares_a_deleted_queue_again(world: &World) {
    let transport = world.transport().await;
    let queue = world.work_queue(&transport).await;
    queue.submit(&Job { number: 1 }).await.unwrap();
    remove_queue(&*transport, "job").await;
    let id = queue.submit(&Job { number: 2 }).await.unwrap();
    assert_eq!(take(&*transport, "job").await.message_id.as_deref(), Some(id.as_str()));
    remove_queue(&*transport, "job").await;
    queue.submit_all(&jobs([3, 4])).await.unwrap();
    assert_eq!(ready(&*transport, "job").await, 2);
}

async fn handles_both_codecs_and_minimal_messages(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let handled = log.clone();
    let worker = single_worker(world).on(move |job: Job, _| {
        handled.push(job.number);
        async { Ok(()) }
    });
    let running = worker.start(&transport).await.unwrap();
    for (number, codec) in [(1, Codec::Json), (2, Codec::MessagePack)] {
        let queue = WorkQueue::new(&with_codec(&transport, codec)).await.unwrap();
        queue.submit(&Job { number }).await.unwrap();
    }
    for message in [
        Message::new(r#"{"type":"job","params":{"number":3},"timestamp":null}"#),
        Message::new(r#"{"params":{"number":4}}"#).with_type("job"),
    ] {
        publish(&*transport, Address::queue("job"), message).await;
    }
    eventually(|| running.stats(), |stats| stats.acked == 4).await;
    assert_eq!(log.items(), [1, 2, 3, 4]);
}

async fn dead_letters_unknown_and_undecodable_tasks(world: &World) {
    let transport = world.transport().await;
    let worker = world.worker().on(|_: Job, _| async { Ok(()) });
    let running = worker.wait_for_handler(SECOND).start(&transport).await.unwrap();
    for (body, code) in [
        (r#"{"type":"telegram","params":{"number":1}}"#, codes::UNKNOWN_TASK),
        (r#"{"params":{"number":1}}"#, codes::UNKNOWN_TASK),
        (r#"{"type":"job","params":{"number":"one"}}"#, codes::UNDECODABLE),
        (r#"{"type":"job"}"#, codes::UNDECODABLE),
        ("job", codes::UNDECODABLE),
    ] {
        publish(&*transport, Address::queue("job"), Message::new(body)).await;
        let dead = take(&*transport, "dead_letter_job").await;
        assert_eq!(dead.body, body);
        assert_eq!(text(&dead, headers::ERROR_CODE), Some(code), "{body}");
    }
    assert_eq!(running.stats().dead_lettered, 5);
}

async fn rejects_unsupported_priorities_and_delays(world: &World) {
    let transport = world.transport().await;
    let queue = world.work_queue(&transport).await;
    let now = transport.env().timestamp();
    for (options, kind) in [
        (SubmitOptions::default().with_priority(32), ErrorKind::Unsupported),
        (SubmitOptions::default().with_delay(SECOND).at(now), ErrorKind::Invalid),
        (SubmitOptions::default().at(now + TimeDelta::days(367)), ErrorKind::Invalid),
    ] {
        let result = queue.submit_with(&Job { number: 1 }, options).await;
        let Err(PublishError::Transport(error)) = result else { panic!("{result:?}") };
        assert_eq!(error.kind(), kind, "{error}");
    }
    let highest = SubmitOptions::default().with_priority(31);
    queue.submit_with(&Job { number: 1 }, highest).await.unwrap();
    assert_eq!(take(&*transport, "job").await.priority, Some(31));
}

async fn submitting_fails_after_the_transport_was_closed(world: &World) {
    let transport = world.transport().await;
    let queue = world.work_queue(&transport).await;
    transport.close(SECOND).await.unwrap();
    let error = queue.submit(&Job { number: 1 }).await.unwrap_err();
    assert!(matches!(error, PublishError::Transport(error) if error.kind() == ErrorKind::Closed));
}
