//! Sends numbered tasks, events and calls while the nodes of a NATS cluster fail.

mod ledger;

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::join_all;
use postrider::{CallOptions, RunningService, SubmitOptions, core::Env, prelude::*};
use postrider_testkit::{
    nats::{Cluster, Server},
    wait::eventually,
};
use serde::{Deserialize, Serialize};
use tokio::{task::JoinSet, time::sleep};

use self::ledger::Ledger;

type Shared = Arc<Mutex<Ledger>>;

const SECOND: Duration = Duration::from_secs(1);

const KEYS: u64 = 4;

/// Each has a sender for each key. The events also reach the subscription "ordered".
const SENT: [&str; 4] = ["task", "delayed", "event", "call"];

#[derive(Serialize, Deserialize, Task, Event, Request)]
#[task("count")]
#[event("counted", key = key)]
#[request("count", service = "counter", reply = u64)]
struct Numbered {
    key: u64,
    number: u64,
    is_delayed: bool,
}

#[derive(Debug, Clone, Copy)]
enum Fault {
    Kill(usize),
    Partition(usize),
    RollingRestart,
    KillAll,
}

mod tag_cluster {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn loses_nothing_when_a_node_is_killed() {
        run(&[Fault::Kill(0)]).await;
    }

    mod tag_timed {
        use super::*;

        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn campaign() {
            let (kills, partitions) = ([0, 1, 2].map(Fault::Kill), [0, 1, 2].map(Fault::Partition));
            let longest =
                run(&[&kills[..], &[Fault::RollingRestart], &partitions, &[Fault::KillAll]]
                    .concat())
                .await;
            assert!(longest <= 15 * SECOND, "work has paused for {longest:?}");
        }
    }
}

async fn work(State(ledger): State<Shared>, task: Numbered) -> Result<(), HandlerError> {
    ledger.lock().unwrap().handle((
        if task.is_delayed { "delayed" } else { "task" },
        task.key,
        task.number,
    ));
    Ok(())
}

async fn listen(State(ledger): State<Shared>, event: Numbered) -> Result<(), HandlerError> {
    ledger.lock().unwrap().handle(("event", event.key, event.number));
    Ok(())
}

async fn answer(State(ledger): State<Shared>, call: Numbered) -> Result<u64, HandlerError> {
    ledger.lock().unwrap().handle(("call", call.key, call.number));
    Ok(call.number)
}

async fn listen_in_order(
    State(ledger): State<Shared>,
    Numbered { key, number, .. }: Numbered,
) -> Result<(), HandlerError> {
    /// Also frees the key of a handler that is aborted.
    struct Busy(Shared, u64);
    impl Drop for Busy {
        fn drop(&mut self) {
            self.0.lock().unwrap().busy_keys.remove(&self.1);
        }
    }
    if !ledger.lock().unwrap().busy_keys.insert(key) {
        ledger.lock().unwrap().violations.push(format!("key {key} is in two handlers"));
    }
    let _busy = Busy(ledger.clone(), key);
    sleep(SECOND / 25).await;
    ledger.lock().unwrap().handle(("ordered", key, number));
    Ok(())
}

async fn start_instance(url: &str, ledger: &Shared) -> [RunningService; 2] {
    let post = Postrider::connect(url).await.unwrap();
    let counter = post
        .service("counter")
        .state(ledger.clone())
        .task(work)
        .event(listen)
        .method(answer)
        .subscription("events", |it| it.unordered());
    let ordered = post.service("ordered").state(ledger.clone()).event(listen_in_order);
    let ordered = ordered.subscription("events", |it| it.ordered_by_key(2));
    [counter.start().await.unwrap(), ordered.start().await.unwrap()]
}

/// Repeats each message until it is confirmed.
async fn send(post: Postrider, ledger: Shared, pattern: &'static str, key: u64) {
    let mut message = Numbered { key, number: 0, is_delayed: pattern == "delayed" };
    loop {
        let is_confirmed = match pattern {
            "task" => post.submit(&message).await.is_ok(),
            "delayed" => post
                .submit_with(&message, SubmitOptions::default().with_delay(SECOND / 4))
                .await
                .is_ok(),
            "event" => post.publish(&message).await.is_ok(),
            _ => post
                .call_with(&message, CallOptions::default().with_timeout(2 * SECOND))
                .await
                .is_ok(),
        };
        if is_confirmed {
            let patterns = [pattern].into_iter().chain((pattern == "event").then_some("ordered"));
            ledger.lock().unwrap().confirmed.extend(patterns.map(|it| (it, key, message.number)));
            message.number += 1;
        }
        sleep(SECOND / 10).await;
    }
}

/// Waits until each key of each pattern moves, later than what was on its way.
async fn resumes(ledger: &Shared, after: Duration) {
    let since = Env::system().deadline(after);
    eventually(
        || ledger.lock().unwrap().moving_since(since),
        |it| *it == (SENT.len() + 1) * KEYS as usize,
    )
    .await;
}

/// Returns the longest pause of any key while a majority was running.
async fn run(faults: &[Fault]) -> Duration {
    let _installed = tracing_subscriber::fmt().with_test_writer().try_init();
    let (cluster, ledger, mut longest) =
        (Cluster::start().await, Shared::default(), Duration::ZERO);
    let (url, mut senders) = (cluster.url(), JoinSet::new());
    let instances = join_all([(); 3].map(|()| start_instance(&url, &ledger))).await;
    for key in 0..KEYS {
        let post = Postrider::connect(&url).await.unwrap();
        senders.extend(SENT.map(|pattern| send(post.clone(), ledger.clone(), pattern, key)));
    }
    resumes(&ledger, SECOND).await;
    for &fault in faults {
        match fault {
            Fault::Kill(node) => {
                cluster.nodes[node].kill().await;
                resumes(&ledger, 2 * SECOND).await;
            }
            Fault::Partition(node) => {
                cluster.partition(node);
                resumes(&ledger, 15 * SECOND).await;
                cluster.heal();
            }
            Fault::RollingRestart => {
                for node in &cluster.nodes {
                    node.stop().await;
                    node.restart().await;
                    resumes(&ledger, SECOND).await;
                }
            }
            Fault::KillAll => drop(join_all(cluster.nodes.iter().map(Server::kill)).await),
        }
        join_all(cluster.nodes.iter().map(Server::restart)).await;
        resumes(&ledger, 3 * SECOND).await;
        let pauses = ledger.lock().unwrap().take_pauses();
        println!("{fault:?}: longest pauses {pauses:.1?}");
        longest = pauses
            .into_values()
            .filter(|_| !matches!(fault, Fault::KillAll))
            .fold(longest, Duration::max);
    }
    senders.shutdown().await;
    eventually(|| ledger.lock().unwrap().missing(), Vec::is_empty).await;
    for service in instances.iter().flatten() {
        eventually(|| service.monitor().health(), |it| it.is_ready()).await;
    }
    let ledger = ledger.lock().unwrap();
    println!("{} confirmed, {} repeated", ledger.confirmed.len(), ledger.repeated);
    assert_eq!(ledger.violations, [""; 0]);
    longest
}
