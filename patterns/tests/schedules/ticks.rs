//! Each tick once, and the ticks of a downtime.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use postrider_core::{Env, ErrorKind};
use postrider_patterns::{
    Defaults, Naming, Schedule, Scheduler, Schedules, SubmitOptions,
    schedule::{Missed, Overlap, SkipReason},
    store::{Tenant, Tenants},
};

use crate::schedules::{HOUR, MINUTE, SECOND, Site, every, report, test_store::Point};

#[tokio::test(start_paused = true)]
async fn three_instances_commit_each_tick_once() {
    let site = Site::new().await;
    let mut instances = Vec::new();
    for _ in 0..3 {
        instances.push(site.start_on(&site.database(|_| None), every(MINUTE)).await);
    }
    site.until(10).await;
    assert_eq!(site.minutes(), (1..=10).collect::<Vec<_>>());
    assert_eq!(instances.iter().map(|it| it.stats().acked).sum::<u64>(), 10);
    assert!(instances.iter().all(|it| it.stats().retried == 0), "a lost race is no failure");
    assert_eq!(site.info().await.instances, 3);
}

#[tokio::test(start_paused = true)]
async fn commits_each_tick_once_while_commits_fail_or_end_unknown() {
    let (site, random) = (Site::new().await, Env::simulated(5));
    let fault = move |point| {
        let kind =
            if point == Point::AfterCommit { ErrorKind::Unknown } else { ErrorKind::Unavailable };
        random.random().is_multiple_of(4).then_some(kind)
    };
    let schedule = every(MINUTE).missed(Missed::RunUpTo(100));
    let _instances = [
        site.start_on(&site.database(fault.clone()), schedule.clone()).await,
        site.start_on(&site.database(fault), schedule).await,
    ];
    // Keeps each committed message in the outbox.
    site.broker.raise_alarm("test");
    site.until(20).await;
    assert_eq!(site.store.messages(0, 100).await.unwrap().len(), 20);
    assert_eq!(site.info().await.problem, None);
    site.broker.clear_alarm();
    site.until(25).await;
    assert!(BTreeSet::from_iter(site.minutes()).is_superset(&(1..=20).collect()));
}

#[tokio::test(start_paused = true)]
async fn ids_of_ticks_stay_the_same_in_all_releases() {
    let site = Site::new().await;
    let _running = site.start(every(MINUTE)).await;
    site.until(1).await;
    assert_eq!(site.reports()[0].id, "04f3d189-0a3f-898b-b7d8-d25c6137bf6d");
}

/// Returns the ticks around a downtime from minute 10 to `restart`.
async fn after_downtime(policy: Missed, restart: u32) -> (Site, Vec<i64>) {
    let (site, schedule) = (Site::new().await, every(10 * MINUTE).missed(policy));
    let running = site.start(schedule.clone()).await;
    site.until(10).await;
    running.stop(SECOND).await;
    site.until(restart).await;
    let _running = site.start(schedule).await;
    site.until(60).await;
    let minutes = site.minutes();
    (site, minutes)
}

#[tokio::test(start_paused = true)]
async fn makes_up_for_a_downtime_with_one_run_by_default() {
    let (site, minutes) = after_downtime(Missed::default(), 55).await;
    assert_eq!(minutes, [10, 50, 60]);
    let skip = site.info().await.last_skip.unwrap();
    assert_eq!((skip.time, skip.reason), (site.at(20), SkipReason::Missed));
}

#[tokio::test(start_paused = true)]
async fn skips_missed_ticks_but_not_one_that_is_seconds_late() {
    assert_eq!(after_downtime(Missed::Skip, 51).await.1, [10, 60]);
    assert_eq!(after_downtime(Missed::Skip, 50).await.1, [10, 50, 60]);
}

#[tokio::test(start_paused = true)]
async fn runs_the_latest_missed_ticks_up_to_a_limit() {
    assert_eq!(after_downtime(Missed::RunUpTo(2), 55).await.1, [10, 40, 50, 60]);
    let (site, minutes) = after_downtime(Missed::RunUpTo(4), 55).await;
    assert_eq!(minutes, [10, 20, 30, 40, 50, 60]);
    assert_eq!(site.info().await.last_skip, None);
}

