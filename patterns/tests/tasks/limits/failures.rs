//! Limits hold and no task is lost, while workers crash and the store fails.

use std::sync::Arc;

use postrider_patterns::{Batch, BatchLimits, Limit, Task, Worker, codes, message::headers};
use tokio::{
    sync::Notify,
    time::{sleep, timeout},
};

use super::{Billing, Invoice, MILLI, by_customer};
use crate::support::{
    HOUR, Log, Patterns, SECOND, World, database::Status, tests, text, three_attempts,
    wait_for_dead_letters,
};

tests! {
    in_memory:
        slots_of_a_crashed_worker_return,
        a_long_handler_keeps_its_slot,
        a_worker_without_the_store_cancels_its_handler_in_time,
        a_stop_returns_slots_and_tasks_at_once,
        a_task_that_keeps_crashing_is_dead_lettered,
        a_task_that_keeps_crashing_spares_its_neighbours,
        a_resumed_task_runs_once_despite_a_long_outage,
        the_first_start_after_an_outage_counts,
        random_crashes_and_outages;
}

async fn slots_of_a_crashed_worker_return(world: &World) {
    let billing = Billing::new(world).await;
    let worker = || billing.worker(5 * SECOND).limit(Limit::at_once(1));
    let (running, link) = billing.start(worker()).await;
    billing.submit("a", 0..3).await;
    sleep(7 * SECOND).await;
    link.state().status = Status::Silent;
    drop(running);
    let _next = billing.start(worker()).await;
    billing.wait_for(3).await;
    let runs = billing.runs.of("a");
    assert!(runs[2].start - runs[1].end.unwrap() < 17 * SECOND, "{runs:?}");
    billing.assert_leaves_nothing().await;
}

async fn a_long_handler_keeps_its_slot(world: &World) {
    let billing = Billing::new(world).await;
    let _instances = billing.start_three(|| Limit::at_once(1), 50 * SECOND).await;
    billing.submit("a", 0..2).await;
    billing.wait_for(2).await;
    assert_eq!((billing.runs.of("a").len(), billing.runs.most_at_once("a")), (2, 1));
}

async fn a_worker_without_the_store_cancels_its_handler_in_time(_: &World) {
    for status in [Status::Down, Status::Silent] {
        let billing = Billing::new(&World::in_memory()).await;
        let worker = || billing.worker(40 * SECOND).limit(Limit::at_once(1));
        let (cut_off, link) = billing.start(worker()).await;
        billing.submit("a", 0..2).await;
        sleep(SECOND).await;
        link.state().status = status;
        let _other = billing.start(worker()).await;
        billing.wait_for(1).await;
        let runs = billing.runs.of("a");
        assert!(!runs[0].is_done && runs[0].end.unwrap() + SECOND < runs[1].start, "{runs:?}");
        assert_eq!((cut_off.stats().retried, cut_off.stats().dead_lettered), (0, 0));
        drop(cut_off);
        billing.wait_for(2).await;
    }
}

async fn a_stop_returns_slots_and_tasks_at_once(world: &World) {
    let billing = Billing::new(world).await;
    let worker = || billing.worker(10 * SECOND).limit(Limit::at_once(1).lease(HOUR));
    let (running, _) = billing.start(worker()).await;
    billing.submit("a", 0..3).await;
    sleep(11 * SECOND).await;
    assert_eq!(running.stop(SECOND).await.released, 1);
    let _next = billing.start(worker()).await;
    billing.wait_for(3).await;
    let runs = billing.runs.of("a");
    assert_eq!(runs[1].task.number, runs[2].task.number);
    assert!(runs[2].start - runs[1].end.unwrap() < 2 * SECOND, "{runs:?}");
}

async fn a_task_that_keeps_crashing_is_dead_lettered(world: &World) {
    let billing = Billing::new(world).await;
    let worker =
        |time| billing.worker(time).delivery_limit(3).limit(Limit::at_once(1).lease(SECOND));
    let mut instance = billing.start(worker(10 * SECOND)).await;
    billing.submit("a", 0..2).await;
    for _ in 0..4 {
        sleep(15 * SECOND).await;
        instance.1.state().status = Status::Silent;
        drop(instance);
        instance = billing.start(worker(HOUR)).await;
    }
    let dead = wait_for_dead_letters(&world.dead_letters(&billing.transport, "invoice"), 1).await;
    assert_eq!(text(dead[0].message(), headers::ERROR_CODE), Some(codes::DELIVERY_LIMIT));
    assert_eq!(billing.runs.of("a").len(), 5);
}

