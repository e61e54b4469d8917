//! Stored tasks in batches.

use postrider_patterns::{Batch, BatchLimits, HandlerError, StoredStatus};
use tokio::time::sleep;

use super::Setup;
use crate::support::{Job, Log, SECOND, World, tests};

tests! {
    in_memory:
        each_task_of_a_batch_ends_with_its_own_status;
}

async fn each_task_of_a_batch_ends_with_its_own_status(world: &World) {
    let (setup, calls) = (Setup::new(world).await, Log::default());
    let log = calls.clone();
    let handler = move |jobs: Batch<Job>| {
        log.push(jobs.len());
        let is_first = log.len() == 1;
        async move {
            if is_first {
                return Err(HandlerError::postpone(10 * SECOND));
            }
            if jobs.iter().any(|job| job.number == 1) {
                return Err(HandlerError::invalid("violates a constraint"));
            }
            Ok(jobs.iter().map(|job| Ok(job.number * 2)).collect())
        }
    };
    let worker = setup.worker().on_batch_result(BatchLimits::new(10, 10 * SECOND), handler);
    let running = setup.start(worker).await;
    let mut ids = Vec::new();
    for number in 0..4 {
        ids.push(setup.submit(number).await);
    }
    sleep(SECOND).await;
    setup.tasks.cancel(&ids[0]).await.unwrap();
    setup.wait_for(&ids[0], StoredStatus::Cancelled).await;
    setup.wait_for(&ids[1], StoredStatus::Failed).await;
    assert_eq!([setup.result(&ids[2]).await, setup.result(&ids[3]).await], [4, 6]);
    // The postponed call was not split.
    assert_eq!((&calls.items()[..2], running.stats().dead_lettered), (&[3, 3][..], 1));
}
