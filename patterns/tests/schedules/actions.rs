//! Events, sagas and stored tasks, and runs that overlap.

use std::sync::{Arc, Mutex};

use postrider_patterns::{
    Event, EventBus, HandlerError, Limit, RunningSagas, Saga, Sagas, Schedule, Store, StoredStatus,
    SubmitOptions, Subscription, Tasks, Worker,
    schedule::{Overlap, SkipReason},
    store::InMemoryStore,
};
use serde::{Deserialize, Serialize};

use crate::schedules::{HOUR, MINUTE, Report, SECOND, Site, report};

#[derive(Serialize, Deserialize)]
struct HourEnded(Report);

impl Event for HourEnded {
    const TYPE: &'static str = "hour.ended";
}

fn hourly_event() -> Schedule {
    Schedule::every("report", HOUR).publish(|tick| HourEnded(report(tick)))
}

#[tokio::test(start_paused = true)]
async fn publishes_events_with_the_id_of_the_tick() {
    let site = Site::without_worker();
    let reports = Arc::clone(&site.reports);
    let subscription =
        Subscription::durable("clock", "hours").on(move |event: HourEnded, context| {
            assert_eq!(context.message_id(), Some(&*event.0.id));
            reports.lock().unwrap().push(event.0);
            async { Ok(()) }
        });
    let bus = EventBus::new(&site.transport).await.unwrap();
    let _subscription = bus.subscribe(subscription).await.unwrap();
    let _running = site.start(hourly_event()).await;
    site.until(120).await;
    assert_eq!(site.minutes(), [60, 120]);
}

/// The saga `close` takes two and a half minutes.
pub(crate) fn sagas(site: &Site) -> Sagas {
    let reports = Arc::clone(&site.reports);
    let close = async |saga: Saga, report: Report, reports: Arc<Mutex<Vec<Report>>>| {
        assert_eq!(saga.id(), report.id);
        let record = move |_| async move {
            reports.lock().unwrap().push(report);
            Ok(())
        };
        saga.run("record", record).await?;
        saga.sleep(5 * MINUTE / 2).await;
        Ok::<_, HandlerError>(())
    };
    Sagas::new(&site.transport, &site.store)
        .on("close", move |saga, report| close(saga, report, Arc::clone(&reports)))
}

async fn overlapping_sagas(policy: Overlap) -> (Site, Vec<i64>) {
    let site = Site::without_worker();
    let sagas = sagas(&site).start().await.unwrap();
    let schedule = Schedule::every("report", MINUTE).start_saga(&sagas, "close", report);
    let _instances = [
        site.start(schedule.clone().overlap(policy)).await,
        site.start(schedule.overlap(policy)).await,
    ];
    site.until(7).await;
    let minutes = site.minutes();
    (site, minutes)
}

#[tokio::test(start_paused = true)]
async fn sagas_overlap_by_default() {
    assert_eq!(overlapping_sagas(Overlap::default()).await.1, [1, 2, 3, 4, 5, 6, 7]);
}

#[tokio::test(start_paused = true)]
async fn skips_ticks_while_the_previous_saga_runs() {
    let (site, minutes) = overlapping_sagas(Overlap::Skip).await;
    assert_eq!(minutes, [1, 4, 7]);
    let skip = site.info().await.last_skip.unwrap();
    assert_eq!((skip.time, skip.reason), (site.at(6), SkipReason::Overlap));
}

#[tokio::test(start_paused = true)]
async fn the_latest_tick_waits_for_the_previous_saga() {
    assert_eq!(overlapping_sagas(Overlap::Wait).await.1, [1, 3, 6]);
}

fn stored_task() -> Schedule {
    Schedule::every("report", MINUTE).submit_with(SubmitOptions::default().stored(), report)
}

#[tokio::test(start_paused = true)]
async fn skips_ticks_while_the_previous_stored_task_waits_in_its_queue() {
    let site = Site::without_worker();
    let _running = site.start(stored_task().overlap(Overlap::Skip)).await;
    site.until(3).await;
    let _worker = site.worker().store(&site.store).start(&site.transport).await.unwrap();
    site.until(5).await;
    assert_eq!(site.minutes(), [1, 4, 5]);
    let id = site.info().await.last_run.unwrap().id.to_string().into();
    assert_eq!(Tasks::new(&site.store).get(&id).await.unwrap().unwrap().status, StoredStatus::Done);
}

