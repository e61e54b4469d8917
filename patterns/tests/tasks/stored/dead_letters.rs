//! Stored tasks that are dead-lettered and redriven.

use std::time::Duration;

use postrider_core::{Address, Message, Queue};
use postrider_patterns::{
    CancelOutcome, DeadLetterFilter, HandlerError, RedriveOptions, StoredStatus, SubmitOptions,
    TaskError, Tasks, WorkQueue, codes,
};
use tokio::time::sleep;

use super::{DAY, Setup, stored};
use crate::support::{
    Gate, HOUR, Job, Patterns, SECOND, World, declare_queue, in_time, publish, ready, receive,
    record_warnings, remove_queue, tests, wait_for_dead_letters, wait_for_ready, wait_until,
};

tests! {
    any_broker:
        expired_task_fails_without_a_worker_and_continues_after_a_redrive,
        failed_task_can_be_edited_and_redriven,
        dead_letter_is_kept_although_its_queue_was_missing,
        task_without_a_record_runs_only_after_a_redrive;
    in_memory:
        task_fails_at_the_delivery_limit,
        client_catches_up_with_the_broker,
        failed_task_runs_again_only_after_a_redrive,
        other_dead_letters_are_not_copied,
        status_queue_leaves_the_queues_of_users_alone,
        status_queue_records_reports_and_warns_of_other_messages,
        longest_queue_names_have_their_own_status_queues,
        outbox_declares_the_status_queue_once,
        cancellation_outlives_its_dead_letter,
        task_can_be_redriven_after_its_retention;
}

const TTL: Duration = Duration::from_millis(20);

async fn expired_task_fails_without_a_worker_and_continues_after_a_redrive(world: &World) {
    let setup = Setup::new(world).await;
    let id = setup.submit_with(4, stored().with_ttl(TTL)).await;
    let failed = in_time(setup.tasks.result::<u32>(&id)).await;
    assert!(
        matches!(&failed, Err(TaskError::Failed(error)) if error.code() == codes::EXPIRED),
        "{failed:?}"
    );

    let dead_letters = world.dead_letters(&setup.transport, &world.job_queue());
    wait_for_dead_letters(&dead_letters, 1).await;
    let report = dead_letters.redrive(&DeadLetterFilter::all(), RedriveOptions::default()).await;
    assert_eq!(report.unwrap().done, 1);
    assert_eq!(setup.wait_for(&id, StoredStatus::Queued).await.error, None);
    let _running = setup.start_doubling().await;
    assert_eq!(setup.result(&id).await, 8);
}

