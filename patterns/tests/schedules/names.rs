//! Schedules of several services with one name, and schedules with several names.

use postrider_patterns::{RunningService, Schedule, Scheduler, Service, Task, schedule::Missed};
use serde::{Deserialize, Serialize};

use crate::schedules::{HOUR, MINUTE, SECOND, Site, every, report};

#[derive(Serialize, Deserialize)]
struct Mail;

impl Task for Mail {
    const TYPE: &'static str = "mail";
}

async fn start(site: &Site, service: &str, schedule: Schedule) -> RunningService {
    let scheduler = Scheduler::new(&site.store).schedule(schedule);
    Service::new(service, &site.transport).scheduler(scheduler).start().await.unwrap()
}

fn mailing() -> Schedule {
    Schedule::every("report", 2 * MINUTE).submit(|_| Mail)
}

async fn mails(site: &Site) -> u64 {
    site.transport.queue_info(Mail::QUEUE).await.unwrap().map_or(0, |it| it.ready)
}

async fn names(site: &Site) -> Vec<String> {
    site.schedules().list().await.unwrap().into_iter().map(|it| it.name).collect()
}

#[tokio::test(start_paused = true)]
async fn two_services_with_one_name_both_run_also_after_restarts() {
    let site = Site::new().await;
    let (shop, mail) =
        tokio::join!(start(&site, "shop", every(MINUTE)), start(&site, "mail", mailing()));
    site.until(4).await;
    assert_eq!((site.minutes(), mails(&site).await), (vec![1, 2, 3, 4], 2));
    let before = names(&site).await;
    tokio::join!(shop.stop(), mail.stop());
    let mail = start(&site, "mail", mailing()).await;
    site.until(6).await;
    let shop = start(&site, "shop", every(MINUTE).missed(Missed::RunUpTo(9))).await;
    site.until(8).await;
    assert_eq!((site.minutes(), mails(&site).await), ((1..=8).collect(), 4));
    assert_eq!([shop, mail].map(|it| it.monitor().health().problems), [[], []]);
    assert_eq!((before.len(), names(&site).await), (2, before));
}

#[tokio::test(start_paused = true)]
async fn the_stored_ticks_stay_with_their_definition_whichever_service_starts_first() {
    let site = Site::new().await;
    // As in a release without services in its records.
    let earlier = site.start(every(MINUTE)).await;
    site.until(2).await;
    earlier.stop(SECOND).await;
    site.until(5).await;
    let _mail = start(&site, "mail", mailing()).await;
    let _shop = start(&site, "shop", every(MINUTE).missed(Missed::RunUpTo(9))).await;
    site.until(6).await;
    assert_eq!(site.minutes(), [1, 2, 3, 4, 5, 6]);
    assert_eq!(names(&site).await, ["report", "report@mail"]);

    let sent = mails(&site).await;
    site.schedules().of_service("mail").pause("report").await.unwrap();
    site.until(8).await;
    assert_eq!((site.minutes().len(), mails(&site).await), (8, sent));
}

#[tokio::test(start_paused = true)]
async fn services_share_a_definition_until_one_changes_it() {
    let site = Site::new().await;
    let (shop, _mail) = (
        start(&site, "shop", every(2 * MINUTE)).await,
        start(&site, "mail", every(2 * MINUTE)).await,
    );
    site.until(4).await;
    shop.stop().await;
    let _shop = start(&site, "shop", every(5 * MINUTE)).await;
    site.until(8).await;
    assert_eq!(site.minutes(), [2, 4, 5, 6, 8]);
}

#[tokio::test(start_paused = true)]
async fn a_rename_and_its_rollback_repeat_no_tick() {
    let site = Site::new().await;
    let renamed = || Schedule::every("summary", HOUR).submit(report);
    let old = start(&site, "shop", every(HOUR)).await;
    let new = start(&site, "shop", renamed().formerly("report")).await;
    site.until(70).await;
    old.stop().await;
    site.until(130).await;
    assert_eq!(names(&site).await, ["summary"]);
    new.stop().await;
    let old = start(&site, "shop", every(HOUR)).await;
    site.until(190).await;
    old.stop().await;
    let new = start(&site, "shop", renamed().formerly("report")).await;
    site.schedules().pause("summary").await.unwrap();
    new.stop().await;
    // The pause shows that it is still the same schedule.
    let _newest = start(&site, "shop", renamed()).await;
    site.until(250).await;
    assert_eq!(
        (site.minutes(), names(&site).await),
        (vec![60, 120, 180], vec!["summary".to_owned()])
    );
}

#[tokio::test(start_paused = true)]
async fn a_former_name_must_be_free() {
    let site = Site::without_worker();
    let renamed = Schedule::every("summary", HOUR).submit(report).formerly("report");
    let scheduler = Scheduler::new(&site.store).schedule(every(HOUR)).schedule(renamed);
    let error = scheduler.start(&site.transport).await.unwrap_err().to_string();
    assert!(error.contains("two schedules have the name 'report'"), "{error}");
}
