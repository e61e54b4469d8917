//! Workers of the last release and of this version on the same queues.

use std::{
    collections::{HashMap, HashSet},
    env,
    process::Stdio,
};

use postrider::{HandlerError, StoredStatus, SubmitOptions, WorkQueue, core::Env};
use postrider_compat_workflows::unhandled;
use serde_json::json;
use tokio::{
    io::{AsyncBufReadExt, BufReader, Lines},
    process::{Child, ChildStdout, Command},
};

use crate::{
    support::{soon, until},
    virtual_host::{VirtualHost, on_both},
};

const NEW: &str = env!("CARGO_BIN_EXE_old-queues");

fn old() -> String {
    env::var("POSTRIDER_OLD_QUEUES").expect("the exports of `scripts/old-program env`")
}

async fn start_worker(program: &str, host: &VirtualHost) -> (Child, Lines<BufReader<ChildStdout>>) {
    let mut command = Command::new(program);
    command.args([&host.url(), "work"]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.kill_on_drop(true).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    assert_eq!(soon(lines.next_line()).await.unwrap().as_deref(), Some("ready"));
    (child, lines)
}

async fn submit(program: &str, host: &VirtualHost, from: usize, to: usize) {
    let arguments = [&host.url(), "submit", &from.to_string(), &to.to_string()];
    assert!(Command::new(program).args(arguments).status().await.unwrap().success());
}

/// `first` declares the queues. Both programs submit delayed jobs, and retry those of the other.
async fn share_queues(first: &str, second: &str, host: &VirtualHost) {
    let count: usize = env::var("POSTRIDER_SHARED_TASKS").map_or(1_000, |it| it.parse().unwrap());
    let (_first, mut first_done) = start_worker(first, host).await;
    let (_second, mut second_done) = start_worker(second, host).await;
    let completed = async {
        let mut done = HashMap::new();
        let mut shares = [0, 0];
        while done.len() < count - count / 100 {
            let (worker, line) = tokio::select! {
                line = soon(first_done.next_line()) => (0, line),
                line = second_done.next_line() => (1, line),
            };
            let number: usize = line.unwrap().expect("a running worker").parse().unwrap();
            assert!(number < count && number % 100 != 99, "job {number} cannot complete");
            let now = ([first, second][worker], Env::system().timestamp());
            if let Some(before) = done.insert(number, now) {
                panic!("job {number} of {} was completed twice: {before:?}, {now:?}", host.url());
            }
            shares[worker] += 1;
        }
        assert!(!shares.contains(&0), "{shares:?}");
    };
    tokio::join!(
        completed,
        submit(first, host, 0, count / 2),
        submit(second, host, count / 2, count)
    );
    let transport = host.connect().await;
    until(async || {
        transport.queue_info("dead_letter_job").await.unwrap().unwrap().ready == count as u64 / 100
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn shares_the_queues_of_the_release() {
    on_both(async |host| share_queues(&old(), NEW, host).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_release_shares_these_queues() {
    on_both(async |host| share_queues(NEW, &old(), host).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn delayed_jobs_survive_a_rolling_deploy_and_its_rollback() {
    let old = old();
    on_both(async |host| {
        let (mut worker, mut done) = start_worker(&old, host).await;
        let mut open: HashSet<usize> = (0..98).collect();
        for (from, leaving, coming) in [(0, &*old, NEW), (49, NEW, &*old)] {
            let next = start_worker(coming, host).await;
            submit(leaving, host, from, from + 49).await;
            drop(worker.stdin.take());
            while let Some(line) = soon(done.next_line()).await.unwrap() {
                open.remove(&line.parse().unwrap());
            }
            (worker, done) = next;
        }
        while !open.is_empty() {
            let line = soon(done.next_line()).await.unwrap().expect("a running worker");
            open.remove(&line.parse().unwrap());
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_release_takes_the_tasks_that_wait_for_a_handler() {
    let old =
        env::var("POSTRIDER_OLD_WORKFLOWS").expect("the exports of `scripts/old-program env`");
    on_both(async |host| {
        unhandled::write(&host.url()).await;
        let resumed = Command::new(&old).args(["resume-unhandled", &host.url()]).status().await;
        assert!(resumed.unwrap().success());
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn records_the_stored_tasks_of_a_worker_of_the_release() {
    on_both(async |host| {
        let _worker = start_worker(&old(), host).await;
        let (transport, store) = (host.connect().await, postrider::store("memory:").await.unwrap());
        let queue = WorkQueue::builder(&transport).store(&store).connect().await.unwrap();
        for (number, status, reason) in
            [(2, StoredStatus::Done, None), (99, StoredStatus::Failed, Some("not yet"))]
        {
            let (job, options) =
                (json!({"number": number, "text": ""}), SubmitOptions::default().stored());
            let id = queue.submit_named("job", "job", &job, options).await.unwrap();
            let task = soon(queue.tasks().unwrap().wait(&id)).await.unwrap();
            assert_eq!(
                (task.status, task.error.as_ref().map(HandlerError::message)),
                (status, reason)
            );
        }
    })
    .await;
}
