//! Limits hold, are nearly reached, and delay no other key.

use postrider_core::ErrorKind;
use postrider_patterns::{Defaults, Limit, Naming, Task, WorkQueue, Worker};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::{Billing, Invoice, MILLI, by_customer, invoice};
use crate::support::{HOUR, Job, SECOND, World, tests};

tests! {
    any_broker:
        instances_share_both_bounds;
    in_memory:
        a_rate_is_nearly_reached_and_never_exceeded,
        a_freed_slot_is_used_at_once,
        slots_spread_over_instances,
        a_backlog_costs_nothing_and_delays_no_other_key,
        more_keys_wait_than_a_worker_drains_at_once,
        many_lines_leave_handlers_to_the_queue,
        many_keys_without_a_slot_are_rarely_polled,
        queues_with_a_named_limit_take_turns,
        tenants_have_their_own_limits,
        refuses_invalid_limits;
}

async fn instances_share_both_bounds(world: &World) {
    let billing = Billing::new(world).await;
    let limit = || by_customer(Limit::per(4, 200 * MILLI).and_at_once(2));
    let instances = billing.start_three(limit, 20 * MILLI).await;
    let customers = ["a/b\0", &"long".repeat(1_000)];
    for customer in customers {
        billing.submit(customer, 0..10).await;
    }
    billing.wait_for(20).await;
    for customer in customers {
        assert!(billing.runs.most_at_once(customer) <= 2);
        assert!(billing.runs.span(customer) >= 200 * MILLI);
    }
    for (running, _) in instances {
        assert_eq!((running.stats().retried, running.stats().dead_lettered), (0, 0));
        assert_eq!(running.stop(HOUR).await.still_running, 0);
    }
}

async fn a_rate_is_nearly_reached_and_never_exceeded(_: &World) {
    for rate in [1, 7, 100] {
        let billing = Billing::new(&World::in_memory()).await;
        let _instances = billing.start_three(|| by_customer(Limit::per_second(rate)), MILLI).await;
        billing.submit("a", 0..=10 * rate).await;
        billing.wait_for(10 * rate as usize + 1).await;
        assert_eq!(billing.runs.most_within("a", SECOND), rate as usize);
        assert!(billing.runs.span("a") <= 11 * SECOND, "{rate}: {:?}", billing.runs.span("a"));
        assert_eq!(billing.runs.of("a").len(), 10 * rate as usize + 1);
        billing.assert_leaves_nothing().await;
    }
}

async fn a_freed_slot_is_used_at_once(world: &World) {
    let billing = Billing::new(world).await;
    let _instances = billing.start_three(|| by_customer(Limit::at_once(1)), 330 * MILLI).await;
    billing.submit("a", 0..20).await;
    billing.wait_for(20).await;
    for pair in billing.runs.of("a").windows(2) {
        let gap = pair[1].start.checked_duration_since(pair[0].end.unwrap()).unwrap();
        assert!(gap <= 30 * MILLI, "{gap:?}");
    }
    billing.assert_leaves_nothing().await;
}

async fn slots_spread_over_instances(world: &World) {
    let billing = Billing::new(world).await;
    let worker = || billing.worker(10 * SECOND).concurrency(2).limit(Limit::at_once(3));
    let _first = billing.start(worker().concurrency(1)).await;
    billing.submit("a", 0..12).await;
    let _later = [billing.start(worker()).await, billing.start(worker()).await];
    billing.wait_for(12).await;
    assert_eq!(billing.runs.most_at_once("a"), 3);
    assert!(billing.runs.span("a") < 35 * SECOND, "{:?}", billing.runs.span("a"));
}

async fn a_backlog_costs_nothing_and_delays_no_other_key(world: &World) {
    let billing = Billing::new(world).await;
    let limit = by_customer(Limit::per(1, HOUR));
    let (running, link) = billing.start(billing.worker(MILLI).limit(limit)).await;
    billing.submit("a", 0..=2_000).await;
    sleep(SECOND).await;
    assert_eq!((billing.parked().await, running.stats().postponed), (2_000, 2_000));
    assert!(link.state().operations < 600, "{:?}", link.state());

    let submitted = billing.transport.env().now();
    billing.submit("b", [0]).await;
    billing.wait_for(2).await;
    assert!(billing.runs.of("b")[0].start - submitted < 20 * MILLI);
    link.state().operations = 0;
    sleep(100 * SECOND).await;
    assert!(link.state().operations < 1_000, "{:?}", link.state());
    assert_eq!(running.stats().postponed, 2_000, "parked tasks do not circulate");
}

