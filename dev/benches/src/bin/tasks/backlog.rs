//! The tasks of one customer, beside the backlog of another one who is over a limit.

use std::time::Duration;

use postrider::{DeadLetters, Task, WorkQueue, core::Env};
use tokio::time::sleep;

use crate::{
    Result,
    place::Place,
    worker::{Job, PER_SECOND, PROBE, Process, Role},
};

/// Keeps the probes below the limit.
const PAUSE: Duration = Duration::from_millis(250);

/// Returns the report.
pub(crate) async fn measure(place: &Place, count: u64, probes: usize) -> Result<String> {
    let (transport, env) = (postrider::connect(&place.broker).await?, Env::system());
    let queue = WorkQueue::new(&transport).await?;
    let jobs: Vec<_> = (0..count).map(|_| Job::new(PROBE + 1)).collect();
    queue.submit_all(&jobs).await?;
    let mut worker = Process::spawn(place, Role::Limited).await?;

    let began = env.now();
    worker.acknowledged(0).await?;
    while transport.queue_info(Job::TYPE).await?.is_some_and(|info| info.ready > 0) {
        // Fails if the worker has ended.
        worker.acknowledged(0).await?;
        sleep(Duration::from_millis(50)).await;
    }
    let seen = began.elapsed().as_secs_f64();

    let mut delays = Vec::new();
    for _ in 0..probes {
        let began = env.now();
        queue.submit(&Job::new(PROBE)).await?;
        worker.next_line().await?;
        delays.push(began.elapsed().as_secs_f64());
        sleep(PAUSE).await;
    }
    delays.sort_by(f64::total_cmp);
    let (median, max, peak) = (delays[probes / 2], delays[probes - 1], worker.peak_mib()?);

    if DeadLetters::of(&transport, Job::TYPE).count().await? > 0 {
        return Err("tasks of the backlog have failed".into());
    }
    transport.close(Duration::from_secs(10)).await?;
    Ok(format!(
        "a backlog of {count} tasks, limited to {PER_SECOND} a second\n  \
         the worker has seen it after {seen:.1} s\n  \
         delay of {probes} tasks of another customer: median {median:.3} s, maximum {max:.3} s; target: at most 1\n  \
         peak memory of the worker: {peak} MiB; target: at most 100"
    ))
}