#[tokio::test(start_paused = true)]
async fn a_task_that_expires_before_any_worker_has_started_is_finished() {
    let site = Site::without_worker();
    let options = SubmitOptions::default().stored().with_ttl(MINUTE / 2);
    let schedule =
        Schedule::every("report", MINUTE).submit_with(options, report).overlap(Overlap::Skip);
    let first = site.start(schedule.clone()).await;
    site.until(2).await;
    assert_eq!(site.info().await.last_run.unwrap().time, site.at(2));
    first.stop(SECOND).await;
    // This task expires while no instance runs.
    tokio::time::sleep(MINUTE / 2).await;
    let _second = site.start(schedule).await;
    site.until(3).await;
    assert_eq!(site.info().await.last_run.unwrap().time, site.at(3));
}

#[tokio::test(start_paused = true)]
async fn manual_runs_hide_no_unfinished_run() {
    for unfinished in 0..3 {
        let site = Site::without_worker();
        let running = site.start(stored_task().overlap(Overlap::Skip)).await;
        site.until(1).await;
        let mut ids = vec![site.info().await.last_run.unwrap().id];
        for _ in 0..2 {
            ids.push(site.schedules().run_now("report").await.unwrap());
            tokio::time::sleep(5 * SECOND).await;
        }
        let tasks = Tasks::new(&site.store);
        let last = ids.remove(unfinished);
        for id in ids {
            tasks.cancel(&id.to_string().into()).await.unwrap();
        }
        site.until(3).await;
        assert_eq!(running.stats().acked, 3, "run {unfinished}");
        tasks.cancel(&last.to_string().into()).await.unwrap();
        site.until(4).await;
        assert_eq!(running.stats().acked, 4, "run {unfinished}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_postponed_task_is_unfinished_until_it_is_cancelled() {
    let site = Site::without_worker();
    let worker =
        Worker::new("report").on(|_: Report, _| async { Err(HandlerError::postpone(HOUR)) });
    let _worker = worker.store(&site.store).start(&site.transport).await.unwrap();
    let running = site.start(stored_task().overlap(Overlap::Wait)).await;
    site.until(5).await;
    let first = site.info().await.last_run.unwrap();
    assert_eq!(first.time, site.at(1));
    Tasks::new(&site.store).cancel(&first.id.to_string().into()).await.unwrap();
    tokio::time::sleep(MINUTE / 2).await;
    assert_eq!((site.info().await.last_run.unwrap().time, running.stats().acked), (site.at(5), 2));
}

#[tokio::test(start_paused = true)]
async fn a_task_that_waits_for_a_limit_is_unfinished() {
    let site = Site::without_worker();
    let worker = site.worker().store(&site.store).limit(Limit::per(1, 7 * MINUTE / 2));
    let _worker = worker.start(&site.transport).await.unwrap();
    let running = site.start(stored_task().overlap(Overlap::Skip)).await;
    site.until(4).await;
    assert_eq!((site.minutes(), running.stats().acked), (vec![1], 2));
    site.until(5).await;
    assert_eq!((site.minutes(), running.stats().acked), (vec![1, 2], 3));
}

#[tokio::test(start_paused = true)]
async fn refuses_sagas_that_could_not_run_and_events_that_should_not_overlap() {
    let site = Site::without_worker();
    let hourly = || Schedule::every("report", HOUR);
    let (unstarted, running) = (sagas(&site), sagas(&site).start().await.unwrap());
    let other_store: Arc<dyn Store> = Arc::new(InMemoryStore::new(site.env.clone()));
    let elsewhere: RunningSagas = Sagas::new(&site.transport, &other_store).start().await.unwrap();
    for (schedule, expected) in [
        (hourly().start_saga(&unstarted, "close", report), "start the sagas before"),
        (hourly().start_saga(&running, "clse", report), "no saga function 'clse'"),
        (hourly().start_saga(&elsewhere, "close", report), "the same store"),
        (hourly_event().overlap(Overlap::Wait), "an event has no end"),
    ] {
        let refusal = site.refusal(schedule).await;
        assert!(refusal.contains(expected) && refusal.contains("report"), "{refusal}");
    }
}
