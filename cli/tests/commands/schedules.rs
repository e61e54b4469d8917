use std::{sync::Arc, time::Duration};

use postrider::{
    Context, Postrider, Schedule, Scheduler, Store, Task, Tick, Transport, Worker,
    schedule::RunningScheduler,
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::{
    sync::mpsc,
    time::{sleep, timeout},
};

use crate::{fail, run};

const MINUTE: Duration = Duration::from_secs(60);

#[derive(Serialize, Deserialize)]
struct Report;

impl Task for Report {
    const TYPE: &'static str = "report";
}

/// Starts a schedule that is due once in four years.
async fn start(store: &Arc<dyn Store>, transport: &Arc<dyn Transport>) -> RunningScheduler {
    let leap = Schedule::cron("leap", "0 2 29 2 *").time_zone("Europe/Berlin");
    let scheduler = Scheduler::new(store).schedule(leap.submit(|_: &Tick| Report));
    let running = scheduler.start(transport).await.unwrap();
    // A start does not wait long for a slow store.
    let is_stored = async {
        while running.schedules().get("leap").await.unwrap().is_none_or(|it| it.next_run.is_none())
        {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(MINUTE, is_stored).await.unwrap();
    running
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn runs_pauses_and_removes_a_schedule() {
    let folder = tempfile::tempdir().unwrap();
    let url = format!("sqlite:{}", folder.path().join("shop.db").display());
    let store = postrider::store(&url).await.unwrap();
    let transport = crate::test_broker("memory://");
    let (sender, mut handled) = mpsc::unbounded_channel();
    let worker = Worker::new("report").on(move |_: Report, context: Context| {
        sender.send(context.message_id().unwrap().to_owned()).unwrap();
        async { Ok(()) }
    });
    let _worker = worker.start(&transport).await.unwrap();
    let scheduler = start(&store, &transport).await;
    let with = |arguments: &[&'static str]| [&["schedules", "--store", &url], arguments].concat();
    let json = |arguments| serde_json::from_str::<Value>(&run(&with(arguments))).unwrap();

    let list = run(&with(&["list"]));
    assert!(list.contains("\nleap      active  0 2 29 2 * (Europe/Berlin)  task report"), "{list}");
    assert!(list.contains("-02-29 01:00:00"), "{list}");
    assert_eq!(run(&with(&["pause", "leap"])), "leap paused\n");
    let requested = json(&["run", "leap", "--json"]);
    assert_eq!(requested["schedule"]["state"], "paused");
    let id = timeout(MINUTE, handled.recv()).await.unwrap().unwrap();
    assert_eq!(requested["run_id"], id);
    assert_eq!(json(&["list", "--json"])[0]["last_run"]["id"], id);
    assert_eq!(json(&["resume", "leap", "--json"])["schedule"]["state"], "active");
    assert!(fail(1, &with(&["pause", "laep"])).starts_with("error: there is no schedule 'laep'"));
    assert!(
        fail(1, &with(&["remove", "leap", "--yes"]))
            .starts_with("error: a running instance defines")
    );

    scheduler.stop(MINUTE).await;
    assert!(run(&with(&["list"])).contains("no running instance defines it"));
    assert!(fail(1, &with(&["run", "leap"])).starts_with("error: no running instance"));
    assert_eq!(run(&with(&["remove", "leap", "--yes"])), "leap removed\n");
    assert_eq!(run(&with(&["list", "--json"])), "[]\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_name_that_several_tenants_use_needs_the_tenant() {
    let folder = tempfile::tempdir().unwrap();
    let url = format!("sqlite:{}", folder.path().join("shop.db").display());
    let store = postrider::store(&url).await.unwrap();
    let _eu = start(&store, &crate::test_broker("memory://schedules-eu")).await;
    let _us = start(&store, &crate::test_broker("memory://schedules-us")).await;
    let with = |arguments: &[&'static str]| [&["schedules", "--store", &url], arguments].concat();

    let error = fail(1, &with(&["pause", "leap"]));
    assert!(error.contains("add --tenant schedules-eu, --tenant schedules-us or"), "{error}");
    run(&with(&["pause", "leap", "--tenant", "schedules-us"]));
    let list = run(&with(&["list"]));
    let (eu, us) = list.split_once("\ntenant schedules-us\n").unwrap();
    assert!(eu.contains(" active ") && us.contains(" paused "), "{list}");
    assert!(!run(&with(&["list", "--tenant", "schedules-eu"])).contains("paused"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pages_and_removes_schedules_that_were_set_at_run_time() {
    let folder = tempfile::tempdir().unwrap();
    let url = format!("sqlite:{}", folder.path().join("shop.db").display());
    let post = Postrider::new(&crate::test_broker("memory://"))
        .with_store(&postrider::store(&url).await.unwrap());
    for name in ["a", "b c", "d"] {
        post.set_schedule(Schedule::cron(name, "0 2 29 2 *"), &Report).await.unwrap();
    }
    let with = |arguments: &[&'static str]| [&["schedules", "--store", &url], arguments].concat();

    let list = run(&with(&["list", "--max", "2"]));
    assert!(list.contains("run_time_schedules") && list.ends_with(" --after 'b c'\n"), "{list}");
    let rest: Value =
        serde_json::from_str(&run(&with(&["list", "--after", "b c", "--json"]))).unwrap();
    assert_eq!(
        (rest.as_array().unwrap().len(), &rest[0]["is_set_at_run_time"]),
        (1, &Value::Bool(true))
    );
    assert_eq!(run(&with(&["remove", "b c", "--yes"])), "b c removed\n");
    assert!(!run(&with(&["list"])).contains("b c"));
}
