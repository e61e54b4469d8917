//! Many delayed tasks and retries.

use std::{collections::HashMap, env, sync::Arc, time::Duration};

use futures_util::{StreamExt, stream};
use postrider::{
    Context, HandlerError, SubmitOptions, Task, Transport, WorkQueue, Worker,
    core::{Env, Queue, Topology},
};
use serde::{Deserialize, Serialize};
use tokio::{sync::mpsc, time::timeout};

use crate::{
    support::{SECOND, until},
    virtual_host::{VirtualHost, on_both},
};

#[derive(Serialize, Deserialize)]
struct Reminder {
    number: usize,
    /// Unix time in milliseconds.
    due: i64,
}

impl Task for Reminder {
    const TYPE: &'static str = "reminder";
}

async fn submit(transport: &Arc<dyn Transport>, delays: Vec<Duration>) {
    let queue = WorkQueue::new(transport).await.unwrap();
    let submit = async |(number, delay)| {
        let task =
            Reminder { number, due: Env::system().timestamp_after(delay).timestamp_millis() };
        queue.submit_with(&task, SubmitOptions::default().with_delay(delay)).await.unwrap();
    };
    stream::iter(delays).enumerate().for_each_concurrent(32, submit).await;
}

/// Handles `count` different tasks, and returns by how many milliseconds they were late, in ascending order.
async fn handle(transport: &Arc<dyn Transport>, count: usize) -> Vec<i64> {
    let (sender, mut handled) = mpsc::unbounded_channel();
    let handler = move |task: Reminder, _: Context| {
        sender
            .send((task.number, Env::system().timestamp().timestamp_millis() - task.due))
            .unwrap();
        async { Ok(()) }
    };
    let worker = Worker::new("reminder").on(handler).start(transport).await.unwrap();
    let mut late = HashMap::new();
    while late.len() < count {
        // The broker pauses for up to six minutes if a destination starts later than its delay queue.
        let Ok(Some((number, millis))) = timeout(400 * SECOND, handled.recv()).await else {
            panic!("only {} of {count} tasks arrived", late.len());
        };
        late.entry(number).or_insert(millis);
    }
    worker.stop(10 * SECOND).await;
    let mut late: Vec<_> = late.into_values().collect();
    late.sort_unstable();
    assert!(late[0] >= 0, "a task ran {} ms early", -late[0]);
    late
}

#[tokio::test(flavor = "multi_thread")]
async fn tasks_with_random_delays_all_arrive() {
    let count: u32 = env::var("POSTRIDER_DELAYED_TASKS").map_or(1_000, |it| it.parse().unwrap());
    let longest = 2 * SECOND + SECOND * count / 1_000;
    for scheme in ["amqp", "amqp10"] {
        let host = VirtualHost::new("", scheme);
        let (transport, random) = (host.connect().await, Env::simulated(1));
        let delays = (0..count).map(|_| longest.mul_f64(random.random_unit())).collect();
        let (late, ()) =
            tokio::join!(handle(&transport, count as usize), submit(&transport, delays));
        let queues = host.delay_queues().len();
        let [median, most, all] =
            [50, 99, 100].map(|percent| late[(late.len() - 1) * percent / 100]);
        println!(
            "{scheme}: {queues} queues; late by {median} ms (median), {most} ms (99 %), {all} ms (all)"
        );
        assert!(queues <= longest.as_secs().ilog2() as usize + 6, "{queues} queues");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn delayed_tasks_arrive_without_a_client() {
    on_both(async |host| {
        let submitter = host.connect().await;
        submit(&submitter, vec![SECOND * 15 / 8; 10]).await;
        submitter.close(10 * SECOND).await.unwrap();
        let observer = host.connect().await;
        until(async || observer.queue_info("reminder").await.unwrap().unwrap().ready == 10).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn submitting_restores_deleted_delay_queues() {
    on_both(async |host| {
        let transport = host.connect().await;
        submit(&transport, vec![SECOND]).await;
        handle(&transport, 1).await;
        let queues = host.delay_queues().into_iter();
        let queues = queues.map(|queue| Queue::durable(queue["name"].as_str().unwrap().to_owned()));
        host.connect().await.remove(&queues.fold(Topology::new(), Topology::queue)).await.unwrap();
        submit(&transport, vec![SECOND]).await;
        assert_eq!(handle(&transport, 1).await.len(), 1);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_default_retry_policy_needs_few_queues() {
    // Over AMQP 1.0, the broker delays these retries itself.
    let host = VirtualHost::new("", "amqp");
    let transport = host.connect().await;
    let fail = |_: Reminder, _: Context| async { Err(HandlerError::transient("busy")) };
    let worker = Worker::new("reminder").on(fail).start(&transport).await.unwrap();
    submit(&transport, vec![Duration::ZERO; 200]).await;
    until(async || {
        assert!(host.delay_queues().len() <= 10);
        worker.stats().dead_lettered == 200
    })
    .await;
}

mod tag_shifted_clock {
    use super::*;

    async fn spare(command: &str, minutes_ahead: &str) {
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../scripts/brokers");
        let mut script = tokio::process::Command::new(script);
        script.args([command, "--version=spare"]).env("POSTRIDER_MINUTES_AHEAD", minutes_ahead);
        assert!(script.status().await.unwrap().success());
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn delayed_tasks_survive_a_long_outage() {
        let hosts = ["amqp", "amqp10"].map(|scheme| VirtualHost::new("_SPARE", scheme));
        for host in &hosts {
            let transport = host.connect().await;
            submit(&transport, vec![60 * SECOND; 10_000]).await;
            transport.close(10 * SECOND).await.unwrap();
        }
        spare("stop", "").await;
        spare("start", "600").await;
        for host in hosts {
            assert_eq!(handle(&host.connect().await, 10_000).await.len(), 10_000);
        }
        spare("stop", "").await;
        spare("start", "").await;
    }
}
