//! Changes of waiting stored tasks.

use async_trait::async_trait;
use postrider_core::{Confirm, Envelope, ErrorKind, Publisher, connection::send_batch};
use postrider_patterns::{ChangeOutcome::*, Jitter, PublisherMiddleware, StoredStatus};

use super::*;

fn hourly(retries: u32) -> RetryPolicy {
    RetryPolicy::never().with_delayed(retries).with_delay(HOUR, 1.0, HOUR).with_jitter(Jitter::None)
}

#[tokio::test(start_paused = true)]
async fn a_delayed_task_runs_once_at_its_last_time_with_its_last_payload() {
    let world = World::new();
    let _worker = world.work().await;
    let (early, late) = (world.submit(1, HOUR).await, world.submit(2, HOUR).await);
    let time = world.store.timestamp() + 2 * HOUR;
    assert_eq!(world.task(&late).await.next_run_at, Some(time - HOUR));
    assert_eq!(world.tasks.reschedule(&late, time).await.unwrap(), Changed);
    assert_eq!(world.tasks.replace(&late, &Pack(20)).await.unwrap(), Changed);
    assert_eq!(world.tasks.replace_json(&early, &json!(10)).await.unwrap(), Changed);
    assert_eq!(world.tasks.run_now(&early).await.unwrap(), Changed);

    sleep(2 * HOUR - SECOND).await;
    assert_eq!(world.shop.runs("pack"), ["10"]);
    assert_eq!(world.task(&late).await.next_run_at, Some(time));
    sleep(HOUR).await;
    assert_eq!(world.shop.runs("pack"), ["10", "20"]);
    assert_eq!(world.tasks.run_now(&late).await.unwrap(), TooLate(StoredStatus::Done));
}

#[tokio::test(start_paused = true)]
async fn the_record_outlives_the_replaced_message() {
    let world = World::new();
    let _worker = world.work().await;
    let options = SubmitOptions::default().stored_for(MINUTE).with_delay(HOUR).with_ttl(MINUTE);
    let id = world.queue().await.submit_with(&Pack(1), options).await.unwrap();
    assert_eq!(world.tasks.run_now(&id).await.unwrap(), Changed);
    sleep(2 * HOUR).await;
    assert_eq!(
        (world.shop.runs("pack").len(), world.dead_letters().count().await.unwrap()),
        (1, 0)
    );
    assert!(world.tasks.get(&id).await.unwrap().is_none());
}

#[tokio::test(start_paused = true)]
async fn a_task_in_a_backlog_is_changed_by_the_worker_that_receives_it() {
    let world = World::new();
    let id = world.submit(1, Duration::ZERO).await;
    assert_eq!(world.tasks.run_now(&id).await.unwrap(), AlreadyDue);
    assert_eq!(world.tasks.replace(&id, &Pack(2)).await.unwrap(), Changed);
    assert_eq!(world.tasks.reschedule(&id, world.store.timestamp() + HOUR).await.unwrap(), Changed);

    let _worker = world.work().await;
    sleep(30 * MINUTE).await;
    assert!(world.shop.runs("pack").is_empty());
    assert_eq!(world.tasks.run_now(&id).await.unwrap(), Changed);
    sleep(HOUR).await;
    assert_eq!(world.shop.runs("pack"), ["2"]);
}

