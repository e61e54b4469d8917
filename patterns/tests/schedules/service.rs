//! The scheduler as a part of a service.

use postrider_patterns::{
    OutboxRelay, Schedule, Scheduler, Service,
    operations::Fleet,
    service::{ProblemKind, Severity},
};

use crate::schedules::{HOUR, MINUTE, Report, Site, actions::sagas, every, report};

fn service(site: &Site, schedule: Schedule) -> Service {
    Service::new("reports", &site.transport)
        .scheduler(Scheduler::new(&site.store).schedule(schedule))
}

#[tokio::test(start_paused = true)]
async fn counts_ticks_in_the_snapshot_beside_another_relay() {
    let site = Site::without_worker();
    let service = service(&site, every(MINUTE)).outbox(OutboxRelay::new(&site.store));
    let running = service.worker(site.worker()).start().await.unwrap();
    site.until(3).await;
    assert_eq!(site.minutes(), [1, 2, 3]);
    let snapshot = running.monitor().snapshot();
    let part = snapshot.parts.iter().find(|part| part.name == "scheduler").unwrap();
    assert_eq!((part.counters["acked"], &snapshot.problems[..]), (3, &[][..]));
    assert!(snapshot.sends.iter().any(|route| format!("{route:?}").contains("report")));
    assert!(running.stop().await.is_clean());
    assert_eq!(site.info().await.instances, 0);
}

#[tokio::test(start_paused = true)]
async fn starts_sagas_of_the_same_service() {
    let site = Site::without_worker();
    let sagas = sagas(&site);
    let schedule = Schedule::every("report", MINUTE).start_saga(&sagas, "close", report);
    let _running = service(&site, schedule).with_sagas(sagas).start().await.unwrap();
    site.until(2).await;
    assert_eq!(site.minutes(), [1, 2]);
}

#[tokio::test(start_paused = true)]
async fn a_failing_or_waiting_schedule_is_a_problem_of_a_ready_service() {
    let site = Site::without_worker();
    let broken = Schedule::every("report", MINUTE).submit(|_| -> Report { panic!("no template") });
    let old = service(&site, broken).start().await.unwrap();
    let new = service(&site, every(HOUR)).start().await.unwrap();
    site.until(1).await;
    for (running, severity, text) in
        [(&old, Severity::Degraded, "no template"), (&new, Severity::Notice, "runs as 'every 1m")]
    {
        let health = running.monitor().health();
        let [problem] = &health.problems[..] else { panic!("{:?}", health.problems) };
        assert_eq!((problem.kind, problem.severity), (ProblemKind::Schedule, severity));
        assert_eq!(problem.subject.as_deref(), Some("report"));
        assert!(health.is_ready() && problem.message.contains(text), "{problem:?}");
    }
    old.stop().await;
    site.until(2).await;
    assert_eq!(new.monitor().health().problems, []);
}

#[tokio::test(start_paused = true)]
async fn ticks_of_a_paused_part_are_missed() {
    let site = Site::new().await;
    let _running = service(&site, every(MINUTE)).start().await.unwrap();
    let fleet = Fleet::new(&site.transport);
    site.until(1).await;
    fleet.pause("reports", "scheduler").await.unwrap();
    site.until(4).await;
    assert_eq!(site.minutes(), [1]);
    assert!(site.info().await.notes()[0].starts_with("late"));
    fleet.resume("reports", "scheduler").await.unwrap();
    site.until(5).await;
    assert_eq!(site.minutes(), [1, 4, 5]);
    assert!(!site.info().await.is_late);
}

#[tokio::test(start_paused = true)]
async fn a_wrong_schedule_fails_in_the_plan() {
    let site = Site::without_worker();
    let error = service(&site, Schedule::every("report", HOUR)).plan().unwrap_err().to_string();
    assert!(error.contains("scheduler") && error.contains("report"), "{error}");
}