#[tokio::test(start_paused = true)]
async fn catches_up_with_hundreds_of_ticks() {
    let (site, schedule) = (Site::new().await, every(MINUTE).missed(Missed::RunUpTo(1_000)));
    site.start(schedule.clone()).await.stop(SECOND).await;
    site.until(250).await;
    let _running = site.start(schedule).await;
    site.until(251).await;
    assert_eq!(site.minutes(), (1..=251).collect::<Vec<_>>());
}

#[tokio::test(start_paused = true)]
async fn starts_during_an_outage_of_the_store_and_continues_after_another() {
    let (site, is_down) = (Site::new().await, Arc::new(AtomicBool::new(true)));
    let switch = Arc::clone(&is_down);
    let database =
        site.database(move |_| switch.load(Ordering::Relaxed).then_some(ErrorKind::Unavailable));
    let running = site.start_on(&database, every(MINUTE)).await;
    for (minute, goes_down) in [(1, false), (3, true), (6, false)] {
        site.until(minute).await;
        is_down.store(goes_down, Ordering::Relaxed);
    }
    site.until(7).await;
    assert_eq!(site.minutes(), [2, 3, 6, 7]);
    assert_eq!((running.stats().retried, site.info().await.problem), (0, None));
}

#[tokio::test(start_paused = true)]
async fn tenants_have_their_own_schedules_and_can_hand_them_over() {
    let site = Site::new().await;
    let staging =
        Defaults::new().naming(Naming::default().prefixed("staging.")).on(&site.transport);
    let _worker = site.worker().start(&staging).await.unwrap();
    let start = async |transport| {
        Scheduler::new(&site.store).schedule(every(MINUTE)).start(transport).await.unwrap()
    };
    let instances = [start(&site.transport).await, start(&staging).await];
    site.until(1).await;
    let reports = site.reports();
    assert!(matches!(&reports[..], [one, other] if one.id != other.id), "{reports:?}");
    for instance in instances {
        instance.stop(SECOND).await;
    }

    let (old, new) = (Tenant::of(&site.transport), Tenant::named("billing"));
    site.schedules().pause("report").await.unwrap();
    for from in [old, Tenant::of(&staging)] {
        Tenants::new(&site.store).reassign(&from, &new).await.unwrap();
    }
    let all = Schedules::list_all(&site.store).await.unwrap();
    assert!(matches!(&all[..], [moved] if moved.tenant == new && moved.is_paused), "{all:?}");
}

#[tokio::test(start_paused = true)]
async fn mistakes_fail_at_the_start() {
    let site = Site::without_worker();
    let at = SubmitOptions::default().at(site.start);
    for (schedule, expected) in [
        (every(Duration::ZERO), "the interval must be"),
        (every(Duration::from_micros(1_500)), "whole milliseconds"),
        (every(Duration::MAX), "10 years"),
        (Schedule::every("report", HOUR), "exactly one of"),
        (every(HOUR).submit(report), "exactly one of"),
        (Schedule::every("", HOUR).submit(report), "the name must"),
        (Schedule::every("a\0", HOUR).submit(report), "control characters"),
        (Schedule::every("n".repeat(201), HOUR).submit(report), "200 bytes"),
        (every(HOUR).missed(Missed::RunUpTo(0)), "1 to 10000"),
        (every(HOUR).missed(Missed::RunUpTo(usize::MAX)), "1 to 10000"),
        (every(HOUR).overlap(Overlap::Skip), "SubmitOptions::stored"),
        (Schedule::every("report", HOUR).submit_with(at, report), "use a delay"),
    ] {
        let refusal = site.refusal(schedule).await;
        assert!(refusal.contains(expected), "{refusal}");
    }
    let twice = Scheduler::new(&site.store).schedule(every(HOUR)).schedule(every(MINUTE));
    let error = twice.start(&site.transport).await.unwrap_err();
    assert!(error.to_string().contains("two schedules have the name 'report'"), "{error}");
    assert_eq!(site.schedules().list().await.unwrap(), []);
}
