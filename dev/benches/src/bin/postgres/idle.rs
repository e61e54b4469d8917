//! Eight workers, each with a transport of its own: what they cost while idle, and how they share slow tasks.

use std::{fs, time::Duration};

use postrider::{
    Task, WorkQueue, Worker,
    core::{ConsumerOptions, Queue, Topology},
};
use postrider_benches::postgres::{Result, connect};
use serde::{Deserialize, Serialize};
use tokio::{sync::mpsc, time::sleep};
use tokio_postgres::Client;

const WORKERS: usize = 8;

/// Five rounds for each worker, with its default concurrency.
const SLOW_TASKS: usize = WORKERS * 16 * 5;

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Nap {
    millis: u64,
}

impl Task for Nap {
    const TYPE: &'static str = "nap";
}

pub(crate) async fn run(url: &str, queues: usize, period: Duration) -> Result {
    let (sender, mut handled) = mpsc::unbounded_channel();
    let (mut workers, mut consumers) = (Vec::new(), Vec::new());
    for number in 0..WORKERS {
        let (transport, sender) = (postrider::connect(url).await?, sender.clone());
        for name in (number..queues).step_by(WORKERS).map(|it| format!("empty_{it}")) {
            transport.declare(&Topology::new().queue(Queue::durable(name.clone()))).await?;
            consumers.push(transport.consumer(&name, ConsumerOptions::default()).await?);
        }
        let worker = Worker::new(Nap::TYPE).on(move |nap: Nap, _| {
            let sender = sender.clone();
            async move {
                if nap.millis > 0 {
                    sleep(Duration::from_millis(nap.millis)).await;
                    let _measurement_ended = sender.send(number);
                }
                Ok(())
            }
        });
        workers.push(worker.start(&transport).await?);
    }

    let database = connect(url).await?;
    sleep(period / 10).await;
    let before = spent(&database).await?;
    sleep(period).await;
    let after = spent(&database).await?;
    let share = 100.0 * (after.0 - before.0) / period.as_secs_f64();
    println!("{} empty queues and {} idle workers", consumers.len(), workers.len());
    println!("  the server uses {share:.2} % of a core; target: at most 2");
    println!(
        "  {:.1} writing transactions per second",
        (after.1 - before.1) / period.as_secs_f64()
    );

    let queue = WorkQueue::new(&postrider::connect(url).await?).await?;
    for fast in [0, 10 * queues] {
        let naps = [vec![Nap { millis: 0 }; fast], vec![Nap { millis: 1_000 }; SLOW_TASKS]];
        queue.submit_all(&naps.concat()).await?;
        let mut shares = [0; WORKERS];
        for _ in 0..SLOW_TASKS {
            shares[handled.recv().await.ok_or("the workers have ended")?] += 1;
        }
        println!("  tasks of one second by worker, behind {fast} fast ones: {shares:?}");
    }
    Ok(())
}

/// Returns the CPU seconds of the server's own processes and of those of this database, and its writing transactions.
async fn spent(database: &Client) -> Result<(f64, f64)> {
    let sql = "select array_agg(pid), pg_snapshot_xmax(pg_current_snapshot())::text::float8 from pg_stat_activity
        where datname is null and backend_type not in ('autovacuum worker', 'client backend')
            or datname = current_database() and application_name = 'postrider'";
    let row = database.query_one(sql, &[]).await?;
    let mut nanos = 0.0;
    for process in row.get::<_, Vec<i32>>(0) {
        let times = fs::read_to_string(format!("/proc/{process}/schedstat"))
            .map_err(|error| format!("the server must run on this machine: {error}"))?;
        nanos += times.split(' ').next().unwrap_or_default().parse::<f64>()?;
    }
    Ok((nanos / 1e9, row.get(1)))
}
