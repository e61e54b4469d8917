//! Runs each part of the photo service in a process of its own, on RabbitMQ and on PostgreSQL.

use std::process::Command;

use serde_json::Value;
use tempfile::tempdir;
use tokio::task::spawn_blocking;

use crate::{
    common::{Protocol, VirtualHost, variable},
    support::{Photos, use_photos},
};

#[tokio::test]
#[ignore = "needs servers"]
async fn runs_in_four_processes_with_a_python_client() {
    runs_in_four_processes(Protocol::Amqp091).await;
}

#[tokio::test]
#[ignore = "needs servers"]
async fn runs_in_four_processes_over_amqp10() {
    runs_in_four_processes(Protocol::Amqp10).await;
}

#[tokio::test]
#[ignore = "needs servers"]
async fn runs_in_four_processes_with_postgres_alone() {
    let host = VirtualHost::new(Protocol::Postgres).await;
    let url = host.program_url();
    spawn_blocking(move || drop(start_and_use(&url, &url))).await.unwrap();
    host.remove().await;
}

#[tokio::test]
#[ignore = "needs servers"]
async fn runs_in_four_processes_on_nats() {
    let (host, folder) = (VirtualHost::new(Protocol::Nats).await, tempdir().unwrap());
    let (url, store) =
        (host.program_url(), format!("sqlite:{}", folder.path().join("photos.db").display()));
    spawn_blocking(move || drop(start_and_use(&url, &store))).await.unwrap();
}

/// Returns the processes that keep running.
fn start_and_use(broker: &str, store: &str) -> [Photos; 3] {
    let start = |role| Photos::start(&[role, "--broker", broker, "--store", store]);
    let mut others = ["thumbnails", "search", "billing"].map(start);
    // They log it after their start.
    let _metrics = others.each_mut().map(Photos::url);
    use_photos(&start("api").url());
    others
}

async fn runs_in_four_processes(protocol: Protocol) {
    let host = VirtualHost::new(protocol).await;
    let (url, python_url) = (host.program_url(), host.url_for(Protocol::Amqp091, host.name()));
    let used = spawn_blocking(move || {
        let folder = tempdir().unwrap();
        let store = format!("sqlite:{}", folder.path().join("photos.db").display());
        let _running = start_and_use(&url, &store);
        search_in_python(&python_url)
    });
    let found = used.await.unwrap();
    assert_eq!(found["data"]["total"], 12, "{found}");
    host.remove().await;
}

fn search_in_python(url: &str) -> Value {
    let client = concat!(env!("CARGO_MANIFEST_DIR"), "/search.py");
    let mut python = Command::new(variable("POSTRIDER_PYTHON"));
    let output = python.args([client, "cat"]).env("AMQP_URL", url).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}
