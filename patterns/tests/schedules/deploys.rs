//! Releases that define a schedule differently.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use postrider_core::{Env, ErrorKind};
use postrider_patterns::{
    Scheduler,
    schedule::{Missed, ScheduleState},
};
use postrider_transport_inmemory::InMemory;

use crate::schedules::{HOUR, MINUTE, SECOND, Site, every};

#[tokio::test(start_paused = true)]
async fn the_old_definition_runs_until_its_last_instance_stops() {
    let site = Site::new().await;
    let old = [site.start(every(10 * MINUTE)).await, site.start(every(10 * MINUTE)).await];
    let _new = site.start(every(8 * MINUTE).missed(Missed::RunUpTo(9))).await;
    site.until(15).await;
    let [first, last] = old;
    first.stop(SECOND).await;
    site.until(25).await;
    let info = site.info().await;
    assert_eq!((&*info.definition.timing, info.instances), ("every 10m", 1));
    assert_eq!(info.waiting_definitions[0].to_string(), "every 8m, task report");
    assert_eq!(site.minutes(), [10, 20]);

    last.stop(SECOND).await;
    site.until(40).await;
    assert_eq!(site.minutes(), [10, 20, 32, 40]);
    assert_eq!(site.info().await.waiting_definitions, []);
}

#[tokio::test(start_paused = true)]
async fn instances_with_different_definitions_do_not_take_turns_writing() {
    let site = Site::new().await;
    let _old = site.start_on(&site.database(|_| None), every(HOUR)).await;
    let _new = site.start_on(&site.database(|_| None), every(MINUTE)).await;
    site.until(5).await;
    let item = site.store.item("postrider.schedule", "%2F/report").await.unwrap().unwrap();
    assert_eq!((item.version, site.minutes()), (1, Vec::new()));
}

#[tokio::test(start_paused = true)]
async fn a_new_definition_takes_over_a_minute_after_a_crash() {
    let (site, is_dead) = (Site::new().await, Arc::new(AtomicBool::new(false)));
    let switch = Arc::clone(&is_dead);
    let dying =
        site.database(move |_| switch.load(Ordering::Relaxed).then_some(ErrorKind::Unavailable));
    let _old = site.start_on(&dying, every(HOUR)).await;
    let _new = site.start_on(&site.database(|_| None), every(MINUTE)).await;
    site.until(2).await;
    is_dead.store(true, Ordering::Relaxed);
    site.until(5).await;
    // It was only cut off, and finds the other definition in force.
    is_dead.store(false, Ordering::Relaxed);
    site.until(6).await;
    assert_eq!(site.minutes(), [4, 5, 6]);
    assert_eq!(site.info().await.waiting_definitions[0].timing, "every 1h");
}

#[tokio::test(start_paused = true)]
async fn a_new_definition_makes_up_only_for_the_time_that_the_old_one_has_left_undone() {
    let site = Site::new().await;
    let old = site.start(every(10 * MINUTE)).await;
    site.until(12).await;
    old.stop(SECOND).await;
    site.until(26).await;
    let _new = site.start(every(5 * MINUTE).missed(Missed::RunUpTo(9))).await;
    site.until(30).await;
    assert_eq!(site.minutes(), [10, 20, 25, 30]);
}

#[tokio::test(start_paused = true)]
async fn a_removed_schedule_stops_with_its_last_instance_and_can_return() {
    let site = Site::new().await;
    let old = site.start(every(10 * MINUTE)).await;
    site.until(10).await;
    let refused = site.schedules().remove("report").await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Rejected);
    drop(old);
    site.until(35).await;
    let info = site.info().await;
    assert_eq!((info.state, info.next_run), (ScheduleState::Undefined, None));

    site.schedules().remove("report").await.unwrap();
    assert_eq!(site.schedules().list().await.unwrap(), []);
    let _again = site.start(every(10 * MINUTE)).await;
    site.until(40).await;
    assert_eq!(site.minutes(), [10, 40]);
    assert_eq!(site.store.count_items("postrider.scheduler").await.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn an_instance_with_a_slow_clock_repeats_no_tick() {
    let site = Site::new().await;
    tokio::time::sleep(20 * SECOND).await;
    let slow = Arc::new(InMemory::connect_with("memory://", Env::simulated(2)).unwrap()) as _;
    let old = site.start(every(10 * MINUTE)).await;
    site.until(10).await;
    old.stop(SECOND).await;
    site.schedules().remove("report").await.unwrap();
    let _new = Scheduler::new(&site.store).schedule(every(5 * MINUTE)).start(&slow).await.unwrap();
    assert_eq!(site.info().await.next_run, Some(site.at(15)));
}

#[tokio::test(start_paused = true)]
async fn random_deploys_and_rollbacks_repeat_no_tick() {
    let (site, random) = (Site::new().await, Env::simulated(3));
    let mut instances = Vec::new();
    for minute in 1..300 {
        let interval = MINUTE * [1, 2, 4][usize::try_from(random.random() % 3).unwrap()];
        if instances.len() < 3 && random.random().is_multiple_of(2) {
            instances.push(site.start(every(interval).missed(Missed::RunUpTo(9))).await);
        } else if !instances.is_empty() {
            drop(instances.remove(usize::try_from(random.random() % 6).unwrap() % instances.len()));
        }
        site.until(minute).await;
    }
    let minutes = site.minutes();
    assert!(minutes.len() > 75, "{minutes:?}");
    // All definitions have the multiples of 4.
    assert!(minutes.windows(2).all(|it| (1..=4).contains(&(it[1] - it[0]))), "{minutes:?}");
}
