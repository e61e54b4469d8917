//! Clocks that jump or differ.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, Ordering},
    },
    time::Duration,
};

use chrono::TimeDelta;
use postrider_core::{Env, ErrorKind, Transport};
use postrider_patterns::{
    Scheduler, Service, Store, SubmitOptions, WorkQueue,
    schedule::{Missed, RunningScheduler},
    service::ProblemKind,
    store::InMemoryStore,
};
use postrider_transport_inmemory::{Broker, InMemory};
use tokio::time::sleep;

use crate::schedules::{
    HOUR, MINUTE, Report, SECOND, Schedule, Site, every, report, server_store::Server,
};

const DAY: i64 = 24 * 60 * 60;

/// A site whose instances have clocks of their own.
struct Clocks {
    site: Site,
    /// By how many seconds the clock of the machine is wrong.
    error: Arc<AtomicI64>,
    right: Env,
}

impl Clocks {
    /// The broker and the store have the clock of the machine.
    async fn of_one_machine() -> Self {
        let (right, error) = (Env::simulated(1), Arc::<AtomicI64>::default());
        let (clock, seconds) = (right.clone(), Arc::clone(&error));
        let env = right.with_clock(move || {
            Some(clock.timestamp() + TimeDelta::seconds(seconds.load(Ordering::Relaxed)))
        });
        let site = Site::with_env(env);
        let site =
            Site { _worker: Some(site.worker().start(&site.transport).await.unwrap()), ..site };
        Self { site, error, right }
    }

    async fn be_wrong(&self, seconds: i64, time: Duration) {
        self.error.store(seconds, Ordering::Relaxed);
        sleep(time).await;
        self.error.store(0, Ordering::Relaxed);
    }

    /// The ticks of the last ten seconds that have run.
    fn recent(&self) -> usize {
        let now = self.right.timestamp();
        self.site.reports().iter().filter(|it| (now - 10 * SECOND..now).contains(&it.time)).count()
    }
}

/// Returns a transport of the site's tenant whose clock is wrong by `seconds`.
fn wrong_by(site: &Site, seconds: i64) -> Arc<dyn Transport> {
    let right = site.env.clone();
    let env = site.env.with_clock(move || Some(right.timestamp() + TimeDelta::seconds(seconds)));
    Arc::new(InMemory::connect_to(&Broker::new(env)).unwrap())
}

async fn start(store: &Arc<dyn Store>, transport: &Arc<dyn Transport>) -> RunningScheduler {
    Scheduler::new(store).schedule(every(SECOND)).start(transport).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn ticks_go_on_after_an_instance_whose_clock_was_ahead() {
    // A crash leaves a presence, whose instance may still be running.
    for (is_crash, recovery) in [(false, 2 * SECOND), (true, 35 * SECOND)] {
        let (site, is_dead) = (Site::new().await, Arc::new(AtomicBool::new(false)));
        let right = site.start_on(&site.database(|_| None), every(SECOND)).await;
        let switch = Arc::clone(&is_dead);
        let dying = site
            .database(move |_| switch.load(Ordering::Relaxed).then_some(ErrorKind::Unavailable));
        let instance = start(&dying, &wrong_by(&site, DAY)).await;
        sleep(2 * SECOND).await;
        is_dead.store(is_crash, Ordering::Relaxed);
        instance.stop(SECOND).await;
        sleep(recovery).await;
        let before = right.stats().acked;
        sleep(10 * SECOND).await;
        assert_eq!(right.stats().acked - before, 10, "crash: {is_crash}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_jump_forward_and_back_stops_no_schedule() {
    let clocks = Clocks::of_one_machine().await;
    let (site, stored) = (&clocks.site, SubmitOptions::default().stored());
    let scheduler = Scheduler::new(&site.database(|_| None)).schedule(every(SECOND));
    let hourly = Schedule::every("hourly", HOUR).submit_with(stored, report);
    let running = scheduler.schedule(hourly).start(&site.transport).await.unwrap();
    sleep(5 * SECOND).await;
    clocks.be_wrong(3_600, 2 * SECOND).await;
    sleep(13 * SECOND + SECOND / 2).await;
    assert_eq!(clocks.recent(), 10);

    // Its task has run early, and keeps its ID.
    running.schedules().pause("report").await.unwrap();
    sleep(2 * HOUR).await;
    let hourly = running.schedules().get("hourly").await.unwrap().unwrap();
    assert_eq!((hourly.problem, hourly.last_run.unwrap().time), (None, site.at(120)));
}

#[tokio::test(start_paused = true)]
async fn a_jump_back_and_forward_makes_up_for_nothing_that_has_run() {
    let clocks = Clocks::of_one_machine().await;
    let site = &clocks.site;
    let _running =
        site.start_on(&site.database(|_| None), every(MINUTE).missed(Missed::RunUpTo(1_000))).await;
    site.until(3).await;
    clocks.be_wrong(-DAY, 2 * SECOND).await;
    site.until(5).await;
    assert_eq!(site.minutes(), [1, 2, 3, 4, 5]);
}

#[tokio::test(start_paused = true)]
async fn a_jump_stops_no_schedule_that_was_set_at_run_time() {
    let clocks = Clocks::of_one_machine().await;
    let site = &clocks.site;
    let store = Server::without_clock(&site.store) as _;
    let running = Scheduler::new(&store).run_time_schedules().start(&site.transport).await.unwrap();
    let (queue, options) =
        (WorkQueue::new(&site.transport).await.unwrap(), SubmitOptions::default());
    let task = Report { time: site.start, id: String::new(), is_manual: false };
    running.schedules().set(&queue, Schedule::every("own", SECOND), &task, options).await.unwrap();
    clocks.be_wrong(DAY, 2 * SECOND).await;
    sleep(3 * SECOND).await;
    let before = running.stats().acked;
    sleep(10 * SECOND).await;
    assert_eq!(running.stats().acked - before, 10);
}

#[tokio::test(start_paused = true)]
async fn an_instance_with_a_slower_clock_reports_that_and_repeats_no_tick() {
    let site = Site::new().await;
    let _right = site.start_on(&site.database(|_| None), every(SECOND)).await;
    let scheduler = Scheduler::new(&site.database(|_| None)).schedule(every(SECOND));
    let slow =
        Service::new("reports", &wrong_by(&site, -DAY)).scheduler(scheduler).start().await.unwrap();
    site.until(2).await;
    let health = slow.monitor().health();
    assert!(
        health.parts.iter().all(|part| part.queue != "schedules" || part.stats.acked == 0),
        "{health:?}"
    );
    assert!(
        health.problems.iter().any(|it| it.message.contains("synchronise the clocks")),
        "{health:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn the_clock_of_the_database_decides_and_a_wrong_instance_says_so() {
    for (seconds, text) in [(DAY, "86400 seconds ahead of"), (-DAY, "86400 seconds behind")] {
        let site = Site::without_worker();
        let memory = Arc::new(InMemoryStore::new(site.env.clone())) as _;
        let store = Server::with_clock(&memory) as _;
        let (scheduler, transport) =
            (Scheduler::new(&store).schedule(every(MINUTE)), wrong_by(&site, seconds));
        let service =
            Service::new("reports", &transport).worker(site.worker()).scheduler(scheduler);
        let running = service.start().await.unwrap();
        site.until(2).await;
        assert_eq!(site.minutes(), [1, 2]);
        let health = running.monitor().health();
        let [problem] = &health.problems[..] else { panic!("{:?}", health.problems) };
        assert!(
            health.is_ready()
                && problem.kind == ProblemKind::Store
                && problem.message.contains(text),
            "{problem:?}"
        );
    }
}
