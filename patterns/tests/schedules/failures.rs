//! Schedules whose ticks cannot be committed or published.

use std::collections::BTreeMap;

use postrider_core::ErrorKind;
use postrider_patterns::{
    Changes, Codec, Defaults, Event, Schedule, Scheduler,
    schedule::{Missed, ScheduleState},
    store::ItemChange,
};
use serde::{Deserialize, Serialize};

use crate::schedules::{HOUR, MINUTE, Report, SECOND, Site, every};

#[tokio::test(start_paused = true)]
async fn a_panic_stops_no_other_schedule_and_a_fixed_release_runs_the_tick() {
    let site = Site::new().await;
    let broken = Schedule::every("report", HOUR).submit(|_| -> Report { panic!("no template") });
    let other = Schedule::every("other", 45 * MINUTE).submit(crate::schedules::report);
    let scheduler = Scheduler::new(&site.store).schedule(broken).schedule(other);
    let old = scheduler.start(&site.transport).await.unwrap();
    site.until(100).await;
    let info = site.info().await;
    assert_eq!(info.state, ScheduleState::Failing);
    assert_eq!(info.problem.unwrap(), "its function panicked: no template");
    assert!((2..20).contains(&old.stats().retried), "{:?}", old.stats());

    let _new = site.start(every(HOUR)).await;
    site.until(101).await;
    assert_eq!(site.minutes(), [45, 60, 90]);
    assert_eq!(site.info().await.state, ScheduleState::Active);
}

/// JSON has no keys that are pairs.
#[derive(Serialize, Deserialize)]
struct Grid(BTreeMap<(u8, u8), u8>);

impl Event for Grid {
    const TYPE: &'static str = "grid";
}

#[tokio::test(start_paused = true)]
async fn a_manual_run_that_cannot_be_encoded_is_reported_and_not_repeated() {
    let site = Site::without_worker();
    let json = Defaults::new().codec(Codec::Json).on(&site.transport);
    let grid = Schedule::every("report", HOUR).publish(|_| Grid([((0, 0), 0)].into()));
    let running = Scheduler::new(&site.store).schedule(grid).start(&json).await.unwrap();
    running.schedules().run_now("report").await.unwrap();
    site.until(10).await;
    let info = site.info().await;
    assert!(info.problem.as_ref().is_some_and(|it| it.contains("encode")), "{info:?}");
    assert_eq!((info.requested_run, running.stats().retried), (None, 1));
}

#[tokio::test(start_paused = true)]
async fn leaves_the_record_of_a_newer_release_alone() {
    let site = Site::new().await;
    let newer = ItemChange::put("postrider.schedule", "%2F/report", r#"{"format": 2}"#);
    site.store.commit(Changes::new().item(newer)).await.unwrap();
    let _running = site.start(every(MINUTE)).await;
    site.until(3).await;
    assert!(site.info().await.problem.unwrap().contains("newer release"));
    assert_eq!(site.schedules().pause("report").await.unwrap_err().kind(), ErrorKind::Unsupported);
    assert!(site.minutes().is_empty());
}

#[tokio::test(start_paused = true)]
async fn continues_a_record_of_the_first_format() {
    let site = Site::new().await;
    let record = r#"{"format": 1, "definition": {"timing": "every 1h", "time_zone": null, "action": "task report"},
        "handled": "2025-12-31T22:00:00Z", "next": "2025-12-31T23:00:00Z", "is_paused": false}"#;
    let item = ItemChange::put("postrider.schedule", "%2F/report", record);
    site.store.commit(Changes::new().item(item)).await.unwrap();
    let _running = site.start(every(HOUR).missed(Missed::RunUpTo(9))).await;
    site.until(1).await;
    assert_eq!(site.minutes(), [-60, 0]);
}

#[tokio::test(start_paused = true)]
async fn ticks_during_an_outage_of_the_broker_arrive_after_it() {
    let site = Site::new().await;
    let _running = site.start(every(MINUTE)).await;
    site.broker.stop();
    site.until(15).await;
    site.broker.start();
    site.until(17).await;
    let mut minutes = site.minutes();
    minutes.dedup();
    assert_eq!(minutes, (1..=17).collect::<Vec<_>>());
}

#[tokio::test(start_paused = true)]
async fn tasks_wait_for_a_worker_that_starts_much_later() {
    let site = Site::without_worker();
    let running = site.start(every(HOUR)).await;
    site.until(150).await;
    running.stop(SECOND).await;
    let _worker = site.worker().start(&site.transport).await.unwrap();
    site.until(151).await;
    assert_eq!(site.minutes(), [60, 120]);
}
