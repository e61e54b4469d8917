//! Several limits for one task type, and numbers that depend on the key.

use std::{sync::Arc, time::Duration};

use postrider_patterns::{Limit, Worker};
use tokio::time::sleep;

use super::{Billing, Invoice, MILLI, Runs, by_customer};
use crate::support::{SECOND, World, sorted, tests};

tests! {
    in_memory:
        a_limit_for_each_key_and_a_total_both_hold_and_are_used,
        many_keys_take_turns_at_a_total,
        two_rates_of_one_key_count_apart,
        reordered_limits_keep_their_counts,
        tasks_that_wait_for_one_host_hold_up_no_others,
        keys_have_their_own_numbers;
}

/// Returns the runs of all customers as those of one.
fn together(runs: &Runs) -> Runs {
    let mut all = runs.0.lock().unwrap().clone();
    for run in &mut all {
        run.task.customer.clear();
    }
    Runs(Arc::new(all.into()))
}

async fn start_three(
    billing: &Billing,
    limits: impl Fn() -> [Limit; 2],
    time: Duration,
) -> impl Sized {
    let mut instances = Vec::new();
    for _ in 0..3 {
        let worker = limits().into_iter().fold(billing.worker(time), Worker::limit);
        instances.push(billing.start(worker).await);
    }
    instances
}

async fn a_limit_for_each_key_and_a_total_both_hold_and_are_used(world: &World) {
    let (billing, customers) = (Billing::new(world).await, ["a", "b", "c", "d"]);
    let _instances =
        start_three(&billing, || [Limit::at_once(5), by_customer(Limit::at_once(2))], SECOND).await;
    for customer in customers {
        billing.submit(customer, 0..25).await;
    }
    billing.wait_for(100).await;
    assert_eq!(customers.map(|it| billing.runs.most_at_once(it)), [2; 4]);
    let all = together(&billing.runs);
    assert_eq!((all.most_at_once(""), all.of("").len()), (5, 100));
    assert!(all.span("") < 26 * SECOND, "{:?}", all.span(""));
    billing.assert_leaves_nothing().await;
}

async fn many_keys_take_turns_at_a_total(world: &World) {
    let billing = Billing::new(world).await;
    let _instances =
        start_three(&billing, || [by_customer(Limit::at_once(1)), Limit::per_second(20)], MILLI)
            .await;
    billing.submit("large", 0..300).await;
    sleep(SECOND).await;
    for customer in 0..600 {
        billing.submit(&customer.to_string(), 0..1).await;
    }
    billing.wait_for(900).await;
    let all = together(&billing.runs);
    assert_eq!((all.most_within("", SECOND), all.of("").len()), (20, 900));
    assert!(all.span("") < 60 * SECOND, "{:?}", all.span(""));
    billing.assert_leaves_nothing().await;
}

async fn two_rates_of_one_key_count_apart(world: &World) {
    let billing = Billing::new(world).await;
    let limits = || [Limit::per_second(3), Limit::per(10, 20 * SECOND)].map(by_customer);
    let _instances = start_three(&billing, limits, MILLI).await;
    billing.submit("a", 0..25).await;
    billing.wait_for(25).await;
    assert_eq!([SECOND, 20 * SECOND].map(|period| billing.runs.most_within("a", period)), [3, 10]);
    assert!(billing.runs.span("a") < 50 * SECOND, "{:?}", billing.runs.span("a"));
}

async fn keys_have_their_own_numbers(world: &World) {
    let billing = Billing::new(world).await;
    let limit = || {
        let limit = by_customer(Limit::per_second(2).and_at_once(1));
        limit
            .rate_for(|key| (key == "large").then_some(9))
            .at_once_for(|key| (key == "large").then_some(3))
    };
    let _instances = billing.start_three(limit, 100 * MILLI).await;
    for customer in ["small", "large"] {
        billing.submit(customer, 0..30).await;
    }
    billing.wait_for(60).await;
    let most = |customer| {
        (billing.runs.most_within(customer, SECOND), billing.runs.most_at_once(customer))
    };
    assert_eq!([most("small"), most("large")], [(2, 1), (9, 3)]);
}

async fn tasks_that_wait_for_one_host_hold_up_no_others(world: &World) {
    let billing = Billing::new(world).await;
    let by_host = || Limit::per(1, 10 * SECOND).by(|task: &Invoice| task.number / 1_000);
    let _instances =
        start_three(&billing, || [by_customer(Limit::at_once(1)), by_host()], MILLI).await;
    for number in 0..200 {
        billing.submit("a", [number]).await;
        sleep(20 * MILLI).await;
    }
    billing.submit("a", [1_000, 2_000]).await;
    sleep(SECOND).await;
    assert_eq!(sorted(billing.runs.numbers("a")), [0, 1_000, 2_000]);
    sleep(30 * SECOND).await;
    assert_eq!((&billing.runs.numbers("a")[3..], billing.parked().await), (&[1, 2, 3][..], 196));
}

async fn reordered_limits_keep_their_counts(world: &World) {
    let billing = Billing::new(world).await;
    let (quick, daily) =
        (by_customer(Limit::per_second(9)), by_customer(Limit::per(2, 86_400 * SECOND)));
    for limits in [[quick.clone(), daily.clone()], [daily, quick]] {
        let (running, _link) =
            billing.start(limits.into_iter().fold(billing.worker(MILLI), Worker::limit)).await;
        billing.submit("a", 0..2).await;
        sleep(600 * SECOND).await;
        assert_eq!(billing.runs.of("a").len(), 2);
        running.stop(SECOND).await;
    }
}
