//! Stops the finished program of the tutorial as a deploy does. Needs Linux, and the servers of `scripts/brokers`.

use std::{
    collections::BTreeSet,
    fs,
    net::TcpListener,
    process::Stdio,
    sync::{Arc, Mutex},
    time::Duration,
};

use postrider::{StoredStatus, core::Env, prelude::*, work_queue::TaskQuery};
use postrider_testkit::{
    nats::{Cluster, HELM_CHART},
    wait::{eventually, eventually_async},
};
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};
use tokio::{
    process::{Child, Command},
    time::{sleep, timeout},
};

use crate::{
    servers::{Protocol, TIMEOUT, VirtualHost, with_database},
    tutorial,
};

const STOPS: usize = 20;

/// Each start finds so many tasks.
const BACKLOG: usize = 1_000;

#[derive(Serialize, Deserialize, Task)]
#[task("write_invoice", output = String, stored)]
struct WriteInvoice {
    number: String,
    cents: u64,
}

#[derive(Serialize, Deserialize, Event)]
#[event("order.invoiced")]
struct OrderInvoiced {
    number: String,
}

/// `launcher` is a command that runs the program.
fn start(launcher: &[&str], broker: &str, store: &str) -> Child {
    let program = tutorial::program("examples::tutorial_deploy", launcher);
    let mut program = Command::from(program);
    program.envs([("BROKER", broker), ("STORE", store)]).stderr(Stdio::piped());
    program.kill_on_drop(true).spawn().expect("the program starts")
}

fn terminate(process: u32) {
    kill_process(Pid::from_raw(process.cast_signed()).unwrap(), Signal::TERM).unwrap();
}