async fn more_keys_wait_than_a_worker_drains_at_once(world: &World) {
    let billing = Billing::new(world).await;
    let limit = by_customer(Limit::per(1, 5 * SECOND));
    let _running = billing.start(billing.worker(MILLI).limit(limit)).await;
    let customers: Vec<_> = (0..300).map(|number| format!("c{number}")).collect();
    for customer in &customers {
        billing.submit(customer, 0..3).await;
    }
    billing.wait_for(900).await;
    for customer in &customers {
        assert_eq!(billing.runs.most_within(customer, 5 * SECOND), 1);
        assert!(billing.runs.span(customer) < 12 * SECOND, "{:?}", billing.runs.span(customer));
    }
    billing.assert_leaves_nothing().await;
}

async fn many_lines_leave_handlers_to_the_queue(world: &World) {
    let billing = Billing::new(world).await;
    billing.park(&(0..50).map(|number| format!("c{number}")).collect::<Vec<_>>(), 4).await;
    let worker = billing.worker(100 * MILLI).concurrency(1);
    let _running = billing.start(worker.limit(by_customer(Limit::at_once(1)))).await;
    sleep(SECOND).await;
    let customers = ["v", "w", "x", "y", "z"];
    for customer in customers {
        billing.submit(customer, [0]).await;
    }
    sleep(2 * SECOND).await;
    assert_eq!(customers.map(|customer| billing.runs.of(customer).len()), [1; 5]);
}

async fn many_keys_without_a_slot_are_rarely_polled(world: &World) {
    let billing = Billing::new(world).await;
    let worker = billing.worker(60 * SECOND).concurrency(400);
    let (_running, link) =
        billing.start(worker.limit(by_customer(Limit::at_once(1).lease(HOUR)))).await;
    let customers: Vec<_> = (0..300).map(|number| format!("c{number}")).collect();
    for customer in &customers {
        billing.submit(customer, 0..2).await;
    }
    sleep(20 * SECOND).await;
    link.state().operations = 0;
    sleep(30 * SECOND).await;
    let operations = link.state().operations;
    assert!(operations < 15_000, "{operations}");
    sleep(30 * SECOND).await;
    assert!(customers.iter().all(|customer| billing.runs.of(customer).len() == 2));
}

#[derive(Serialize, Deserialize)]
struct Refund(Invoice);

impl Task for Refund {
    const TYPE: &'static str = "refund";
}

async fn queues_with_a_named_limit_take_turns(world: &World) {
    let billing = Billing::new(world).await;
    let limit =
        || by_customer(Limit::at_once(1)).by(|task: &Refund| task.0.customer.clone()).named("bank");
    let runs = billing.runs.clone();
    let refunds = Worker::new(Refund::QUEUE).limit(limit()).on(move |task: Refund, context| {
        let runs = runs.clone();
        async move {
            runs.work(task.0, &context, 100 * MILLI).await;
            Ok(())
        }
    });
    let _refunds = billing.start(refunds).await;
    let _invoices = billing.start(billing.worker(100 * MILLI).limit(limit())).await;
    billing.submit("a", 0..50).await;
    sleep(SECOND).await;
    billing.queue.submit_all(&[100, 101, 102].map(|it| Refund(invoice("a", it)))).await.unwrap();
    billing.wait_for(53).await;
    assert_eq!(billing.runs.most_at_once("a"), 1);
    let numbers = billing.runs.numbers("a");
    assert!(numbers[20..].iter().all(|number| *number < 100), "{numbers:?}");
}

async fn tenants_have_their_own_limits(world: &World) {
    let billing = Billing::new(world).await;
    let staging =
        Defaults::new().naming(Naming::default().prefixed("staging.")).on(&billing.transport);
    let worker =
        || billing.worker(MILLI).limit(Limit::per(1, HOUR).named("bank")).store(&billing.store);
    let _first = worker().start(&billing.transport).await.unwrap();
    let _second = worker().start(&staging).await.unwrap();
    billing.submit("a", 0..2).await;
    let tasks = [invoice("b", 0), invoice("b", 1)];
    WorkQueue::new(&staging).await.unwrap().submit_all(&tasks).await.unwrap();
    sleep(10 * SECOND).await;
    assert_eq!((billing.runs.numbers("a"), billing.runs.numbers("b")), (vec![0], vec![0]));
}

async fn refuses_invalid_limits(world: &World) {
    let billing = Billing::new(world).await;
    let with = |limit| billing.worker(MILLI).store(&billing.store).limit(limit);
    for (worker, cause) in [
        (billing.worker(MILLI).limit(Limit::at_once(1)), "need a store"),
        (with(Limit::per_second(0)), "allows 0 tasks"),
        (with(Limit::per_second(1).and_at_once(0)), "allows 0 tasks"),
        (with(Limit::per(1, MILLI / 2)), "period"),
        (with(Limit::at_once(1).lease(MILLI)), "lease"),
        (with(Limit::at_once(1).by(|job: &Job| job.number)), "'job' have a limit, but no handler"),
    ] {
        let error = worker.start(&billing.transport).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid);
        assert!(error.to_string().contains(cause), "{error}");
    }
}