async fn failed_task_can_be_edited_and_redriven(world: &World) {
    let setup = Setup::new(world).await;
    let worker = setup.worker().on_result(|job: Job, _| async move {
        job.number
            .checked_sub(2)
            .ok_or_else(|| HandlerError::invalid(format!("only {}", job.number)))
    });
    let running = setup.start(worker).await;
    let id = setup.submit(0).await;
    let dead_letters = world.dead_letters(&setup.transport, running.queue());
    for number in 1..=2 {
        let expected = format!("only {}", number - 1);
        in_time(async {
            while setup.get(&id).await.error.is_none_or(|error| error.message() != expected) {
                sleep(TTL).await;
            }
        })
        .await;
        let dead = wait_for_dead_letters(&dead_letters, 1).await.remove(0);
        let edited = format!(r#"{{"type": "job", "params": {{"number": {number}}}}}"#);
        let report = dead_letters.redrive_edited(&dead, &edited, RedriveOptions::default()).await;
        assert_eq!(report.unwrap().done, 1);
    }
    assert_eq!(setup.wait_for(&id, StoredStatus::Done).await.result::<u32>().unwrap(), 0);
}

/// The copy for the status queue must not pass for the dead letter.
async fn dead_letter_is_kept_although_its_queue_was_missing(world: &World) {
    let setup = Setup::new(world).await;
    let worker = setup.worker().on(|_: Job, _| async { Err(HandlerError::invalid("no")) });
    let running = setup.start(worker).await;
    let dead_letters = world.dead_letters(&setup.transport, running.queue());
    remove_queue(&*setup.transport, dead_letters.queue().to_owned()).await;
    setup.wait_for(&setup.submit(1).await, StoredStatus::Failed).await;
    wait_for_dead_letters(&dead_letters, 1).await;
}

async fn task_fails_at_the_delivery_limit(world: &World) {
    let setup = Setup::new(world).await;
    let id = setup.submit(1).await;
    let dead_letters = world.dead_letters(&setup.transport, &world.job_queue());
    while dead_letters.count().await.unwrap() == 0 {
        let connection = world.connect().await;
        let worker = setup.worker().on(|_: Job, _| std::future::pending());
        let _crashing = worker.start(&connection.transport).await.unwrap();
        sleep(SECOND).await;
        connection.cut().await;
    }
    let error = setup.wait_for(&id, StoredStatus::Failed).await.error.unwrap();
    assert_eq!(error.code(), codes::DELIVERY_LIMIT);
}

async fn failed_task_runs_again_only_after_a_redrive(world: &World) {
    let setup = Setup::new(world).await;
    // It freezes after it has recorded the failure.
    let frozen = world.worker().store(&setup.freezing_after(2));
    let frozen =
        setup.start(frozen.on(|_: Job, _| async { Err(HandlerError::invalid("no")) })).await;
    let (id, changes) = setup.queue.outbox_with_id(&Job { number: 4 }, &stored()).unwrap();
    let (envelope, address) =
        (changes.messages[0].envelope.clone(), Address::queue(world.job_queue()));
    setup.store.commit(changes).await.unwrap();
    publish(&*setup.transport, address.clone(), envelope.message.clone()).await;
    setup.wait_for(&id, StoredStatus::Failed).await;
    frozen.stop(SECOND).await;

    let running = setup.start_doubling().await;
    sleep(SECOND).await;
    assert_eq!(
        (setup.get(&id).await.status, running.stats().dead_lettered),
        (StoredStatus::Failed, 1)
    );
    // Without a confirm, the outbox publishes the message again.
    publish(&*setup.transport, address.clone(), envelope.message).await;
    sleep(SECOND).await;
    assert_eq!(
        (setup.get(&id).await.status, running.stats().dead_lettered),
        (StoredStatus::Failed, 2)
    );
    // Other tools do not count their redrives.
    let dead_letters = world.dead_letters(&setup.transport, running.queue());
    let dead = wait_for_dead_letters(&dead_letters, 3).await.remove(0);
    publish(&*setup.transport, address, dead.original()).await;
    assert_eq!(setup.wait_for(&id, StoredStatus::Done).await.result::<u32>().unwrap(), 8);
}

async fn client_catches_up_with_the_broker(world: &World) {
    let setup = Setup::new(world).await;
    let queue = WorkQueue::builder(&setup.transport).store(&setup.store).connect().await.unwrap();
    let id = queue.submit_with(&Job { number: 1 }, stored().with_ttl(SECOND)).await.unwrap();
    drop(queue);
    sleep(HOUR).await;
    assert_eq!(setup.get(&id).await.status, StoredStatus::Queued);
    let task = Tasks::new(&setup.store).on(&setup.transport).get(&id).await.unwrap().unwrap();
    assert_eq!(task.status, StoredStatus::Failed);
}

async fn other_dead_letters_are_not_copied(world: &World) {
    let setup = Setup::new(world).await;
    setup.start_doubling().await.stop(SECOND).await;
    setup.submit_with(1, SubmitOptions::default().with_ttl(TTL)).await;
    let dead_letters = world.dead_letters(&setup.transport, &world.job_queue());
    wait_for_ready(&*setup.transport, dead_letters.queue(), 1).await;
    assert_eq!(
        ready(&*setup.transport, &format!("{}.postrider.status", world.job_queue())).await,
        0
    );
    assert!(!receive(&*setup.transport, dead_letters.queue()).await.info().redelivered);
}

async fn task_can_be_redriven_after_its_retention(world: &World) {
    let setup = Setup::new(world).await;
    let id = setup.submit_with(3, SubmitOptions::default().stored_for(HOUR).with_ttl(TTL)).await;
    sleep(2 * HOUR).await;
    assert!(setup.tasks.get(&id).await.unwrap().is_none());
    setup.redrive().await;
    sleep(SECOND).await;
    assert!(setup.tasks.get(&id).await.unwrap().is_none());
    let _running = setup.start_doubling().await;
    sleep(SECOND).await;
    assert_eq!(setup.result(&id).await, 6);
}

async fn status_queue_leaves_the_queues_of_users_alone(world: &World) {
    let (setup, own) = (Setup::new(world).await, format!("{}.status", world.job_queue()));
    declare_queue(&*setup.transport, Queue::durable(own.clone())).await;
    publish(&*setup.transport, Address::queue(own.clone()), Message::new("shipped")).await;
    let _running = setup.start_doubling().await;
    sleep(HOUR).await;
    assert_eq!(ready(&*setup.transport, &own).await, 1);
}

async fn status_queue_records_reports_and_warns_of_other_messages(world: &World) {
    let setup = Setup::new(world).await;
    let id = setup.submit(1).await;
    let (lines, _recording) = record_warnings();
    // As a worker of 0.1 without a store has left it.
    let report = Message::new(r#"{"state":"done","attempt":1,"result":7}"#)
        .with_type("postrider.task.report")
        .with_correlation_id(id.to_string());
    let status = Address::queue(format!("{}.postrider.status", world.job_queue()));
    publish(&*setup.transport, status.clone(), report).await;
    assert_eq!(setup.result(&id).await, 7);
    publish(&*setup.transport, status, Message::new("shipped")).await;
    sleep(SECOND).await;
    assert_eq!(lines.items().iter().filter(|line| line.contains("no notice")).count(), 1);
}

async fn longest_queue_names_have_their_own_status_queues(world: &World) {
    let setup = Setup::new(world).await;
    for last in ['a', 'b'] {
        let name = format!("{}{last}", "\u{e9}".repeat(121));
        let (job, options) = (Job { number: 1 }, stored().with_ttl(TTL));
        let id = setup.queue.submit_named(&name, "job", &job, options).await.unwrap();
        setup.wait_for(&id, StoredStatus::Failed).await;
    }
}

async fn outbox_declares_the_status_queue_once(world: &World) {
    let setup = Setup::new(world).await;
    let spawned = || tokio::runtime::Handle::current().metrics().num_alive_tasks();
    let before = spawned();
    for number in 0..100 {
        let _uncommitted = setup.queue.outbox_with_id(&Job { number }, &stored()).unwrap();
    }
    assert_eq!(spawned() - before, 1);
    sleep(SECOND).await;
    let status = format!("{}.postrider.status", world.job_queue());
    assert!(setup.transport.queue_info(&status).await.unwrap().is_some());
}

async fn cancellation_outlives_its_dead_letter(world: &World) {
    let (setup, gate) = (Setup::new(world).await, Gate::default());
    let id = setup.submit_with(1, stored().with_ttl(HOUR)).await;
    assert_eq!(setup.tasks.cancel(&id).await.unwrap(), CancelOutcome::Cancelled);
    sleep(10 * DAY).await;
    let running = setup.start(gate.handle(setup.worker())).await;
    setup.redrive().await;
    sleep(SECOND).await;
    assert_eq!((gate.started(), running.stats().cancelled), (vec![], 1));
}

/// As after a failover to a standby that lacks the record.
async fn task_without_a_record_runs_only_after_a_redrive(world: &World) {
    let setup = Setup::new(world).await;
    let running = setup.start_doubling().await;
    let (id, lost) = setup.queue.outbox_with_id(&Job { number: 4 }, &stored()).unwrap();
    let message = lost.messages[0].envelope.message.clone();
    publish(&*setup.transport, Address::queue(world.job_queue()), message).await;
    let dead_letters = world.dead_letters(&setup.transport, running.queue());
    let dead = wait_for_dead_letters(&dead_letters, 1).await.remove(0);
    assert_eq!(dead.code(), Some(codes::TASK_NOT_STORED));
    setup.redrive().await;
    wait_until(|| running.stats().acked == 1).await;
    assert_eq!(setup.result(&id).await, 8);
}
