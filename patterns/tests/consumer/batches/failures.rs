//! A bad message does not affect the others of its batch.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use postrider_patterns::{
    Batch, BatchLimits, ErrorClass, HandlerError, RetryPolicy, Task, Worker, codes,
};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::{Calls, LONG, SHORT, batched, dead_jobs, ended, hang_on_seven, sizes, succeed};
use crate::support::{
    Job, Patterns, SECOND, TestTransport, World, eventually, sorted, tests, wait_for_dead_letters,
};

tests! {
    any_broker:
        a_bad_row_is_found_with_few_calls;
    in_memory:
        an_undecodable_task_is_left_out,
        a_panic_or_timeout_fails_only_its_cause,
        a_wrong_number_of_outcomes_acknowledges_nothing,
        only_bad_tasks_are_dead_lettered_however_many_and_whatever_their_error,
        a_conflict_repeats_the_whole_batch,
        a_task_that_always_conflicts_is_still_found,
        an_outage_costs_few_calls,
        an_outage_that_begins_during_a_search_ends_it,
        exceeding_the_consumer_timeout_fails_only_its_cause,
        crashes_fail_only_their_cause;
}

fn without_retries(world: &World) -> Worker {
    world.worker().retry(RetryPolicy::never())
}

async fn a_bad_row_is_found_with_few_calls(world: &World) {
    let (transport, calls) = (world.transport().await, Calls::default());
    let insert = async |numbers: Vec<u32>| match numbers.contains(&37) {
        true => Err(std::io::Error::other("violates a constraint").into()),
        false => Ok(()),
    };
    let worker = batched(without_retries(world), BatchLimits::new(100, LONG), &calls, insert);
    let running = worker.start(&transport).await.unwrap();
    world.submit(&transport, 0..100).await;
    assert_eq!(ended(&running, 100).await.acked, 99);
    assert_eq!(dead_jobs(world, &transport, 1).await, [(37, "INTERNAL".to_owned())]);
    let inserted = calls.items().into_iter().filter(|numbers| !numbers.contains(&37)).flatten();
    assert!(sorted(inserted).into_iter().eq((0..100).filter(|number| *number != 37)));
    assert!(calls.len() <= 16, "{:?}", sizes(&calls));
}

async fn a_conflict_repeats_the_whole_batch(world: &World) {
    let (transport, calls) = (world.transport().await, Calls::default());
    let seen = calls.clone();
    let append = move |_| {
        let has_lost = seen.len() <= 3;
        async move { if has_lost { Err(HandlerError::conflict("changed")) } else { Ok(()) } }
    };
    let worker = batched(without_retries(world), BatchLimits::new(50, LONG), &calls, append);
    let running = worker.start(&transport).await.unwrap();
    world.submit(&transport, 0..50).await;
    assert_eq!((ended(&running, 50).await.acked, sizes(&calls)), (50, vec![50; 4]));
}

async fn a_task_that_always_conflicts_is_still_found(world: &World) {
    let (transport, calls) = (world.transport().await, Calls::default());
    let insert = async |numbers: Vec<u32>| match numbers.contains(&7) {
        true => Err(HandlerError::conflict("it exists")),
        false => Ok(()),
    };
    let worker = batched(without_retries(world), BatchLimits::new(20, LONG), &calls, insert);
    let running = worker.start(&transport).await.unwrap();
    world.submit(&transport, 0..20).await;
    assert_eq!(ended(&running, 20).await.acked, 19);
    assert_eq!(dead_jobs(world, &transport, 1).await, [(7, "CONFLICT".to_owned())]);
}

