//! Many schedules that were set at run time, of which few are due.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::{StreamExt, TryStreamExt, stream};
use postrider::{Context, Postrider, Schedule, Task, core::Env};
use postrider_benches::{postgres::connect, process::resident_kib};
use tokio::time::sleep;
use tokio_postgres::Client;

use crate::{Result, place::Place, worker::Job};

/// The interval of the schedules that are not due.
const RARELY: Duration = Duration::from_secs(3_650 * 24 * 60 * 60);

/// One of this many schedules is due in each period.
const SHARE: u64 = 100;
const PERIODS: u64 = 3;

/// Returns the report.
pub(crate) async fn measure(place: &Place, count: u64, period: Duration) -> Result<String> {
    let post = Postrider::connect_with_store(&place.broker, &place.database).await?;
    let delays = Arc::new(Mutex::new(Vec::new()));
    let recorded = Arc::clone(&delays);
    let handler = move |_: Job, context: Context| {
        let delay = context.tick().map(|tick| (Env::system().timestamp() - tick).as_seconds_f64());
        recorded.lock().expect("no panic").extend(delay);
        async { Ok(()) }
    };
    let service = post.service("jobs").worker(Job::QUEUE, |worker| worker.on(handler));
    let service = service.run_time_schedules().start().await?;
    let set = async |numbers: Vec<u64>, interval| {
        let set = async |number: u64| {
            post.set_schedule(Schedule::every(number.to_string(), interval), &Job::new(number))
                .await
        };
        stream::iter(numbers).map(Ok).try_for_each_concurrent(64, set).await
    };
    let statistics = connect(&place.database).await?;

    set((0..10).collect(), RARELY).await?;
    let few = idle_work(&statistics, period).await?;
    let began = Env::system().now();
    set((0..count).collect(), RARELY).await?;
    let speed = count as f64 / began.elapsed().as_secs_f64();
    let many = idle_work(&statistics, period).await?;

    let due = count.div_ceil(SHARE);
    set((0..due).map(|number| number * SHARE).collect(), period).await?;
    let deadline = Env::system().deadline(period * 10);
    while (delays.lock().expect("no panic").len() as u64) < due * PERIODS {
        if Env::system().now() > deadline {
            return Err("the ticks have not run".into());
        }
        sleep(Duration::from_millis(100)).await;
    }
    service.stop().await;
    let mut delays = delays.lock().expect("no panic").clone();
    delays.sort_by(f64::total_cmp);
    let (median, max, peak) =
        (delays[delays.len() / 2], delays[delays.len() - 1], resident_kib("VmHWM").div_ceil(1024));
    Ok(format!(
        "{count} schedules, set at {speed:.0} a second, of which {due} are due together every {period:?}\n  \
         from the tick to its handler: median {median:.2} s, maximum {max:.2} s; target: at most 2\n  \
         peak memory of the process: {peak} MiB; target: at most 100\n  \
         scans and rows of items in an idle period: {many:?}; with 10 schedules: {few:?}"
    ))
}

async fn idle_work(client: &Client, period: Duration) -> Result<(i64, i64)> {
    let read = async || -> Result<(i64, i64)> {
        let sql = "select seq_scan + idx_scan, seq_tup_read + idx_tup_fetch from pg_stat_user_tables where relname = 'items'";
        let row = client.query_one(sql, &[]).await?;
        Ok((row.get(0), row.get(1)))
    };
    // An idle connection reports its earlier work up to ten seconds late.
    sleep(period / 5).await;
    let before = read().await?;
    sleep(period).await;
    let after = read().await?;
    Ok((after.0 - before.0, after.1 - before.1))
}
