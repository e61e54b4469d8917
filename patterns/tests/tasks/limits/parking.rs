//! What a task keeps while it is parked.

use postrider_patterns::{
    Context, Defaults, HandlerError, Limit, Naming, Service, StoredStatus, SubmitOptions, Task,
    Tasks, Worker, codes,
    message::headers,
    operations::Fleet,
    store::{Tenant, Tenants},
};
use tokio::time::sleep;

use super::{Billing, Invoice, MILLI, Reminder, by_customer, invoice};
use crate::support::{
    HOUR, Log, Patterns, SECOND, TestTransport, World, tests, text, three_attempts,
    wait_for_dead_letters,
};

tests! {
    in_memory:
        tasks_resume_by_priority_and_then_in_order,
        retries_count_as_starts_and_keep_their_message,
        tasks_run_after_their_limit_has_changed,
        a_shorter_period_applies_to_earlier_starts,
        the_order_of_keys_does_not_matter,
        workers_of_a_shared_queue_resume_only_their_tasks,
        tasks_move_to_another_tenant,
        expired_tasks_and_panicking_keys_are_dead_lettered,
        stored_tasks_stay_queued_and_can_be_cancelled,
        a_paused_part_resumes_nothing;
}

async fn tasks_resume_by_priority_and_then_in_order(world: &World) {
    let billing = Billing::new(world).await;
    let worker = billing.worker(MILLI).concurrency(1).limit(by_customer(Limit::per_second(1)));
    let _running = billing.start(worker).await;
    billing.submit("a", 0..4).await;
    sleep(SECOND / 2).await;
    let urgent = SubmitOptions::default().with_priority(9);
    billing.queue.submit_with(&invoice("a", 100), urgent).await.unwrap();
    for number in 4..12 {
        billing.submit("a", [number]).await;
        sleep(SECOND / 2).await;
    }
    billing.wait_for(13).await;
    assert_eq!(billing.runs.numbers("a"), [0, 100].into_iter().chain(1..12).collect::<Vec<_>>());
}

async fn retries_count_as_starts_and_keep_their_message(_: &World) {
    for retries_in_process in [false, true] {
        let world = World::in_memory();
        let mut billing = Billing::new(&world).await;
        if retries_in_process {
            billing.transport = TestTransport::claiming(billing.transport, |broker| {
                (broker.delivery_limit, broker.exact_attempts) = (false, false);
            });
        }
        let (runs, seen) = (billing.runs.clone(), Log::default());
        let log = seen.clone();
        let worker =
            Worker::new(Invoice::QUEUE).retry(three_attempts()).limit(Limit::per_second(1));
        let worker = worker.on(move |task: Invoice, context: Context| {
            let (message, runs) = (context.message(), runs.clone());
            let region = text(message, "region").map(str::to_owned);
            log.push((
                context.attempt(),
                context.message_id().map(str::to_owned),
                region,
                message.priority,
            ));
            async move {
                runs.work(task, &context, MILLI).await;
                Err(HandlerError::transient("busy"))
            }
        });
        let _running = billing.start(worker).await;
        let options = SubmitOptions::default().with_priority(7).with_header("region", "north");
        let id = billing.queue.submit_with(&invoice("a", 1), options).await.unwrap();
        wait_for_dead_letters(&world.dead_letters(&billing.transport, "invoice"), 1).await;
        let expected =
            [1, 2, 3].map(|it| (it, Some(id.to_string()), Some("north".to_owned()), Some(7)));
        assert_eq!(seen.items(), expected);
        assert_eq!(billing.runs.most_within("a", SECOND), 1);
        billing.assert_leaves_nothing().await;
    }
}

/// Leaves nine parked tasks of a stopped worker.
async fn park_nine(world: &World) -> Billing {
    let billing = Billing::new(world).await;
    let (running, _) = billing.start(billing.worker(MILLI).limit(Limit::per(1, 24 * HOUR))).await;
    billing.submit("a", 0..5).await;
    billing.submit("b", 0..5).await;
    sleep(10 * SECOND).await;
    running.stop(SECOND).await;
    assert_eq!(billing.parked().await, 9);
    billing
}

async fn tasks_run_after_their_limit_has_changed(_: &World) {
    for limit in [None, Some(Limit::per_second(2)), Some(by_customer(Limit::per_second(2)))] {
        let billing = park_nine(&World::in_memory()).await;
        let most = if limit.is_some() { 2 } else { 5 };
        let _running =
            billing.start(limit.into_iter().fold(billing.worker(MILLI), Worker::limit)).await;
        sleep(200 * SECOND).await;
        billing.wait_for(10).await;
        assert!(billing.runs.most_within("b", SECOND) <= most);
    }
}

async fn a_shorter_period_applies_to_earlier_starts(world: &World) {
    let billing = park_nine(world).await;
    let _running = billing.start(billing.worker(MILLI).limit(Limit::per_second(1))).await;
    billing.submit("a", [5]).await;
    sleep(20 * SECOND).await;
    assert_eq!((billing.runs.done(), billing.runs.most_within("b", SECOND)), (11, 1));
    billing.assert_leaves_nothing().await;
}

