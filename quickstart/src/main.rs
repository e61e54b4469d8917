//! A service that replies to requests and works on tasks.
//!
//! - `cargo run` starts it in memory, and uses it once.
//! - `BROKER=amqp://localhost cargo run --features amqp091` serves other programs over RabbitMQ.
//! - `BROKER=postgres://user@localhost/database cargo run --features postgres` does so over PostgreSQL.

use std::{env, error::Error, sync::Arc};

use postrider::{
    Context, Defaults, HandlerError, Request, RpcClient, RpcServer, Service, SubmitOptions, Task,
    TaskWithResult, Transport, WorkQueue, Worker,
};
use serde::{Deserialize, Serialize};
use tracing_subscriber::{filter::Targets, fmt, prelude::*};

#[derive(Serialize, Deserialize)]
struct Greet {
    name: String,
}

impl Request for Greet {
    const METHOD: &'static str = "greet";
    type Reply = String;
}

async fn greet(request: Greet, _: Context) -> Result<String, HandlerError> {
    Ok(format!("Hello, {}!", request.name))
}

#[derive(Serialize, Deserialize)]
struct SendEmail {
    to: String,
}

impl Task for SendEmail {
    const TYPE: &'static str = "send_email";
}

impl TaskWithResult for SendEmail {
    type Output = String;
}

/// The first attempt fails. The task is retried.
async fn send_email(task: SendEmail, context: Context) -> Result<String, HandlerError> {
    match context.attempt() {
        1 => Err(HandlerError::transient("the mail server is busy")),
        attempt => Ok(format!("sent an email to {} at attempt {attempt}", task.to)),
    }
}

fn service(transport: &Arc<dyn Transport>) -> Service {
    Service::new("quickstart", &Defaults::of(transport).strict_versions(true).on(transport))
        .rpc(RpcServer::new("quickstart").method(greet))
        .worker(Worker::new(SendEmail::QUEUE).on_result(send_email))
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let filter: Targets = env::var("RUST_LOG").as_deref().unwrap_or("info").parse()?;
    tracing_subscriber::registry().with(filter).with(fmt::layer()).init();
    let Ok(broker) = env::var("BROKER") else { return demo().await };
    let transport = postrider::connect(&broker).await?;
    service(&transport).start().await?.run_until_signal().await?;
    Ok(())
}

async fn demo() -> Result<(), Box<dyn Error>> {
    let transport = postrider::connect("memory://").await?;
    let running = service(&transport).start().await?;

    let client = RpcClient::new(&transport).await?;
    println!("reply: {}", client.call("quickstart", &Greet { name: "Ada".into() }).await?);

    let queue = WorkQueue::new(&transport).await?;
    let task = SendEmail { to: "ada@example.com".into() };
    let task = queue.submit_for_result(&task, SubmitOptions::default()).await?;
    println!("task:  {}", task.result().await?);

    running.stop().await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// On the paused clock, delays take no time.
    #[tokio::test(start_paused = true)]
    async fn retries_failed_emails() {
        let transport = postrider::connect("memory://").await.unwrap();
        let _running = service(&transport).start().await.unwrap();
        let queue = WorkQueue::new(&transport).await.unwrap();
        let task = SendEmail { to: "ada@example.com".into() };
        let task = queue.submit_for_result(&task, SubmitOptions::default()).await.unwrap();
        assert_eq!(task.result().await.unwrap(), "sent an email to ada@example.com at attempt 2");
    }
}