#[tokio::test(start_paused = true)]
async fn a_retry_runs_now_and_keeps_its_count_and_its_first_error() {
    let world = World::new();
    let _worker = world.worker().retry(hourly(12)).start(&world.transport).await.unwrap();
    world.shop.set("pack", Err(HandlerError::transient("the cause")));
    let id = world.submit(1, Duration::ZERO).await;
    // It has no transport, so the worker publishes.
    let client = Tasks::new(&world.store);
    for attempt in 1..=12 {
        sleep(20 * SECOND).await;
        let task = world.task(&id).await;
        assert_eq!((task.status, task.attempt), (StoredStatus::Retrying, attempt));
        assert_eq!(task.next_run_at, Some(task.updated_at + HOUR));
        world.shop.set("pack", Err(HandlerError::transient("a consequence")));
        assert_eq!(client.run_now(&id).await.unwrap(), Changed);
    }
    sleep(2 * HOUR).await;
    let task = world.task(&id).await;
    assert_eq!((task.status, world.shop.runs("pack").len()), (StoredStatus::Failed, 13));
    let attempts: Vec<_> = task.failures.iter().map(|it| it.attempt).collect();
    assert_eq!(attempts, [1, 5, 6, 7, 8, 9, 10, 11, 12, 13]);
    assert_eq!(task.failures[0].error.message(), "the cause");

    world.shop.fix("pack");
    assert_eq!(world.redrive().await, 1);
    sleep(MINUTE).await;
    assert_eq!(world.task(&id).await.status, StoredStatus::Done);
}

#[tokio::test(start_paused = true)]
async fn refuses_what_it_cannot_do() {
    let world = World::new();
    let (queue, now) = (world.queue().await, world.store.timestamp());
    let debounced = queue
        .submit_with(&Pack(1), SubmitOptions::default().debounce("a", HOUR, HOUR))
        .await
        .unwrap();
    let (large, options) =
        ("x".repeat(300_000), SubmitOptions::default().stored().with_delay(HOUR));
    let large_task = queue.submit_named("pack", "pack", &large, options).await.unwrap();
    let refusals = [
        (world.tasks.run_now(&debounced).await, ErrorKind::Unsupported),
        (world.tasks.run_now(&large_task).await, ErrorKind::Unsupported),
        (world.tasks.replace_json(&large_task, &json!(large)).await, ErrorKind::Invalid),
        (world.tasks.reschedule(&large_task, now + 9_000 * HOUR).await, ErrorKind::Invalid),
        (world.tasks.run_now(&"none".into()).await, ErrorKind::NotFound),
    ];
    for (outcome, kind) in refusals {
        assert_eq!(outcome.unwrap_err().kind(), kind);
    }
}

/// Marks each message with the number of those before it.
#[derive(Debug)]
struct Numbering(Option<Arc<dyn Publisher>>, Mutex<i64>);

impl PublisherMiddleware for Numbering {
    fn around(&self, publisher: Arc<dyn Publisher>, _: &Env) -> Arc<dyn Publisher> {
        Arc::new(Self(Some(publisher), Mutex::new(0)))
    }
}

#[async_trait]
impl Publisher for Numbering {
    async fn send(&self, mut envelope: Envelope) -> postrider_core::Result<Confirm> {
        *self.1.lock().unwrap() += 1;
        envelope.message.headers.set("number", *self.1.lock().unwrap());
        self.0.as_ref().unwrap().send(envelope).await
    }

    async fn send_batch(&self, envelopes: Vec<Envelope>) -> postrider_core::Result<Vec<Confirm>> {
        send_batch(envelopes, |envelope| self.send(envelope)).await
    }

    async fn flush(&self) -> postrider_core::Result<()> {
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn a_changed_task_keeps_what_middleware_has_added() {
    let world = World::new();
    let read = async |_: Pack, context: Context| {
        Ok(context.message().headers.get("number").unwrap().as_int().unwrap() as u64)
    };
    let _worker = Worker::new("pack")
        .store(&world.store)
        .on_result(read)
        .start(&world.transport)
        .await
        .unwrap();
    let queue = WorkQueue::builder(&world.transport)
        .store(&world.store)
        .with(Numbering(None, Mutex::new(0)));
    let queue = queue.connect().await.unwrap();
    let id = queue
        .submit_with(&Pack(0), SubmitOptions::default().stored().with_delay(HOUR))
        .await
        .unwrap();
    assert_eq!(queue.tasks().unwrap().run_now(&id).await.unwrap(), Changed);
    sleep(SECOND).await;
    assert_eq!(world.task(&id).await.result::<u64>().unwrap(), 1);
}
