//! Runs the Python program of the NATS guide against a service.

use postrider::prelude::*;
use postrider_testkit::nats::Server;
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_plain_client_submits_publishes_and_calls() {
    let (server, (sender, mut seen)) = (Server::start("").await, unbounded_channel::<String>());
    let post = Postrider::connect(&server.url()).await.expect("a connection");
    let service = post.service("greeter").state(sender).task(note).event(note).method(greet);
    let _running = service.start().await.expect("a service");

    let guide = include_str!("../../../docs/nats.md");
    let program = guide.split("```").find_map(|it| it.strip_prefix("python")).expect("a program");
    let mut python = Command::new(variable("POSTRIDER_PYTHON"));
    python.arg("-c").arg(program.replace("nats://localhost", &server.url())).kill_on_drop(true);
    let output = timeout(TIMEOUT, python.output()).await.expect("it ends").expect("Python runs");
    assert_eq!(String::from_utf8_lossy(&output.stdout), "Hello, Cy!\n", "{output:?}");
    let mut next =
        async || timeout(TIMEOUT, seen.recv()).await.expect("a message").expect("a name");
    let mut names = [next().await, next().await];
    names.sort();
    assert_eq!(names, ["Ann", "Bob"]);
}
