//! Tasks on one SQLite file, from their submission to their handler. Each run needs a new file, and prints one line.
//!
//! All contestants use the same build of SQLite, with a write-ahead log and `synchronous = FULL`.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use futures_util::{StreamExt, TryStreamExt, stream};
use riverqueue::sqlx::sqlite::{
    SqliteConnectOptions, SqliteJournalMode, SqlitePool, SqlitePoolOptions, SqliteSynchronous,
};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

const USAGE: &str =
    "usage: sqlite-rivals {plain|stored|river|apalis} {bulk|singles|backlog} FILE COUNT [BATCH]";

const BULK: u64 = 1_000;
const SUBMITTERS: usize = 64;

static HANDLED: AtomicU64 = AtomicU64::new(0);
static SUM: AtomicU64 = AtomicU64::new(0);
static PROGRESS: Notify = Notify::const_new();

#[derive(Clone, Debug, Serialize, Deserialize, postrider::prelude::Task, riverqueue::JobArgs)]
#[task("mail")]
#[river(kind = "mail")]
struct Mail {
    number: u64,
    text: String,
}

impl Mail {
    fn new(number: u64) -> Self {
        Self { number, text: "x".repeat(200) }
    }

    fn handle(&self) {
        SUM.fetch_add(self.number, SeqCst);
        HANDLED.fetch_add(1, SeqCst);
        PROGRESS.notify_one();
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Workload {
    Bulk,
    Singles,
    /// As `Bulk`, but the worker starts after the last submission.
    Backlog,
}

struct Run {
    workload: Workload,
    file: String,
    count: u64,
    /// How many tasks a rival fetches at once.
    batch: usize,
}

impl Run {
    /// `start` returns the future that stops the worker, once it has recorded its last task.
    async fn time<Stop: Future<Output = Result<()>>>(
        &self,
        one: impl AsyncFn(Mail) -> Result<()>,
        many: impl AsyncFn(Vec<Mail>) -> Result<()>,
        start: impl AsyncFnOnce() -> Result<Stop>,
    ) -> Result<Duration> {
        let submit = async || {
            if self.workload == Workload::Singles {
                let submissions = stream::iter(1..=self.count).map(|number| one(Mail::new(number)));
                return submissions.buffer_unordered(SUBMITTERS).try_collect().await;
            }
            for first in (1..=self.count).step_by(BULK as usize) {
                many((first..=self.count.min(first + BULK - 1)).map(Mail::new).collect()).await?;
            }
            Ok(())
        };
        let (began, stop);
        if self.workload == Workload::Backlog {
            began = Instant::now();
            submit().await?;
            stop = start().await?;
        } else {
            stop = start().await?;
            began = Instant::now();
            submit().await?;
        }
        while HANDLED.load(SeqCst) < self.count {
            PROGRESS.notified().await;
        }
        stop.await?;
        ensure!(
            SUM.load(SeqCst) == self.count * (self.count + 1) / 2,
            "a task was lost or ran twice"
        );
        Ok(began.elapsed())
    }

    /// With more connections, the rivals' writers wait for each other in SQLite's busy handler.
    async fn pool(&self) -> Result<SqlitePool> {
        let options = SqliteConnectOptions::new().filename(&self.file).create_if_missing(true);
        let options =
            options.journal_mode(SqliteJournalMode::Wal).synchronous(SqliteSynchronous::Full);
        Ok(SqlitePoolOptions::new().max_connections(1).connect_with(options).await?)
    }
}

async fn on_postrider(run: &Run, stored: bool) -> Result<Duration> {
    use postrider::prelude::*;

    let post = Postrider::open(&format!("sqlite:{}", run.file)).await?;
    let queue = post.work_queue().await?;
    let options =
        || if stored { SubmitOptions::default().stored() } else { SubmitOptions::default() };
    let one = async |mail: Mail| Ok(post.submit_with(&mail, options()).await.map(drop)?);
    let many =
        async |mails: Vec<Mail>| Ok(queue.submit_all_with(&mails, options()).await.map(drop)?);
    let start = async || {
        let handler = async |mail: Mail| {
            mail.handle();
            anyhow::Ok(())
        };
        let service = post.service("bench").task(handler).start().await?;
        Ok(async move {
            service.stop().await;
            Ok(())
        })
    };
    run.time(one, many, start).await
}

async fn on_river(run: &Run) -> Result<Duration> {
    use riverqueue::{
        Client, Job, QueueConfig, WorkContext, WorkOutcome, Workers, migrate::SqliteMigrator,
    };

    async fn work(_: WorkContext, job: Job<Mail>) -> std::io::Result<WorkOutcome> {
        job.args.handle();
        Ok(WorkOutcome::Complete)
    }

    let pool = run.pool().await?;
    SqliteMigrator::new(pool.clone()).migrate_up().await?;
    let mut workers = Workers::new();
    workers.add_fn(work)?;
    let builder = Client::builder(pool).fetch_cooldown(Duration::from_millis(20)).workers(workers);
    let client = builder.queue("default", QueueConfig::new(run.batch)).build()?;
    let one = async |mail: Mail| Ok(client.insert(mail).await.map(drop)?);
    let many = async |mails: Vec<Mail>| Ok(client.insert_many(mails).await.map(drop)?);
    let start = async || {
        let mut running = client.start()?;
        Ok(async move { Ok(running.stop().await?) })
    };
    run.time(one, many, start).await
}

async fn on_apalis(run: &Run) -> Result<Duration> {
    use apalis::prelude::*;
    use apalis_sqlite::{Config, SqliteStorage};

    async fn work(mail: Mail) -> Result<(), BoxDynError> {
        mail.handle();
        Ok(())
    }

    let pool = run.pool().await?;
    // `SqliteStorage::setup` would also turn `synchronous` off.
    SqliteStorage::migrations().run(&pool).await?;
    // By default, each task has one more commit, which marks it as running.
    let config = Config::default().batch_size(run.batch).lock_tasks(false);
    let storage = SqliteStorage::<Mail>::new(&pool).with_config(config);
    let one = async |mail: Mail| Ok(storage.clone().push(mail).await?);
    let many = async |mails: Vec<Mail>| Ok(storage.clone().push_bulk(mails).await?);
    let start = async || {
        let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
        let worker = WorkerBuilder::new("bench")
            .backend(storage.clone().poll_with_interval(Duration::from_millis(20)))
            .build(work);
        let running =
            tokio::spawn(worker.run_until(async { stopped.await.map_err(std::io::Error::other) }));
        Ok(async move {
            stop.send(()).ok().context("the worker has ended")?;
            Ok(running.await??)
        })
    };
    run.time(one, many, start).await
}

fn peak_mebibytes() -> Result<u64> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).context("no VmHWM")?;
    Ok(line.trim_end_matches("kB").trim().parse::<u64>()? / 1024)
}

#[tokio::main]
async fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [who, workload, file, count, batch @ ..] = &arguments[..] else { bail!(USAGE) };
    let workload = match &**workload {
        "bulk" => Workload::Bulk,
        "singles" => Workload::Singles,
        "backlog" => Workload::Backlog,
        _ => bail!(USAGE),
    };
    ensure!(!std::fs::exists(file)?, "{file} exists; each run needs a new file");
    let batch = batch.first().map_or(Ok(2_000), |batch| batch.parse()).context(USAGE)?;
    let run = Run { workload, file: file.clone(), count: count.parse().context(USAGE)?, batch };
    let time = match &**who {
        "plain" => on_postrider(&run, false).await?,
        "stored" => on_postrider(&run, true).await?,
        "river" => on_river(&run).await?,
        "apalis" => on_apalis(&run).await?,
        _ => bail!(USAGE),
    };
    println!(
        "{:.0} tasks a second, in at most {} MiB",
        run.count as f64 / time.as_secs_f64(),
        peak_mebibytes()?
    );
    Ok(())
}
