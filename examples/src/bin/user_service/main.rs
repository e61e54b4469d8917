//! An RPC service for clients in any language, with JSON messages.
//!
//! `cargo run -p postrider-examples --bin user_service -- --broker amqp://…`
//!
//! Clients send requests such as `{"method": "get_user_info", "params": {"user_id": 4}}` to the queue
//! `rpc_user_service`. The format is described in `docs/wire.md`.

mod users;

use std::{
    error::Error,
    future::{Ready, ready},
    sync::Arc,
    time::Duration,
};

use clap::Parser;
use postrider::{Context, HandlerError, RpcServer, Service};
use postrider_examples::BrokerArgs;
use serde::{Deserialize, Serialize};

use crate::users::{User, Users};

const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Parser)]
struct Args {
    #[command(flatten)]
    broker: BrokerArgs,
    /// Maximum number of requests that are handled at once
    #[arg(long, default_value_t = 16)]
    concurrency: usize,
}

/// The parameters of each method.
#[derive(Debug, Deserialize)]
struct UserParams {
    user_id: UserId,
}

/// Some clients send numbers as strings.
#[derive(Debug, Clone, Deserialize)]
#[serde(untagged)]
enum UserId {
    Number(u32),
    Text(String),
}

impl UserId {
    fn parse(&self) -> Result<u32, HandlerError> {
        match self {
            Self::Number(number) => Ok(*number),
            Self::Text(text) => text.parse().map_err(|_| {
                HandlerError::invalid("user_id must be an integer").with_code("INVALID_PARAMS")
            }),
        }
    }
}

/// Returns a method that looks up a user and replies with `view`.
fn method<T: Serialize + Send + 'static>(
    users: &Arc<Users>,
    view: impl Fn(&User) -> T + Send + Sync + 'static,
) -> impl Fn(UserParams, Context) -> Ready<Result<T, HandlerError>> + Send + Sync + 'static {
    let users = Arc::clone(users);
    move |params, _context| {
        ready(params.user_id.parse().and_then(|id| {
            match users.get(id) {
                Some(user) => Ok(view(user)),
                None => Err(HandlerError::not_found(format!("user {id} does not exist"))
                    .with_code("USER_NOT_FOUND")),
            }
        }))
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let Args { broker, concurrency } = Args::parse();
    let transport = broker.transport().await?;
    let users = Arc::new(Users::from_sample());
    let server = RpcServer::new("user_service")
        .method_named("get_user_info", method(&users, User::info))
        .method_named("get_user_profile", method(&users, User::profile))
        .method_named("get_user_orders", method(&users, User::orders))
        .method_named("get_user_preferences", method(&users, User::preferences))
        .concurrency(concurrency);
    let service = Service::new("user_service", &transport)
        .rpc(server)
        .stop_deadline(SHUTDOWN_TIMEOUT)
        .start()
        .await?;
    println!("ready");
    // Runs until Ctrl-C or SIGTERM.
    service.run_until_signal().await?;
    transport.close(SHUTDOWN_TIMEOUT).await?;
    Ok(())
}
