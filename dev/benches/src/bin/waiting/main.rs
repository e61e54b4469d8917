//! Counts what an idle service and an operator read and write, beside two amounts of waiting and finished work:
//!
//! `cargo run --release -p postrider-benches --bin waiting -- sqlite`
//!
//! It fails if a count doubles. Counts do not depend on the speed of the machine or the build.

mod meter;
mod shop;

use std::{sync::Arc, time::Duration};

use clap::{Parser, ValueEnum};
use postrider::{
    Postrider, Store, StoredStatus, Tasks,
    operations::Fleet,
    saga::{SagaClient, SagaQuery},
    store::{PARKED_TASK, TASK_DISPATCH, Tenant},
    work_queue::{ParkedTasks, TaskQuery},
};
use postrider_benches::postgres::{Result, with_database};
use tokio::time::sleep;

use self::meter::{Meter, Usage};

const ROWS: usize = 50;

/// A count below this is not compared. Indexes grow by a level, and leases are renewed once more or less.
const NOISE: u64 = 200;

/// Counts the pages (SQLite) or rows (PostgreSQL) that are read and written beside much work
#[derive(Debug, Parser)]
#[command(name = "waiting")]
struct Args {
    database: Database,

    /// The smaller number of each kind of work. The larger one is ten times that
    #[arg(long, default_value_t = 20_000)]
    count: u32,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Database {
    Sqlite,
    Postgres,
}

#[tokio::main]
async fn main() -> Result {
    let Args { database, count } = Args::parse();
    let mut runs = Vec::new();
    for count in [count, 10 * count] {
        runs.push(match database {
            Database::Sqlite => {
                let folder = tempfile::tempdir()?;
                measure(&format!("sqlite:{}", folder.path().join("shop.db").display()), count)
                    .await?
            }
            Database::Postgres => with_database(async |url| measure(url, count).await).await?,
        });
    }
    println!(
        "| | read beside {count} | {} | written beside {count} | {} |",
        10 * count,
        10 * count
    );
    println!("|---|---|---|---|---|");
    let mut doubled = Vec::new();
    for ((name, few), (_, many)) in runs[0].iter().zip(&runs[1]) {
        println!("| {name} | {} | {} | {} | {} |", few.read, many.read, few.written, many.written);
        let doubles = |few: u64, many: u64| many > NOISE && many >= 2 * few;
        if doubles(few.read, many.read) || doubles(few.written, many.written) {
            doubled.push(name.as_str());
        }
    }
    if doubled.is_empty() { Ok(()) } else { Err(format!("doubled: {}", doubled.join(", ")).into()) }
}

async fn measure(url: &str, count: u32) -> Result<Vec<(String, Usage)>> {
    shop::fill(url, count).await?;
    let mut meter = Meter::new(url).await?;
    let post = Postrider::open(url).await?;
    let service = shop::service(&post).start().await?;
    sleep(Duration::from_secs(20)).await;
    meter.note("a start").await?;
    sleep(Duration::from_secs(60)).await;
    meter.note("an idle minute").await?;
    service.stop().await;
    post.transport().close(Duration::from_secs(5)).await?;
    drop(post);
    meter.note_closed("a stop").await?;

    let post = Postrider::open(url).await?;
    Fleet::new(post.transport()).store(postrider::store(url).await?).survey().await?;
    let tenant = Tenant::of(post.transport());
    post.transport().close(Duration::from_secs(5)).await?;
    drop(post);
    meter.note_closed("status").await?;
    lists(url, tenant, &mut meter).await?;
    Ok(meter.into_usages())
}

/// Makes the calls of the command line, and with the newest first those of the console.
async fn lists(url: &str, tenant: Tenant, meter: &mut Meter) -> Result {
    let mut run = async |name: &str, read: &dyn Fn(Arc<dyn Store>) -> Reading| {
        read(postrider::store(url).await?).await?;
        meter.note_closed(name).await
    };
    run("backlog --max-parked 1000", &|store| {
        Box::pin(async move {
            store.backlog_up_to(TASK_DISPATCH, 1_000).await?;
            store.backlog_up_to(PARKED_TASK, 1_000).await.map(drop)
        })
    })
    .await?;
    for (order, newest_first) in [("by ID", false), ("newest", true)] {
        for status in StoredStatus::ALL.iter().copied().map(Some).chain([None]) {
            let name = format!("tasks {order}: {}", status.map_or("all", StoredStatus::as_str));
            let mut query = TaskQuery::default().with_max(ROWS);
            (query.status, query.newest_first) = (status, newest_first);
            run(&name, &|store| Box::pin(first_tasks(Tasks::new(&store), query.clone()))).await?;
        }
        for filter in ["all", "running", "stuck", "failing", "completed", "compensated"] {
            let mut query = SagaQuery::new(filter.parse()?, ROWS);
            query.newest_first = newest_first;
            run(&format!("sagas {order}: {filter}"), &|store| {
                let query = query.clone();
                Box::pin(async move { SagaClient::new(&store).page(&query).await.map(drop) })
            })
            .await?;
        }
    }
    run("counts of tasks and sagas", &|store| {
        Box::pin(async move {
            Tasks::new(&store).counts().await?;
            SagaClient::new(&store).counts_up_to_many().await.map(drop)
        })
    })
    .await?;
    run("parked tasks", &|store| {
        Box::pin(async move {
            let parked = ParkedTasks::new(&store);
            for queue in parked.queues_up_to_many().await? {
                parked.list(&queue.lane, None, ROWS).await?;
            }
            Ok(())
        })
    })
    .await?;
    run("schedules", &|store| {
        let schedules = postrider::Schedules::new(&store, tenant.clone());
        Box::pin(async move { schedules.list_run_time(None, ROWS).await.map(drop) })
    })
    .await
}

type Reading = futures_util::future::BoxFuture<'static, postrider::Result<()>>;

/// Goes on after a short page, as the command line does.
async fn first_tasks(tasks: Tasks, mut query: TaskQuery) -> postrider::Result<()> {
    loop {
        let page = tasks.list(&query).await?;
        (query.after, query.max) = (page.next, query.max - page.tasks.len());
        if query.after.is_none() || query.max == 0 || query.newest_first {
            return Ok(());
        }
    }
}
