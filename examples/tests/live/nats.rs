//! Runs the Python program of the NATS guide against a service.

use postrider::prelude::*;
use postrider_testkit::{nats::Server, wait::eventually_async};
use serde::{Deserialize, Serialize};
use tokio::{
    process::Command,
    sync::mpsc::{UnboundedSender, unbounded_channel},
    time::timeout,
};

use crate::common::{TIMEOUT, variable};

#[derive(Serialize, Deserialize, Task, Event, Request)]
#[task("send_email")]
#[event("user.registered")]
#[request("greet", service = "greeter", reply = String)]
struct User {
    name: String,
}

async fn note(State(seen): State<UnboundedSender<String>>, user: User) -> Result<(), HandlerError> {
    seen.send(user.name).expect("the test waits");
    Ok(())
}

async fn greet(user: User) -> Result<String, HandlerError> {
    Ok(format!("Hello, {}!", user.name))
}

/// Returns the output of the last program of the guide.
async fn run_python(server: &Server) -> String {
    let guide = include_str!("../../../docs/nats_subjects.md");
    let program =
        guide.split("```").filter_map(|it| it.strip_prefix("python")).last().expect("a program");
    let mut python = Command::new(variable("POSTRIDER_PYTHON"));
    python.arg("-c").arg(program.replace("nats://localhost", &server.url())).kill_on_drop(true);
    let output = timeout(TIMEOUT, python.output()).await.expect("it ends").expect("Python runs");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).expect("text")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_plain_client_submits_publishes_and_calls() {
    let (server, (sender, mut seen)) = (Server::start("").await, unbounded_channel::<String>());
    let post = Postrider::connect(&server.url()).await.expect("a connection");
    let service = post.service("greeter").state(sender).task(note).event(note).method(greet);
    let _running = service.start().await.expect("a service");

    assert_eq!(run_python(&server).await, "Hello, Cy!\n");
    let mut next =
        async || timeout(TIMEOUT, seen.recv()).await.expect("a message").expect("a name");
    let mut names = [next().await, next().await];
    names.sort();
    assert_eq!(names, ["Ann", "Bob"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_service_empties_a_full_server_without_memory() {
    for has_run_before in [true, false] {
        let server = Server::start("jetstream { max_file_store: 4MB, max_memory_store: 0 }").await;
        let (sender, mut seen) = unbounded_channel::<String>();
        let start = async || {
            let post = Postrider::connect(&server.url()).await.unwrap();
            let worker = post.service("greeter").state(sender.clone()).task(note);
            // Only the queues of the tasks exist without the service.
            let service = if has_run_before { worker.event(note).method(greet) } else { worker };
            service.start().await.unwrap()
        };
        if has_run_before {
            start().await.stop().await;
        }
        let (post, mut accepted) = (Postrider::connect(&server.url()).await.unwrap(), 0);
        while post.submit(&User { name: "x".repeat(100_000) }).await.is_ok() {
            accepted += 1;
        }
        assert!(accepted > 30, "{accepted}");
        let _running = start().await;
        for _ in 0..accepted {
            timeout(TIMEOUT, seen.recv()).await.expect("a task");
        }
        eventually_async(
            async || post.transport().has_exchange("send_email.control").await.unwrap(),
            |it| *it,
        )
        .await;
    }
}
