//! Today's code finishes the work that each release has left in RabbitMQ. `fixtures/write` saves that work.

use std::fs;

use futures_util::future::try_join_all;
use postrider::{
    Context, DeadLetters, Event, EventBus, RetryPolicy, Subscription, Task, Worker,
    dead_letters::{DeadLetterFilter, RedriveOptions},
};
use postrider_compat_workflows::unhandled;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::{runtime::Handle, sync::mpsc, task::spawn_blocking};

use crate::{
    support::{SECOND, soon},
    virtual_host::{VirtualHost, on_both},
};

#[derive(Serialize, Deserialize)]
struct Job {
    number: u32,
}

impl Task for Job {
    const TYPE: &'static str = "job";
}

impl Event for Job {
    const TYPE: &'static str = "job.done";
}

/// Those of a stopped worker expire after 3 seconds. On a busy machine, that is before the import reaches their bindings.
fn without_control_queues(mut definitions: Value) -> Value {
    for (list, field) in [("queues", "name"), ("bindings", "destination")] {
        let is_lasting = |it: &Value| !it[field].as_str().unwrap().starts_with("labels.control.");
        definitions[list].as_array_mut().unwrap().retain(is_lasting);
    }
    definitions
}

async fn finish(version: &str, host: &VirtualHost) {
    let path = format!("{}/fixtures/{version}.json", env!("CARGO_MANIFEST_DIR"));
    let fixture: Value = serde_json::from_slice(&fs::read(&path).expect(&path)).unwrap();
    host.import(&without_control_queues(fixture["definitions"].clone()));
    fixture["messages"].as_array().unwrap().iter().for_each(|message| host.publish(message));

    let transport = host.connect().await;
    let (letters, all) = (DeadLetters::of(&transport, "job"), DeadLetterFilter::default());
    let dead = letters.list(&all).await.unwrap();
    assert!(dead.iter().map(|it| it.code()).eq([Some("NO_ADDRESS")]), "{version}: {dead:?}");
    let _report = letters.redrive(&all, RedriveOptions::default()).await.unwrap();
    // Before the subscription starts, so that only the stored binding can route it.
    let bus = EventBus::new(&transport).await.unwrap();
    bus.publish(&Job { number: 5 }).await.unwrap();

    let (sender, mut received) = mpsc::unbounded_channel();
    let handler = move |Job { number }: Job, context: Context| {
        sender.send((number, context.attempt())).unwrap();
        async { Ok(()) }
    };
    let worker = Worker::new("job").retry(RetryPolicy::never().with_delayed(1));
    let worker = worker.on(handler.clone()).start(&transport).await.unwrap();
    let subscription = Subscription::durable("billing", "jobs").on(handler);
    let subscriber = bus.subscribe(subscription).await.unwrap();
    let mut handled = Vec::new();
    while handled.len() < 6 {
        handled.extend(soon(received.recv()).await);
    }
    handled.sort_unstable();
    assert_eq!(handled, [(0, 2), (1, 1), (2, 1), (3, 1), (4, 1), (5, 1)], "{version}");
    tokio::join!(worker.stop(60 * SECOND), subscriber.stop(60 * SECOND));
    transport.close(60 * SECOND).await.unwrap();
    if !["0.1.1", "0.1.2", "0.1.3"].contains(&version) {
        unhandled::resume(&host.url()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn finishes_the_work_of_each_release() {
    // A thread for each, because the calls of the management API block, and would use up the timeouts of the others.
    let start = |version| {
        let test = async move |host: &VirtualHost| finish(version, host).await;
        spawn_blocking(move || Handle::current().block_on(on_both(test)))
    };
    try_join_all(["0.1.1", "0.1.2", "0.1.3", "0.1.4", "0.1.5", "0.1.6"].map(start)).await.unwrap();
}