async fn an_undecodable_task_is_left_out(world: &World) {
    #[derive(Serialize, Deserialize)]
    struct Misspelt {
        nomber: u32,
    }
    impl Task for Misspelt {
        const TYPE: &'static str = Job::TYPE;
    }
    let (transport, calls) = (world.transport().await, Calls::default());
    let worker = batched(world.worker(), BatchLimits::new(10, SECOND), &calls, succeed);
    let running = worker.start(&transport).await.unwrap();
    world.work_queue(&transport).await.submit(&Misspelt { nomber: 0 }).await.unwrap();
    world.submit(&transport, 1..4).await;
    assert_eq!((ended(&running, 4).await.acked, calls.items()), (3, vec![vec![1, 2, 3]]));
    let dead = wait_for_dead_letters(&world.dead_letters(&transport, &world.job_queue()), 1).await;
    assert_eq!(dead[0].code(), Some(codes::UNDECODABLE));
}

async fn a_panic_or_timeout_fails_only_its_cause(world: &World) {
    let transport = world.transport().await;
    let worker = without_retries(world).handler_timeout(SECOND);
    let worker = batched(worker, BatchLimits::new(20, SHORT), &Calls::default(), |numbers| {
        assert!(!numbers.contains(&3), "a planned panic");
        hang_on_seven(numbers)
    });
    let running = worker.start(&transport).await.unwrap();
    world.submit(&transport, 0..20).await;
    assert_eq!(ended(&running, 20).await.acked, 18);
    let expected = [(3, codes::PANIC.to_owned()), (7, codes::HANDLER_TIMEOUT.to_owned())];
    assert_eq!(sorted(dead_jobs(world, &transport, 2).await), expected);
}

async fn a_wrong_number_of_outcomes_acknowledges_nothing(world: &World) {
    let transport = world.transport().await;
    for (round, surplus) in [(1, -1), (2, 1)] {
        let handler = move |jobs: Batch<Job>| async move {
            Ok(vec![Ok(()); jobs.len().saturating_add_signed(surplus)])
        };
        let worker = world.worker().on_batch(BatchLimits::new(5, SHORT), handler);
        let running = worker.start(&transport).await.unwrap();
        world.submit(&transport, 0..5).await;
        assert_eq!(ended(&running, 5).await.acked, 0);
        let dead_letters = world.dead_letters(&transport, &world.job_queue());
        let last = wait_for_dead_letters(&dead_letters, round * 5).await.pop().unwrap();
        assert!(format!("{last:?}").contains("outcomes for a batch of 1"), "{last:?}");
        running.stop(SECOND).await;
    }
}

async fn only_bad_tasks_are_dead_lettered_however_many_and_whatever_their_error(world: &World) {
    let transport = world.transport().await;
    // This broker counts no failures, so tasks are retried in the process.
    let uncounting = TestTransport::claiming(Arc::clone(&transport), |capabilities| {
        (capabilities.delivery_limit, capabilities.exact_attempts) = (false, false);
    });
    let classes = [ErrorClass::Internal, ErrorClass::Invalid, ErrorClass::Unavailable];
    let patterns: [fn(&u32) -> bool; 4] = [|n| *n == 7, |n| *n < 2, |n| n % 2 == 0, |n| *n != 7];
    for (transport, class) in
        [&transport, &uncounting].iter().flat_map(|it| classes.map(|c| (it, c)))
    {
        for (index, is_bad) in patterns.into_iter().enumerate() {
            let calls = Calls::default();
            let insert = move |numbers: Vec<u32>| async move {
                if numbers.iter().any(is_bad) {
                    Err(HandlerError::new(class, "no"))
                } else {
                    Ok(())
                }
            };
            let worker = batched(world.worker(), BatchLimits::new(20, SHORT), &calls, insert);
            let running = worker.start(transport).await.unwrap();
            world.submit(transport, 0..20).await;
            let stats = ended(&running, 20).await;
            let good: Vec<_> = (0..20).filter(|number| !is_bad(number)).collect();
            let inserted = calls.items().into_iter().filter(|it| !it.iter().any(is_bad)).flatten();
            assert_eq!(stats.acked, good.len() as u64, "{class}, pattern {index}");
            assert_eq!(sorted(inserted), good, "{class}, pattern {index}");
            if index == 0 && class == ErrorClass::Internal {
                assert!(stats.retried <= 2, "others have used up retries: {stats:?}");
            }
            running.stop(SECOND).await;
        }
    }
}

