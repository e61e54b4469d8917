//! Listing, pausing and running schedules through the store.

use postrider_core::ErrorKind;
use postrider_patterns::schedule::{Missed, ScheduleState};

use crate::schedules::{HOUR, MINUTE, SECOND, Site, every};

#[tokio::test(start_paused = true)]
async fn lists_the_next_and_the_last_run() {
    let site = Site::new().await;
    let running = site.start(every(HOUR)).await;
    let listed = running.schedules().list().await.unwrap();
    assert!(matches!(&listed[..], [it] if it.name == "report" && it.last_run.is_none()));
    assert_eq!((listed[0].state, listed[0].next_run), (ScheduleState::Active, Some(site.at(60))));
    site.until(60).await;
    let info = site.info().await;
    let run = info.last_run.unwrap();
    assert_eq!((run.time, run.id.to_string()), (site.at(60), site.reports()[0].id.clone()));
    assert_eq!(info.next_run, Some(site.at(120)));
}

#[tokio::test(start_paused = true)]
async fn a_pause_outlasts_deploys_and_its_ticks_do_not_run() {
    let site = Site::new().await;
    let old = site.start(every(10 * MINUTE)).await;
    site.until(10).await;
    site.schedules().pause("report").await.unwrap();
    site.until(25).await;
    old.stop(SECOND).await;
    let _new = site.start(every(5 * MINUTE).missed(Missed::RunUpTo(9))).await;
    site.until(41).await;
    let info = site.info().await;
    assert_eq!((info.state, info.next_run), (ScheduleState::Paused, None));
    site.schedules().resume("report").await.unwrap();
    site.until(45).await;
    assert_eq!(site.minutes(), [10, 45]);
}

#[tokio::test(start_paused = true)]
async fn resuming_a_schedule_that_is_not_paused_loses_no_tick() {
    let site = Site::new().await;
    site.start(every(10 * MINUTE)).await.stop(SECOND).await;
    site.until(12).await;
    site.schedules().resume("report").await.unwrap();
    let _running = site.start(every(10 * MINUTE)).await;
    site.until(13).await;
    assert_eq!(site.minutes(), [10]);
}

#[tokio::test(start_paused = true)]
async fn runs_once_on_request_also_while_paused() {
    let (site, polled) = (Site::new().await, |site: &Site| site.database(|_| None));
    let _instances =
        [site.start(every(HOUR)).await, site.start_on(&polled(&site), every(HOUR)).await];
    let schedules = site.schedules();
    schedules.pause("report").await.unwrap();
    let id = schedules.run_now("report").await.unwrap();
    assert_eq!(schedules.run_now("report").await.unwrap(), id);
    site.until(0).await;
    let reports = site.reports();
    assert!(matches!(&reports[..], [it] if it.is_manual && it.id == id.to_string()), "{reports:?}");
    schedules.resume("report").await.unwrap();
    site.until(60).await;
    assert_eq!(site.minutes(), [0, 60]);
}

#[tokio::test(start_paused = true)]
async fn refuses_unknown_schedules_and_runs_without_an_instance() {
    let site = Site::new().await;
    site.start(every(HOUR)).await.stop(SECOND).await;
    let schedules = site.schedules();
    assert_eq!(schedules.run_now("report").await.unwrap_err().kind(), ErrorKind::Rejected);
    for name in ["repo", "", "\0", &"n".repeat(2_000)] {
        assert_eq!(schedules.get(name).await.unwrap(), None);
        assert_eq!(schedules.pause(name).await.unwrap_err().kind(), ErrorKind::NotFound);
        assert_eq!(schedules.run_now(name).await.unwrap_err().kind(), ErrorKind::NotFound);
    }
}
