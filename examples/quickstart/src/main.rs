//! A service that replies to requests and works on tasks.
//!
//! - `cargo run` starts it on the file `quickstart.db`, and uses it once.
//! - `BROKER=sqlite:quickstart.db cargo run` serves the other programs of this machine. Its work survives a crash.
//! - `BROKER=amqp://localhost cargo run --features amqp091` serves other programs over RabbitMQ.
//! - `BROKER=postgres://user@localhost/database cargo run --features postgres` does so over PostgreSQL.
//! - `BROKER=nats://localhost cargo run --features nats` does so over NATS.

use std::{env, error::Error};

use postrider::prelude::*;
use serde::{Deserialize, Serialize};
use tracing_subscriber::{filter::Targets, fmt, prelude::*};

#[derive(Serialize, Deserialize, Request)]
#[request("greet", service = "quickstart", reply = String)]
struct Greet {
    name: String,
}

async fn greet(request: Greet) -> Result<String, HandlerError> {
    Ok(format!("Hello, {}!", request.name))
}

#[derive(Serialize, Deserialize, Task)]
#[task("send_email", output = String)]
struct SendEmail {
    to: String,
}

/// The first attempt fails. The task is retried.
async fn send_email(task: SendEmail, context: Context) -> Result<String, HandlerError> {
    match context.attempt() {
        1 => Err(HandlerError::transient("the mail server is busy")),
        attempt => Ok(format!("sent an email to {} at attempt {attempt}", task.to)),
    }
}

/// Its handlers receive only the versions of messages that they know.
fn service(post: &Postrider) -> ServiceBuilder {
    post.service("quickstart").method(greet).task(send_email)
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let filter: Targets = env::var("RUST_LOG").as_deref().unwrap_or("info").parse()?;
    tracing_subscriber::registry().with(filter).with(fmt::layer()).init();
    let Ok(broker) = env::var("BROKER") else { return demo().await };
    // A database is also the store, which stored tasks, sagas and schedules need.
    let is_database = broker.starts_with("sqlite:") || broker.starts_with("postgres");
    let post = if is_database {
        Postrider::open(&broker).await?
    } else {
        Postrider::connect(&broker).await?
    };
    service(&post).run_until_signal().await?;
    Ok(())
}

async fn demo() -> Result<(), Box<dyn Error>> {
    let post = Postrider::open("sqlite:quickstart.db").await?;
    let running = service(&post).start().await?;
    println!("reply: {}", post.call(&Greet { name: "Ada".into() }).await?);

    let task = SendEmail { to: "ada@example.com".into() };
    let id = post.submit_with(&task, SubmitOptions::default().stored()).await?;
    println!("task:  {}", post.result(&id).await?);

    running.stop().await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// On the paused clock, delays take no time.
    #[tokio::test(start_paused = true)]
    async fn retries_failed_emails() -> Result<(), Box<dyn Error>> {
        let post = Postrider::open("memory:").await?;
        let _running = service(&post).start().await?;
        let task = SendEmail { to: "ada@example.com".into() };
        let id = post.submit_with(&task, SubmitOptions::default().stored()).await?;
        assert_eq!(post.result(&id).await?, "sent an email to ada@example.com at attempt 2");
        Ok(())
    }
}