fn with_one_late_retry(world: &World) -> Worker {
    let policy = crate::support::three_attempts().with_immediate(0);
    world.worker().retry(policy.with_delay(10 * SECOND, 1.0, 10 * SECOND))
}

async fn an_outage_costs_few_calls(world: &World) {
    let transport = world.transport().await;
    for (class, expected) in
        [(ErrorClass::Internal, &[100, 1, 1, 100][..]), (ErrorClass::Unavailable, &[100, 100])]
    {
        let (calls, is_down) = (Calls::default(), Arc::new(AtomicBool::new(true)));
        let state = Arc::clone(&is_down);
        let insert = move |_| {
            let is_down = state.load(Ordering::SeqCst);
            async move { if is_down { Err(HandlerError::new(class, "refused")) } else { Ok(()) } }
        };
        let limits = BatchLimits::new(100, SECOND);
        let worker = batched(with_one_late_retry(world), limits, &calls, insert);
        let running = worker.start(&transport).await.unwrap();
        world.submit(&transport, 0..100).await;
        eventually(|| running.stats(), |stats| stats.retried == 100).await;
        is_down.store(false, Ordering::SeqCst);
        assert_eq!(ended(&running, 100).await.acked, 100);
        assert_eq!(sizes(&calls), expected);
        running.stop(SECOND).await;
    }
}

async fn an_outage_that_begins_during_a_search_ends_it(world: &World) {
    let (transport, calls) = (world.transport().await, Calls::default());
    let log = calls.clone();
    let insert = move |_| {
        let succeeds = log.len() == 2;
        async move { if succeeds { Ok(()) } else { Err("refused".into()) } }
    };
    let worker = batched(with_one_late_retry(world), BatchLimits::new(200, SECOND), &calls, insert);
    let running = worker.start(&transport).await.unwrap();
    world.submit(&transport, 0..200).await;
    eventually(|| running.stats(), |stats| stats.retried == 199).await;
    assert!(calls.len() < 35, "{:?}", sizes(&calls));
}

async fn exceeding_the_consumer_timeout_fails_only_its_cause(world: &World) {
    let (transport, calls) = (world.transport().await, Calls::default());
    let worker = without_retries(world).consumer_timeout(5 * SECOND);
    let worker = batched(worker, BatchLimits::new(10, SHORT), &calls, hang_on_seven);
    let running = worker.start(&transport).await.unwrap();
    // The last three are in an open batch or another call.
    world.submit(&transport, 0..13).await;
    assert_eq!(ended(&running, 13).await.acked, 12);
    assert_eq!(dead_jobs(world, &transport, 1).await, [(7, codes::CONSUMER_TIMEOUT.to_owned())]);
}

async fn crashes_fail_only_their_cause(world: &World) {
    let transport = world.transport().await;
    let counting_releases = |transport| {
        TestTransport::claiming(transport, |capabilities| capabilities.uncounted_release = false)
    };
    let brokers: [fn(_) -> _; 2] = [|it| it, counting_releases];
    for (round, broker) in (1..).zip(brokers) {
        world.submit(&transport, 0..20).await;
        // The queue allows 20 failures.
        for _crash in 0..=20 {
            let (process, calls) = (world.connect().await, Calls::default());
            let worker = batched(world.worker(), BatchLimits::new(20, LONG), &calls, hang_on_seven);
            let running = worker.start(&broker(Arc::clone(&process.transport))).await.unwrap();
            eventually(|| calls.items().concat(), |numbers| numbers.contains(&7)).await;
            process.cut().await;
            drop(running);
        }
        let worker =
            batched(world.worker(), BatchLimits::new(20, SHORT), &Calls::default(), succeed);
        let running = worker.start(&transport).await.unwrap();
        sleep(SECOND).await;
        running.stop(SECOND).await;
        let dead = dead_jobs(world, &transport, round).await;
        assert!(dead.iter().all(|(number, _)| *number == 7), "{dead:?}");
    }
}