async fn the_order_of_keys_does_not_matter(world: &World) {
    let billing = Billing::new(world).await;
    let by_reminder = |limit: Limit| limit.by(|task: &Reminder| task.0.customer.clone());
    let limit = || Limit::per(1, HOUR);
    for limit in [by_reminder(by_customer(limit())), by_customer(by_reminder(limit()))] {
        let (running, _) = billing.start(billing.worker(MILLI).limit(limit)).await;
        billing.submit("a", [0]).await;
        sleep(SECOND).await;
        running.stop(SECOND).await;
    }
    assert_eq!((billing.runs.of("a").len(), billing.parked().await), (1, 1));
}

async fn workers_of_a_shared_queue_resume_only_their_tasks(world: &World) {
    let billing = Billing::new(world).await;
    billing.park(&["a"], 5).await;
    let limit = || by_customer(Limit::per(1, 5 * SECOND)).by(|it: &Reminder| it.0.customer.clone());
    let reminders = Worker::new(Invoice::QUEUE).on(|_: Reminder, _| async { Ok(()) });
    let _other = billing.start(reminders.share_queue().limit(limit())).await;
    // It joins the line of the invoices.
    billing.queue.submit_all(&[Reminder(invoice("a", 9))]).await.unwrap();
    sleep(30 * SECOND).await;
    assert_eq!(billing.parked().await, 5);
    let _running = billing.start(billing.worker(MILLI).share_queue().limit(limit())).await;
    sleep(60 * SECOND).await;
    assert_eq!(billing.runs.numbers("a"), [0, 1, 2, 3, 4, 5]);
}

async fn tasks_move_to_another_tenant(world: &World) {
    let billing = park_nine(world).await;
    let staging =
        Defaults::new().naming(Naming::default().prefixed("staging.")).on(&billing.transport);
    let _running = billing.worker(MILLI).store(&billing.store).start(&staging).await.unwrap();
    sleep(400 * SECOND).await;
    let (tenants, old) = (Tenants::new(&billing.store), Tenant::of(&billing.transport));
    let listed = tenants.list().await.unwrap();
    assert_eq!(listed.iter().find(|it| it.tenant == old).unwrap().parked_tasks, 9);
    tenants.reassign(&old, &Tenant::of(&staging)).await.unwrap();
    billing.wait_for(10).await;
}

async fn expired_tasks_and_panicking_keys_are_dead_lettered(world: &World) {
    let billing = Billing::new(world).await;
    let limit =
        Limit::per(1, 10 * SECOND).by(|task: &Invoice| task.customer.chars().next().unwrap());
    let _running = billing.start(billing.worker(MILLI).concurrency(1).limit(limit)).await;
    billing.submit("", [0]).await;
    billing.submit("a", [0]).await;
    let options = SubmitOptions::default().with_ttl(5 * SECOND);
    billing.queue.submit_with(&invoice("a", 1), options).await.unwrap();
    billing.submit("a", [2]).await;
    let dead = wait_for_dead_letters(&world.dead_letters(&billing.transport, "invoice"), 2).await;
    let found: Vec<_> =
        dead.iter().map(|it| text(it.message(), headers::ERROR_CODE).unwrap()).collect();
    assert_eq!(found, [codes::PANIC, codes::EXPIRED]);
    billing.wait_for(2).await;
    assert!(billing.runs.span("a") < 12 * SECOND, "the expired task has used a start");
}

async fn stored_tasks_stay_queued_and_can_be_cancelled(world: &World) {
    let billing = Billing::new(world).await;
    let worker = billing.worker(MILLI).concurrency(1).limit(Limit::per(1, 10 * SECOND));
    let _running = billing.start(worker).await;
    let (tasks, mut ids) = (Tasks::new(&billing.store).on(&billing.transport), Vec::new());
    for number in 0..3 {
        let stored = SubmitOptions::default().stored();
        ids.push(billing.queue.submit_with(&invoice("a", number), stored).await.unwrap());
    }
    sleep(5 * SECOND).await;
    assert_eq!(tasks.get(&ids[2]).await.unwrap().unwrap().status, StoredStatus::Queued);
    tasks.cancel(&ids[1]).await.unwrap();
    assert_eq!(tasks.wait(&ids[2]).await.unwrap().status, StoredStatus::Done);
    assert_eq!(tasks.wait(&ids[1]).await.unwrap().status, StoredStatus::Cancelled);
    assert_eq!(billing.runs.numbers("a"), [0, 2]);
}

async fn a_paused_part_resumes_nothing(world: &World) {
    let billing = Billing::new(world).await;
    let worker = billing.worker(MILLI).limit(Limit::per(1, 20 * SECOND));
    let service = Service::new("billing", &billing.transport).store(&billing.store).worker(worker);
    let running = service.start().await.unwrap();
    billing.submit("a", 0..3).await;
    sleep(2 * SECOND).await;
    let fleet = Fleet::new(&billing.transport);
    fleet.pause("billing", "invoice").await.unwrap();
    sleep(100 * SECOND).await;
    assert_eq!(
        (billing.runs.done(), running.monitor().snapshot().parts[0].parked_tasks),
        (1, Some(2))
    );
    fleet.resume("billing", "invoice").await.unwrap();
    billing.wait_for(3).await;
    assert!(running.stop().await.is_clean());
}