/// Returns whether it has succeeded, and what it has printed.
async fn end_of(program: Child) -> (bool, String) {
    let output = timeout(TIMEOUT, program.wait_with_output()).await.expect("the program ends");
    let output = output.unwrap();
    (output.status.success(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

/// Whether the process has a handler for SIGTERM, which is the first effect of `run_until_signal`.
fn listens(process: u32) -> bool {
    let status = fs::read_to_string(format!("/proc/{process}/status")).unwrap();
    let caught = status.lines().find_map(|line| line.strip_prefix("SigCgt:")).unwrap();
    u64::from_str_radix(caught.trim(), 16).unwrap() >> (Signal::TERM.as_raw() - 1) & 1 == 1
}

async fn count(post: &Postrider, status: StoredStatus) -> usize {
    let (mut query, mut count) = (TaskQuery::default().with_status(status).with_max(1_000), 0);
    loop {
        let page = post.tasks().await.unwrap().list(&query).await.unwrap();
        count += page.tasks.len();
        let Some(next) = page.next else { return count };
        query = query.with_after(next);
    }
}

async fn record(
    State(all): State<Arc<Mutex<Vec<String>>>>,
    event: OrderInvoiced,
) -> anyhow::Result<()> {
    all.lock().unwrap().push(event.number);
    Ok(())
}

async fn stop_under_load(broker: &str, store: &str) {
    let post = Postrider::connect_with_store(broker, store).await.unwrap();
    let invoiced = Arc::new(Mutex::new(Vec::new()));
    let audit = post.service("audit").state(invoiced.clone()).event(record).without_outbox();
    let audit = audit.start().await.unwrap();
    let (random, mut submitted, mut waiting) = (Env::simulated(1), 0, 0);
    for stop in 0..STOPS {
        let tasks = (submitted..submitted + BACKLOG - waiting)
            .map(|number| WriteInvoice { number: number.to_string(), cents: 1_250 });
        let tasks: Vec<_> = tasks.collect();
        post.work_queue().await.unwrap().submit_all(&tasks).await.unwrap();
        submitted += tasks.len();

        let program = start(&[], broker, store);
        let process = program.id().unwrap();
        let ending = tokio::spawn(end_of(program));
        while !listens(process) {
            sleep(Duration::from_millis(1)).await;
        }
        // Half of the signals arrive during the start, and the others while handlers run.
        if stop % 2 == 1 {
            let queued = async || count(&post, StoredStatus::Queued).await;
            eventually_async(queued, |queued| *queued < BACKLOG).await;
        }
        sleep(Duration::from_millis(100).mul_f64(random.random_unit())).await;
        terminate(process);
        let (has_succeeded, printed) = ending.await.unwrap();
        let complaints = ["ERROR", "unfinished messages", "not confirmed"];
        assert!(has_succeeded && !complaints.iter().any(|it| printed.contains(it)), "{printed}");

        // The store would hide a repeated task, so count the messages: one that lacks its acknowledgement is too many.
        waiting = submitted - count(&post, StoredStatus::Done).await;
        assert_eq!(count(&post, StoredStatus::Queued).await, waiting);
        let queue = async || post.transport().queue_info("write_invoice").await.unwrap().unwrap();
        eventually_async(queue, |it| {
            (it.ready, it.consumers, it.unsettled.unwrap_or(0)) == (waiting as u64, 0, 0)
        })
        .await;
    }
    // It relays what the last stop has left in the outbox.
    let relay = post.service("relay").start().await.unwrap();
    let invoiced =
        eventually(|| invoiced.lock().unwrap().clone(), |it| it.len() >= submitted - waiting).await;
    assert_eq!(BTreeSet::from_iter(&invoiced).len(), invoiced.len(), "an event was repeated");
    assert!(relay.stop().await.is_clean() && audit.stop().await.is_clean());
    post.transport().close(TIMEOUT).await.unwrap();
}

async fn repeats_nothing(protocol: Protocol) {
    let host = VirtualHost::new(protocol).await;
    with_database(async |store| stop_under_load(&host.program_url(), &store).await).await;
    host.remove().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn repeats_nothing_over_amqp091() {
    repeats_nothing(Protocol::Amqp091).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn repeats_nothing_over_amqp10() {
    repeats_nothing(Protocol::Amqp10).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn repeats_nothing_on_nats() {
    repeats_nothing(Protocol::Nats).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn repeats_nothing_on_postgres() {
    repeats_nothing(Protocol::Postgres).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn a_rolling_restart_of_nats_repeats_nothing() {
    let cluster = Cluster::start_with(HELM_CHART).await;
    // A busy server can fail to hand over its streams. The lease must then outlast an election.
    let url = format!("{}?heartbeat=10", cluster.url());
    with_database(async |store| {
        let post = Postrider::connect_with_store(&url, &store).await.unwrap();
        let invoiced = Arc::new(Mutex::new(Vec::new()));
        let audit = post.service("audit").state(invoiced.clone()).event(record).without_outbox();
        let (audit, program) = (audit.start().await.unwrap(), start(&[], &url, &store));
        let (process, ending) = (program.id().unwrap(), tokio::spawn(program.wait_with_output()));
        let submit = async |number: usize| {
            post.submit(&WriteInvoice { number: number.to_string(), cents: 1_250 }).await.unwrap()
        };
        let (mut tasks, has_restarted) = (vec![submit(0).await], std::cell::Cell::new(false));
        eventually(|| invoiced.lock().unwrap().len(), |it| *it == 1).await;
        let restarting = async {
            cluster.restart_gracefully().await;
            has_restarted.set(true);
        };
        tokio::join!(restarting, async {
            while !has_restarted.get() {
                tasks.push(submit(tasks.len()).await);
                sleep(Duration::from_millis(50)).await;
            }
        });
        let distinct = || BTreeSet::from_iter(&*invoiced.lock().unwrap()).len();
        eventually(distinct, |it| *it == tasks.len()).await;
        for queue in ["write_invoice", "audit.events"] {
            let info = async || post.transport().queue_info(queue).await.unwrap().unwrap();
            eventually_async(info, |it| (it.ready, it.unsettled) == (0, Some(0))).await;
        }
        assert_eq!(invoiced.lock().unwrap().len(), tasks.len(), "an event was repeated");
        terminate(process);
        let output = timeout(TIMEOUT, ending).await.unwrap().unwrap().unwrap();
        let (has_succeeded, printed) =
            (output.status.success(), String::from_utf8_lossy(&output.stdout));
        assert!(
            has_succeeded
                && printed.contains("connection replaced")
                && !printed.contains("connection lost"),
            "{printed}"
        );
        assert!(audit.stop().await.is_clean());
    })
    .await;
}

#[tokio::test]
#[ignore = "needs `unshare`, and the permission to create namespaces"]
async fn ends_as_process_one_while_it_connects() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let broker = format!("amqp://{}?wait_for_broker=3600", silent.local_addr().unwrap());
    let container = ["unshare", "--map-root-user", "--pid", "--kill-child"];
    let program = start(&container, &broker, "memory:");
    let launcher = program.id().unwrap();
    let mut ending = tokio::spawn(end_of(program));
    silent.set_nonblocking(true).unwrap();
    let _connection = tokio::select! {
        connection = eventually(|| silent.accept(), Result::is_ok) => connection,
        ended = &mut ending => panic!("the program has not connected: {ended:?}"),
    };
    let children = fs::read_to_string(format!("/proc/{launcher}/task/{launcher}/children"));
    terminate(children.unwrap().trim().parse().unwrap());
    let (_, printed) = ending.await.unwrap();
    assert!(printed.contains("a signal has asked the process to end"), "{printed}");
}
