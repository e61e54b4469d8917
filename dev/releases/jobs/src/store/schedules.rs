//! A schedule with runs and skipped ticks, and a paused one with a requested run.

use std::{sync::Arc, time::Duration};

use chrono::{DateTime, Utc};
use postrider::{
    Context, Schedule, Scheduler, Schedules, Store, SubmitOptions, Task, Tasks, Transport, Worker,
    core::Env,
    schedule::{Overlap, ScheduleInfo},
    work_queue::TaskQuery,
};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use super::{broker, tenant, with_tenant};
use crate::support::{TIMEOUT, wait_until};

#[derive(Serialize, Deserialize)]
struct Report(DateTime<Utc>);

impl Task for Report {
    const TYPE: &'static str = "report";
}

fn frequent() -> Schedule {
    Schedule::every("frequent", Duration::from_millis(200))
        .submit_with(SubmitOptions::default().stored(), |tick| Report(tick.time))
        .overlap(Overlap::Skip)
}

fn leap_day() -> Schedule {
    let schedule = Schedule::cron("leap day", "0 2 29 2 *").time_zone("Europe/Berlin");
    schedule.submit(|tick| Report(tick.time))
}

async fn wait_for(schedules: &Schedules, name: &str, condition: fn(ScheduleInfo) -> bool) {
    let holds = async || schedules.get(name).await.unwrap().is_some_and(condition);
    wait_until(&format!("the schedule '{name}' has changed"), holds).await;
}

/// Without a worker, the first run never ends. So later ticks are skipped, and a manual run overtakes it.
pub(super) async fn write_history(store: &Arc<dyn Store>) {
    // The clock starts on 2026-01-01, so the next tick is due whenever it is read.
    let transport = with_tenant(broker(Env::simulated(1)));
    let running = Scheduler::new(store).schedule(frequent()).start(&transport).await.unwrap();
    let schedules = running.schedules();
    wait_for(schedules, "frequent", |it| it.last_run.is_some() && it.last_skip.is_some()).await;
    schedules.run_now("frequent").await.unwrap();
    wait_for(schedules, "frequent", |it| it.last_run.is_some_and(|run| run.is_manual)).await;
    wait_until("the outbox is empty", async || store.messages(0, 1).await.unwrap().is_empty())
        .await;
    running.stop(TIMEOUT).await;
}

pub(super) async fn start(store: Arc<dyn Store>) {
    let transport = with_tenant(broker(Env::system()));
    let running = Scheduler::new(&store).schedule(leap_day()).start(&transport).await.unwrap();
    wait_for(running.schedules(), "leap day", |it| it.instances == 1 && it.next_run.is_some())
        .await;
    running.schedules().pause("leap day").await.unwrap();
}

/// The instance of [`start`] counts as running for a minute after its crash.
pub(super) async fn request_run(store: &Arc<dyn Store>) {
    Schedules::new(store, tenant()).run_now("leap day").await.unwrap();
}

pub(super) async fn resume(store: &Arc<dyn Store>, transport: &Arc<dyn Transport>) {
    let listed = Schedules::new(store, tenant()).list().await.unwrap();
    let [often, rare] = &*listed else { panic!("expected two schedules: {listed:#?}") };
    // With another text, instances of two versions would not share the ticks.
    assert_eq!(often.definition.to_string(), "every 200ms, task report");
    assert_eq!(rare.definition.to_string(), "0 2 29 2 * (Europe/Berlin), task report");
    let (run, skip) = (often.last_run.as_ref().unwrap(), often.last_skip.as_ref().unwrap());
    for time in [run.time, run.committed_at, skip.time] {
        assert!(time.to_rfc3339().starts_with("2026-01-01T00:"), "{often:#?}");
    }
    assert!(run.is_manual && !often.is_paused && rare.is_paused, "{listed:#?}");
    let requested = rare.requested_run.expect("a requested run").to_string();

    let tasks = Tasks::new(store);
    let lost = tasks.list(&TaskQuery::default().with_queue("report")).await.unwrap().tasks;
    assert_eq!(lost.len(), 2, "{lost:#?}");
    for task in lost {
        tasks.cancel(&task.id).await.unwrap();
    }
    let (sender, mut handled) = mpsc::unbounded_channel();
    let worker = Worker::new("report").store(store).on(move |_: Report, context: Context| {
        sender.send(context.message_id().unwrap().to_owned()).unwrap();
        async { Ok(()) }
    });
    let worker = worker.start(transport).await.unwrap();
    let scheduler = Scheduler::new(store).schedule(frequent()).schedule(leap_day());
    let scheduler = scheduler.start(transport).await.unwrap();
    wait_for(scheduler.schedules(), "frequent", |it| it.last_run.is_some_and(|run| !run.is_manual))
        .await;
    let has_run = async { while handled.recv().await.unwrap() != requested {} };
    tokio::time::timeout(TIMEOUT, has_run).await.expect("the requested run");
    scheduler.stop(TIMEOUT).await;
    worker.stop(TIMEOUT).await;
}
