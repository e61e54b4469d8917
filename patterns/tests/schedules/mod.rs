//! Schedules on virtual time, which starts on Thursday, 2026-01-01, at midnight.

mod actions;
#[cfg(feature = "cron")]
mod calendar;
mod clocks;
mod deploys;
#[cfg(feature = "cron")]
mod expressions;
mod failures;
mod names;
mod operators;
mod purges;
mod run_time;
mod server_store;
mod service;
mod strict_broker;
mod ticks;

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use chrono::{DateTime, Utc};
use futures_util::future::BoxFuture;
use postrider_core::{Env, Error, ErrorKind, Result, Transport};
use postrider_patterns::{
    Running, Schedule, Scheduler, Schedules, Store, Task, Tick, Worker,
    schedule::{RunningScheduler, ScheduleInfo},
    store::{InMemoryStore, Tenant},
};
use postrider_transport_inmemory::{Broker, InMemory};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::support::test_store::{self, Point, test_store};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3_600);

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Report {
    time: DateTime<Utc>,
    id: String,
    is_manual: bool,
}

impl Task for Report {
    const TYPE: &'static str = "report";
}

fn report(tick: &Tick) -> Report {
    Report { time: tick.time, id: tick.id.to_string(), is_manual: tick.is_manual }
}

/// The schedule `report`.
fn every(interval: Duration) -> Schedule {
    Schedule::every("report", interval).submit(report)
}

/// A broker, a store, and the reports that a worker has handled.
struct Site {
    env: Env,
    start: DateTime<Utc>,
    broker: Broker,
    transport: Arc<dyn Transport>,
    memory: Arc<InMemoryStore>,
    store: Arc<dyn Store>,
    reports: Arc<Mutex<Vec<Report>>>,
    _worker: Option<Running>,
}

impl Site {
    async fn new() -> Self {
        let site = Self::without_worker();
        Self { _worker: Some(site.worker().start(&site.transport).await.unwrap()), ..site }
    }

    fn without_worker() -> Self {
        Self::with_env(Env::simulated(1))
    }

    fn with_env(env: Env) -> Self {
        let (broker, memory) =
            (Broker::new(env.clone()), Arc::new(InMemoryStore::new(env.clone())));
        Self {
            start: env.timestamp(),
            transport: Arc::new(InMemory::connect_to(&broker).unwrap()),
            store: memory.clone(),
            reports: Arc::default(),
            _worker: None,
            env,
            broker,
            memory,
        }
    }

    fn worker(&self) -> Worker {
        let reports = Arc::clone(&self.reports);
        Worker::new(Report::QUEUE).on(move |mut report: Report, context| {
            // The task of a schedule that was set at run time is the same for all ticks.
            if let Some(time) = context.tick() {
                report.time = time;
            } else {
                assert_eq!(context.message_id(), Some(&*report.id));
            }
            reports.lock().unwrap().push(report);
            async { Ok(()) }
        })
    }

    async fn start(&self, schedule: Schedule) -> RunningScheduler {
        self.start_on(&self.store, schedule).await
    }

    async fn start_on(&self, store: &Arc<dyn Store>, schedule: Schedule) -> RunningScheduler {
        Scheduler::new(store).schedule(schedule).start(&self.transport).await.unwrap()
    }

    /// Returns why a schedule does not start.
    async fn refusal(&self, schedule: Schedule) -> String {
        let scheduler = Scheduler::new(&self.store).schedule(schedule);
        let error = scheduler.start(&self.transport).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid, "{error}");
        error.to_string()
    }

    /// Returns the store as a database: it must be polled, and fails whenever `fault` returns an error.
    fn database(
        &self,
        fault: impl Fn(Point) -> Option<ErrorKind> + Send + Sync + 'static,
    ) -> Arc<dyn Store> {
        let hook = move |point| -> BoxFuture<'static, Result<()>> {
            let fault = fault(point);
            Box::pin(async move {
                // Lets other instances interleave.
                tokio::task::yield_now().await;
                fault.map_or(Ok(()), |kind| Err(Error::new(kind, "test", "injected fault")))
            })
        };
        test_store(Arc::clone(&self.memory), hook)
    }

    fn schedules(&self) -> Schedules {
        Schedules::new(&self.store, Tenant::of(&self.transport))
    }

    async fn info(&self) -> ScheduleInfo {
        self.schedules().get("report").await.unwrap().unwrap()
    }

    /// Waits until ten seconds after a minute since the start, so that its tick is handled.
    async fn until(&self, minute: u32) {
        sleep((self.at(minute) + 10 * SECOND - self.env.timestamp()).to_std().unwrap()).await;
    }

    fn at(&self, minute: u32) -> DateTime<Utc> {
        self.start + minute * MINUTE
    }

    fn reports(&self) -> Vec<Report> {
        self.reports.lock().unwrap().clone()
    }

    /// The ticks of the handled reports, in minutes since the start.
    fn minutes(&self) -> Vec<i64> {
        let mut minutes = self
            .reports()
            .iter()
            .map(|it| (it.time - self.start).num_minutes())
            .collect::<Vec<_>>();
        minutes.sort_unstable();
        minutes
    }
}
