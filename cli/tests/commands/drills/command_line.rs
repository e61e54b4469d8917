//! The drills from a shell. Each follows the commands that `status` suggests.

use std::process::Command;

use tokio::task::block_in_place;

use crate::drills::{
    billing::{BACKLOG, Billing, Broker, PASSWORD, SAGA},
    wait::{promptly, until_visible, with_all},
};

#[track_caller]
fn output(mut command: Command) -> String {
    let output = block_in_place(|| command.output()).expect("the tool runs");
    assert!(crate::has_succeeded(output.status), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).expect("text")
}

#[track_caller]
fn run(billing: &Billing, arguments: &[&str]) -> String {
    let mut tool = billing.tool();
    tool.args(arguments);
    output(tool)
}

/// Pastes the suggested command that begins with these words into a shell.
#[track_caller]
fn paste(billing: &Billing, status: &str, words: &str) -> String {
    let line = status.lines().map(str::trim).find(|line| line.starts_with(words));
    let line = line.unwrap_or_else(|| panic!("no {words:?} in:\n{status}"));
    let mut shell = billing.with_urls(Command::new("sh"));
    shell.args(["-ec", &line.replacen("postrider", "\"$0\"", 1), env!("CARGO_BIN_EXE_postrider")]);
    output(shell)
}

/// Returns the problems, which are the first paragraph of `status`. No row may then show the service or `part` as healthy.
async fn shows_problem(billing: &Billing, part: &str, texts: &[&str]) -> String {
    let (problems, status) = promptly(&format!("{texts:?}"), async || {
        let output = block_in_place(|| billing.tool().args(["status", "billing"]).output())
            .expect("the tool runs");
        let status = String::from_utf8(output.stdout).expect("text");
        Ok((with_all(status.split("\n\n").next().unwrap_or_default().to_owned(), texts)?, status))
    })
    .await;
    for (name, healthy) in [("billing ", "ok"), (part, "consuming")] {
        let row = status.lines().find_map(|line| line.strip_prefix(name)).expect(&status);
        assert!(!row.trim_start().starts_with(healthy), "{status}");
    }
    problems
}

async fn shows_no_problem(billing: &Billing) {
    until_visible(&["No problems."], async || run(billing, &["status"])).await;
}

async fn backlog(broker: Broker) {
    let billing = Billing::start(broker).await;
    billing.cause_backlog().await;
    shows_problem(
        &billing,
        "worker invoice",
        &["billing", "wait in queue 'invoice'", "none was taken"],
    )
    .await;
    until_visible(&["1        invoice", "worker invoice"], async || run(&billing, &["running"]))
        .await;
    run(&billing, &["pause", "billing", "invoice"]);
    billing.repair_mail();
    let status = shows_problem(&billing, "worker invoice", &["paused"]).await;
    assert!(billing.invoiced_cents() < BACKLOG / 2);
    paste(&billing, &status, "postrider resume");
    billing.has_invoiced(BACKLOG).await;
    shows_no_problem(&billing).await;
    billing.remove().await;
}

async fn poison_task(broker: Broker) {
    let billing = Billing::start(broker).await;
    billing.submit(1, -250).await;
    let status = shows_problem(&billing, "worker invoice", &["1 dead letter", "-250 cents"]).await;
    let list = paste(&billing, &status, "postrider dead-letters list");
    let row = list.lines().find(|line| line.contains("NEGATIVE")).expect(&list);
    let id = row.split(' ').next().expect("an ID");
    let body = run(&billing, &["dead-letters", "show", "invoice", &id[..8], "--body"]);
    let body = with_all(body, &["\"cents\": -250"]).unwrap();
    run(
        &billing,
        &["dead-letters", "redrive", "invoice", id, "--yes", "--merge", r#"{"cents": 250}"#],
    );
    billing.has_invoiced(250).await;
    shows_no_problem(&billing).await;
    let original = run(&billing, &["dead-letters", "show", "invoice", id, "--originals", "--body"]);
    assert_eq!(original, body);
    billing.remove().await;
}

async fn stuck_saga(broker: Broker) {
    let billing = Billing::start(broker).await;
    billing.start_saga().await;
    let status = shows_problem(&billing, "sagas", &[SAGA, "the address is missing"]).await;
    with_all(paste(&billing, &status, "postrider sagas show"), &["billing.ship"]).unwrap();
    billing.add_address();
    paste(&billing, &status, "postrider sagas retry");
    billing.has_completed_its_saga().await;
    shows_no_problem(&billing).await;
    billing.remove().await;
}

async fn failing_projection(broker: Broker) {
    let billing = Billing::start(broker).await;
    billing.book_bad_event().await;
    let status =
        shows_problem(&billing, "projection revenue", &["revenue", "account/bad", "below zero"])
            .await;
    billing.has_readiness(true).await;
    paste(
        &billing,
        &status.replace("projections skip", "projections skip --yes"),
        "postrider projections skip",
    );
    billing.has_booked(12).await;
    shows_no_problem(&billing).await;
    billing.remove().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn dead_database() {
    let billing = Billing::start(Broker::RabbitMq).await;
    shows_no_problem(&billing).await;
    billing.kill_database();
    shows_problem(&billing, "projection revenue", &["DOWN      billing: the store", "connect"])
        .await;
    billing.has_readiness(false).await;
    billing.restart_database();
    billing.has_readiness(true).await;
    shows_no_problem(&billing).await;
    billing.remove().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn dead_database_that_is_also_the_broker() {
    let billing = Billing::start(Broker::Postgres).await;
    shows_no_problem(&billing).await;
    billing.kill_database();
    billing.has_readiness(false).await;
    let status = block_in_place(|| billing.tool().arg("status").output()).expect("the tool runs");
    assert_eq!(status.status.code(), Some(1), "{status:?}");
    let error = String::from_utf8(status.stderr).expect("text");
    assert!(
        error.starts_with("error: broker: ")
            && !error.contains("Check --")
            && !error.contains(PASSWORD),
        "{error}"
    );
    billing.restart_database();
    billing.has_readiness(true).await;
    shows_no_problem(&billing).await;
    billing.submit(1, 250).await;
    billing.has_invoiced(250).await;
    billing.remove().await;
}

macro_rules! on {
    ($module:ident: $broker:ident; $($name:ident),+) => {
        mod $module {
            $(#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            #[ignore = "needs servers"]
            async fn $name() { super::$name(super::Broker::$broker).await; })+
        }
    };
}

on!(rabbitmq: RabbitMq; backlog, poison_task, stuck_saga, failing_projection);
on!(postgres: Postgres; backlog, poison_task, stuck_saga, failing_projection);
on!(nats: Nats; backlog, poison_task);
