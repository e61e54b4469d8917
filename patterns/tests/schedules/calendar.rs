//! Running cron schedules through changes of the clocks.

use chrono::{DateTime, Utc};
use postrider_patterns::Schedule;
use tokio::time::sleep;

use crate::schedules::{HOUR, SECOND, Site, report};

#[tokio::test(start_paused = true)]
async fn a_daily_job_runs_once_on_each_day_of_a_year() {
    let site = Site::new().await;
    let nightly =
        Schedule::cron("report", "30 2 * * *").time_zone("Europe/Berlin").submit(|tick| {
            assert!(["02:30", "03:00"].contains(&&*tick.local_time.format("%H:%M").to_string()));
            report(tick)
        });
    let _instances = [site.start(nightly.clone()).await, site.start(nightly).await];
    sleep(365 * 24 * HOUR).await;
    let times = site.reports().iter().map(|it| it.time).collect::<Vec<_>>();
    assert_eq!(times.len(), 365);
    assert!(times.windows(2).all(|it| it[0].date_naive().succ_opt() == Some(it[1].date_naive())));
    for night in ["2026-03-29T01:00:00Z", "2026-10-25T00:30:00Z"] {
        assert!(times.contains(&night.parse::<DateTime<Utc>>().unwrap()), "{night}");
    }
    let lease = site.store.item("postrider.relay//", "").await.unwrap().unwrap();
    assert!(lease.due.unwrap() < site.env.timestamp() - HOUR, "the relay does not rest");
}

#[tokio::test(start_paused = true)]
async fn moving_a_daily_job_to_a_time_that_has_passed_does_not_run_it_again() {
    for (expression, zone) in [("0 3 * * *", "UTC"), ("0 2 * * *", "Atlantic/Azores")] {
        let site = Site::new().await;
        let old = site.start(Schedule::cron("report", "0 2 * * *").submit(report)).await;
        let new = Schedule::cron("report", expression).time_zone(zone).submit(report);
        let _new = site.start(new).await;
        site.until(12 * 60).await;
        old.stop(SECOND).await;
        site.until(30 * 60).await;
        assert_eq!(site.minutes(), [2 * 60, 27 * 60]);
    }
}
