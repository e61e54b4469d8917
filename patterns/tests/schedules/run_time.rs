//! Schedules that are set at run time.

use std::{sync::Arc, time::Duration};

use postrider_core::{ErrorKind, Result};
use postrider_patterns::{
    Defaults, Naming, Schedule, Scheduler, Service, Store, SubmitOptions, Task, WorkQueue,
    operations::Fleet,
    schedule::{Missed, Overlap, RunningScheduler, ScheduleState},
    store::{Tenant, Tenants},
};
use tokio::time::sleep;

use crate::schedules::{HOUR, MINUTE, Report, SECOND, Site, every, server_store::Server};

impl Site {
    async fn run_time_scheduler(&self) -> RunningScheduler {
        Scheduler::new(&self.store).run_time_schedules().start(&self.transport).await.unwrap()
    }

    async fn try_set(&self, schedule: Schedule, text: &str, options: SubmitOptions) -> Result<()> {
        let queue = WorkQueue::new(&self.transport).await?;
        let task = Report { time: self.start, id: text.to_owned(), is_manual: false };
        self.schedules().set(&queue, schedule, &task, options).await
    }

    async fn set(&self, name: &str, interval: Duration, text: &str) {
        self.try_set(Schedule::every(name, interval), text, SubmitOptions::default())
            .await
            .unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn is_created_changed_paused_and_removed_beside_several_instances() {
    let site = Site::new().await;
    let _instances = [site.run_time_scheduler().await, site.run_time_scheduler().await];
    site.set("report", MINUTE, "first").await;
    site.until(2).await;
    site.set("report", 2 * MINUTE, "second").await;
    site.until(6).await;
    site.schedules().pause("report").await.unwrap();
    site.set("report", 2 * MINUTE, "third").await;
    site.until(9).await;
    assert_eq!(site.info().await.state, ScheduleState::Paused);
    site.schedules().run_now("report").await.unwrap();
    site.schedules().resume("report").await.unwrap();
    site.until(10).await;
    assert!(site.info().await.is_set_at_run_time);
    site.schedules().remove("report").await.unwrap();
    site.until(15).await;
    assert_eq!(site.minutes(), [1, 2, 4, 6, 9, 10]);
    let texts: Vec<_> = site.reports().into_iter().map(|it| it.id).collect();
    assert_eq!(texts, ["first", "first", "second", "second", "third", "third"]);
    assert_eq!(site.store.count_items("postrider.run_time_schedule").await.unwrap(), 0);
}

#[tokio::test(start_paused = true)]
async fn has_the_policies_of_other_schedules() {
    let (site, stored) = (Site::without_worker(), SubmitOptions::default().stored());
    let schedule =
        Schedule::every("report", MINUTE).missed(Missed::RunUpTo(9)).overlap(Overlap::Wait);
    site.try_set(schedule, "", stored).await.unwrap();
    site.until(3).await;
    let running = site.run_time_scheduler().await;
    site.until(4).await;
    assert_eq!(running.stats().acked, 1);
    let _worker = site.worker().store(&site.store).start(&site.transport).await.unwrap();
    site.until(5).await;
    assert_eq!(site.minutes(), [1, 2, 3, 4, 5]);
}

#[tokio::test(start_paused = true)]
async fn mistakes_are_refused_when_it_is_set() {
    let site = Site::without_worker();
    let _running = site.start(every(HOUR)).await;
    let (plain, own) = (SubmitOptions::default, || Schedule::every("own", HOUR));
    for (schedule, options, kind, text) in [
        (Schedule::every("report", HOUR), plain(), ErrorKind::Rejected, "a program defines"),
        (Schedule::every("", HOUR), plain(), ErrorKind::Invalid, "1 to 200 bytes"),
        (Schedule::every("own", Duration::ZERO), plain(), ErrorKind::Invalid, "the interval"),
        (every(HOUR), plain(), ErrorKind::Invalid, "neither a function"),
        (own().overlap(Overlap::Skip), plain(), ErrorKind::Invalid, "SubmitOptions::stored"),
        (own(), plain().with_id("7"), ErrorKind::Invalid, "with_id"),
        (own(), plain().unique_until_started("k"), ErrorKind::Invalid, "for a schedule"),
    ] {
        let error = site.try_set(schedule, "", options).await.unwrap_err();
        assert!(error.kind() == kind && error.to_string().contains(text), "{error}");
    }
    assert_eq!(site.schedules().list_run_time(None, 1).await.unwrap().schedules, []);
}

#[tokio::test(start_paused = true)]
async fn is_a_problem_while_no_instance_runs_it() {
    let site = Site::new().await;
    site.set("report", MINUTE, "").await;
    let service = Service::new("shop", &site.transport).store(&site.store).start().await.unwrap();
    let has_problem = async || {
        let overview =
            Fleet::new(&site.transport).store(site.store.clone()).survey().await.unwrap();
        let found =
            overview.problems.iter().filter(|it| it.message.contains("run_time_schedules")).count();
        (found, service.monitor().health().problems.len())
    };
    site.until(1).await;
    assert_eq!((has_problem().await, site.info().await.state), ((1, 1), ScheduleState::Undefined));
    let _running = site.run_time_scheduler().await;
    sleep(5 * SECOND).await;
    assert_eq!((has_problem().await, site.minutes()), ((0, 0), vec![1]));
}

#[tokio::test(start_paused = true)]
async fn an_idle_service_works_no_more_for_many_than_for_few() {
    let mut work = Vec::new();
    for count in [10, 1_000] {
        let site = Site::without_worker();
        for number in 0..count {
            site.set(&format!("customer {number:04}"), 24 * HOUR, "").await;
        }
        let server = Server::with_clock(&site.store);
        let scheduler = Scheduler::new(&(Arc::clone(&server) as _)).run_time_schedules();
        let _running =
            Service::new("shop", &site.transport).scheduler(scheduler).start().await.unwrap();
        // The start checks the versions of all schedules.
        sleep(SECOND).await;
        server.take_work();
        site.until(1).await;
        work.push(server.take_work());

        let page = site.schedules().list_run_time(Some("customer 0003"), 5).await.unwrap();
        assert_eq!(
            (&*page.schedules[0].name, page.next.as_deref()),
            ("customer 0004", Some("customer 0008"))
        );
    }
    assert!(work[1] <= work[0] + 10, "{work:?}");
}

#[tokio::test(start_paused = true)]
async fn workers_without_stored_tasks_or_limits_leave_the_store_and_the_broker_alone() {
    let mut work = Vec::new();
    for has_worker in [false, true] {
        let site = Site::without_worker();
        let server = Server::with_clock(&site.store);
        let store: Arc<dyn Store> = server.clone();
        let service = Service::new("shop", &site.transport).store(&store);
        let service = if has_worker { service.worker(site.worker()) } else { service };
        let _running = service.start().await.unwrap();
        site.until(1).await;
        server.take_work();
        site.until(2).await;
        work.push(server.take_work());
        assert_eq!(site.transport.queue_info("report.postrider.status").await.unwrap(), None);
    }
    // The service looks for such tasks four times a minute, for all of its workers, and each is a member of its tenant.
    assert!(work[1] <= work[0] + 60, "{work:?}");
}

#[tokio::test(start_paused = true)]
async fn moves_with_its_tenant() {
    let site = Site::without_worker();
    site.set("report", MINUTE, "").await;
    let moved = Defaults::new().naming(Naming::default().prefixed("new.")).on(&site.transport);
    Tenants::new(&site.store)
        .reassign(&Tenant::of(&site.transport), &Tenant::of(&moved))
        .await
        .unwrap();
    let _running = Scheduler::new(&site.store).run_time_schedules().start(&moved).await.unwrap();
    site.until(2).await;
    let queue = format!("new.{}", Report::QUEUE);
    assert_eq!(site.transport.queue_info(&queue).await.unwrap().unwrap().ready, 2);
}
