//! `status`, `pause`, `resume` and `forget`.

use std::{env, time::Duration};

use postrider::{
    Defaults, HandlerError, Naming, Postrider, Service, Task, WorkQueue, Worker,
    core::{Exchange, Queue, Topology},
};
use postrider_testkit::wait::eventually_async;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::time::{sleep, timeout};

use crate::{fail, output, run};

#[derive(Serialize, Deserialize)]
struct Job(u32);

impl Task for Job {
    const TYPE: &'static str = "job";
}

#[test]
fn explains_an_empty_broker_and_shows_a_store_that_cannot_be_opened() {
    let status = ["status", "--broker", "memory://", "--wait", "30000"];
    assert!(run(&status).starts_with("No service is known."));
    let with_problem = [&status[..], &["--store", "sqlite:/no/such/folder/shop.db"]].concat();
    let text = run(&with_problem);
    assert!(text.starts_with("DOWN      the store cannot be opened: "), "{text}");
    let as_json = [&with_problem[..], &["--json"]].concat();
    let codes = [&status[..], &with_problem, &as_json].map(|it| output(it).status.code());
    assert_eq!(codes, [Some(0), Some(3), Some(3)]);
    let error = fail(1, &["pause", "mail", "job", "--broker", "memory://"]);
    assert!(error.contains("there is no service 'mail'"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_pause_of_a_scheduler_says_that_ticks_do_not_wait() {
    let (_folder, url) = crate::backlog::file();
    let post = Postrider::open(&url).await.unwrap();
    let _running = post.service("shop").run_time_schedules().start().await.unwrap();
    let pause = async || output(&["pause", "shop", "scheduler", "--broker", &url]);
    let paused = eventually_async(pause, |it| it.status.success()).await;
    assert!(String::from_utf8_lossy(&paused.stdout).contains("Ticks do not wait"), "{paused:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn shows_pauses_and_forgets_a_service_of_the_other_protocol() {
    let url = |name| env::var(name).expect("the URL of a running broker");
    let transport = postrider::connect(&url("POSTRIDER_AMQP_URL")).await.unwrap();
    let (broker, prefix) = (url("POSTRIDER_AMQP10_URL"), format!("{}.", transport.env().new_id()));
    let transport = Defaults::new().naming(Naming::default().prefixed(&prefix)).on(&transport);
    let options = ["--broker", &broker, "--prefix", &prefix, "--wait", "30000"];
    let tool = |arguments: &[&str]| run(&[arguments, &options].concat());
    let status_with = async |expected: &str| {
        let waiting = async {
            loop {
                match tool(&["status"]) {
                    text if text.contains(expected) => return text,
                    _ => sleep(Duration::from_millis(100)).await,
                }
            }
        };
        timeout(Duration::from_secs(60), waiting).await.expect(expected)
    };
    let worker =
        Worker::new("job").on(|_: Job, _| async { Err(HandlerError::invalid("no\x1b[2J way")) });
    let running = Service::new("mail", &transport).worker(worker).start().await.unwrap();
    WorkQueue::new(&transport).await.unwrap().submit(&Job(1)).await.unwrap();
    let text = status_with("has 1 dead letter; its last failure was ").await;
    assert!(text.contains(&format!("  postrider dead-letters list {prefix}job\n")), "{text}");
    status_with("  ready  ").await;

    assert_eq!(tool(&["pause", "mail", "job"]), "worker job paused; 1 of 1 instances confirmed\n");
    let text = tool(&["status", "mail"]);
    assert!(
        text.contains(&format!("postrider resume --prefix={prefix} mail 'worker job'\n")),
        "{text}"
    );
    assert!(text.contains("no [2J way"), "{text}");
    assert!(tool(&["resume", "mail", "worker job"]).contains("1 of 1 instances confirmed"));

    let catalogue = format!("{prefix}postrider.operations.catalogue");
    while transport.queue_info(&catalogue).await.unwrap().unwrap().ready == 0 {
        sleep(Duration::from_millis(20)).await;
    }
    running.stop().await;
    assert!(status_with("no instance answers").await.starts_with("DOWN      mail: "));
    assert!(fail(1, &[&["forget", "mail"], &options[..]].concat()).contains("its pauses end"));
    assert_eq!(tool(&["forget", "mail", "--yes"]), "mail forgotten; its queues remain\n");
    let overview: Value = serde_json::from_str(&tool(&["status", "--json"])).unwrap();
    assert_eq!(overview["services"], Value::Array(Vec::new()));

    let queues = ["job", "postrider.operations.catalogue", "postrider.operations.instances"];
    let queues = queues.map(|name| format!("{prefix}{name}"));
    let queues = queues.into_iter().chain([format!("dead_letter_{prefix}job")]).map(Queue::durable);
    let exchanges = ["postrider.operations", "dead_letter_exchange", "job.control"];
    let exchanges = exchanges.map(|name| Exchange::direct(format!("{prefix}{name}")));
    let all = exchanges.into_iter().fold(Topology::new(), Topology::exchange);
    transport.remove(&queues.fold(all, Topology::queue)).await.unwrap();
}
