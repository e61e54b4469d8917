//! Runs that do not end by themselves.

use postrider_patterns::{Schedule, Scheduler, Service, SubmitOptions, Task, schedule::Overlap};

use crate::schedules::{MINUTE, Report, Site, report};

fn stored(overlap: Overlap) -> Schedule {
    Schedule::every("report", MINUTE)
        .submit_with(SubmitOptions::default().stored(), report)
        .overlap(overlap)
}

#[tokio::test(start_paused = true)]
async fn ticks_go_on_after_the_previous_run_was_purged() {
    for overlap in [Overlap::Skip, Overlap::Wait] {
        let site = Site::without_worker();
        let _running = site.start(stored(overlap)).await;
        site.until(1).await;
        assert_eq!(site.transport.purge(Report::QUEUE).await.unwrap(), 1);
        let _worker = site.worker().store(&site.store).start(&site.transport).await.unwrap();
        site.until(5).await;
        assert!(site.minutes().ends_with(&[3, 4, 5]), "{:?}", site.minutes());
    }
}

#[tokio::test(start_paused = true)]
async fn a_run_that_holds_up_its_schedule_is_named() {
    for overlap in [Overlap::Skip, Overlap::Wait] {
        let site = Site::without_worker();
        let scheduler = Scheduler::new(&site.store).schedule(stored(overlap));
        let running =
            Service::new("reports", &site.transport).scheduler(scheduler).start().await.unwrap();
        site.until(3).await;
        let (problems, run) =
            (running.monitor().health().problems, site.info().await.last_run.unwrap());
        assert!(problems.iter().any(|it| it.message.contains(&run.id.to_string())), "{problems:?}");
        let _worker = site.worker().store(&site.store).start(&site.transport).await.unwrap();
        site.until(4).await;
        assert_eq!(running.monitor().health().problems, []);
    }
}