async fn a_task_that_keeps_crashing_spares_its_neighbours(_: &World) {
    for is_batched in [false, true] {
        let world = World::in_memory();
        let billing = Billing::new(&world).await;
        billing.park(&["a", "b"], 3).await;
        let (crashed, done) = (Arc::new(Notify::new()), Log::default());
        let (crash, log) = (Arc::clone(&crashed), done.clone());
        let handle = move |tasks: Vec<Invoice>| {
            let (crash, log) = (Arc::clone(&crash), log.clone());
            async move {
                sleep(SECOND).await;
                if tasks.iter().any(|task| task.customer == "a" && task.number == 2) {
                    crash.notify_one();
                }
                sleep(5 * SECOND).await;
                tasks.into_iter().for_each(|task| log.push(task));
                Ok(())
            }
        };
        loop {
            let (worker, handle) = (
                Worker::new(Invoice::QUEUE).retry(three_attempts()).delivery_limit(4),
                handle.clone(),
            );
            let worker = if is_batched {
                let handler = move |tasks: Batch<Invoice>| handle(tasks.into_iter().collect());
                worker.on_batch(BatchLimits::new(10, SECOND), handler)
            } else {
                worker.on(move |task: Invoice, _| handle(vec![task]))
            };
            let (running, link) = billing.start(worker.limit(by_customer(Limit::at_once(5)))).await;
            if timeout(100 * SECOND, crashed.notified()).await.is_err() {
                assert_eq!((done.len(), running.stats().dead_lettered), (5, 1), "{is_batched}");
                break;
            }
            link.state().status = Status::Silent;
            drop(running);
            sleep(100 * SECOND).await;
        }
    }
}

async fn a_resumed_task_runs_once_despite_a_long_outage(_: &World) {
    // The handler ends during the outage or after it.
    for (time, outage) in [10, 100].into_iter().flat_map(|it| (60..66).map(move |n| (it, n))) {
        let billing = Billing::new(&World::in_memory()).await;
        billing.park(&["a"], 1).await;
        let instances =
            billing.start_three(|| by_customer(Limit::per_second(1)), time * SECOND).await;
        sleep(8 * SECOND).await;
        instances.iter().for_each(|(_, link)| link.state().status = Status::Down);
        sleep(outage * SECOND / 2).await;
        instances.iter().for_each(|(_, link)| link.state().status = Status::Up);
        sleep(100 * SECOND).await;
        assert_eq!(billing.runs.numbers("a"), [0, 1], "{time} {outage}");
    }
}

async fn the_first_start_after_an_outage_counts(_: &World) {
    // About one lease, after which a worker gives up storing its usage.
    for outage in (14_000..16_000).step_by(100) {
        let billing = Billing::new(&World::in_memory()).await;
        let (_running, link) =
            billing.start(billing.worker(MILLI).limit(Limit::per(2, 10 * SECOND))).await;
        billing.submit("a", [0]).await;
        while billing.runs.of("a").is_empty() {
            sleep(MILLI).await;
        }
        link.state().status = Status::Down;
        sleep(outage * MILLI).await;
        link.state().status = Status::Up;
        billing.submit("a", [1]).await;
        sleep(2 * SECOND).await;
        billing.submit("a", [2, 3]).await;
        billing.wait_for(4).await;
        assert_eq!(billing.runs.most_within("a", 10 * SECOND), 2, "after {outage} ms");
    }
}

async fn random_crashes_and_outages(_: &World) {
    for seed in 0..6 {
        let billing = Billing::new(&World::in_memory()).await;
        let env = postrider_core::Env::simulated(seed);
        let limit = || by_customer(Limit::per_second(5).and_at_once(2).lease(2 * SECOND));
        let time = (20 + 100 * seed as u32) * MILLI;
        let mut instances = billing.start_three(limit, time).await;
        for round in 0..30 {
            instances.iter().for_each(|(_, link)| link.state().unknown = 0.05);
            billing.submit("a", 3 * round..3 * round + 3).await;
            billing.submit("b", [round]).await;
            // Short waits hit the moments between two operations.
            sleep(MILLI * (env.random() % if round % 2 == 0 { 20 } else { 1_500 }) as u32).await;
            let index = (env.random() % 3) as usize;
            let status =
                [Status::Up, Status::Up, Status::Down, Status::Silent][(env.random() % 4) as usize];
            instances[index].1.state().status = status;
            if status == Status::Silent {
                instances[index] = billing.start(billing.worker(time).limit(limit())).await;
            }
        }
        instances.iter().for_each(|(_, link)| link.state().status = Status::Up);
        billing.wait_for(120).await;
        billing.assert_leaves_nothing().await;
        for customer in ["a", "b"] {
            assert!(billing.runs.most_within(customer, SECOND) <= 5, "seed {seed}");
            assert!(billing.runs.most_at_once(customer) <= 2, "seed {seed}");
        }
        assert!(instances.iter().all(|(it, _)| it.stats().retried + it.stats().dead_lettered == 0));
    }
}
