//! The examples with a store or with varying output, with PostgreSQL alone. `brokers.rs` has the others.

use std::process::Stdio;

use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::Command,
    task::block_in_place,
    time::timeout,
};

use crate::{
    brokers::{lines, run},
    common::{TIMEOUT, with_database},
};

/// Compares the output with that in memory. `stable` removes what differs in each run.
async fn prints_the_same(program: &str, options: &[&str], stable: fn(&str) -> Vec<&str>) {
    with_database(async |url| {
        let arguments: Vec<_> = options.iter().flat_map(|option| [*option, &url]).collect();
        let (actual, expected) = block_in_place(|| (run(program, &arguments), run(program, &[])));
        assert_eq!(stable(&actual), stable(&expected));
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn saga() {
    /// The charge can fail before the reservation is made, which then needs no release.
    fn without_undone_reservation(output: &str) -> Vec<&str> {
        let mut lines = lines(output);
        let undone = ["inventory: reserve 8", "inventory: release 8"];
        if undone.iter().all(|line| lines.contains(line)) {
            lines.retain(|line| !undone.contains(line));
        }
        lines
    }
    prints_the_same(env!("CARGO_BIN_EXE_saga"), &["--broker"], without_undone_reservation).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cqrs() {
    prints_the_same(env!("CARGO_BIN_EXE_cqrs"), &["--broker", "--store"], lines).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn event_sourcing() {
    prints_the_same(env!("CARGO_BIN_EXE_event_sourcing"), &["--store"], lines).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn trace() {
    fn without_durations(output: &str) -> Vec<&str> {
        output.lines().map(|line| line.rsplit_once(" (").expect("a duration").0).collect()
    }
    prints_the_same(env!("CARGO_BIN_EXE_trace"), &["--broker"], without_durations).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jobs() {
    fn without_batches_and_times(output: &str) -> Vec<&str> {
        let lines = output.lines().filter(|line| !line.starts_with("recorded"));
        lines.map(|line| line.split_once("report of").map_or(line, |(start, _)| start)).collect()
    }
    let options = ["--broker", "--store"];
    prints_the_same(env!("CARGO_BIN_EXE_jobs"), &options, without_batches_and_times).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn outbox() {
    with_database(async |url| {
        let mut shop = Command::new(env!("CARGO_BIN_EXE_outbox"));
        shop.args(["--listen", "127.0.0.1:0", "--broker", &url, "--store", &url]);
        let mut shop = shop.stdout(Stdio::piped()).kill_on_drop(true).spawn().expect("it runs");
        let mut lines = BufReader::new(shop.stdout.take().expect("its output")).lines();
        let mut next_line = async || {
            let line = timeout(TIMEOUT, lines.next_line()).await.expect("a line in time");
            line.expect("text").expect("a line")
        };
        let orders = next_line().await.replace("listening on ", "") + "/orders";
        let request = ureq::post(&orders).content_type("application/json");
        let response = block_in_place(|| request.send(r#"{"id": "7", "cents": 1177}"#));
        assert_eq!(response.expect("a response").status(), 201);
        assert_eq!(next_line().await, "invoice for order 7: 1177 cents");
    })
    .await;
}
