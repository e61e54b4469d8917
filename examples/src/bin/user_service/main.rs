//! An RPC service for clients in any language, with JSON messages.
//!
//! `cargo run -p postrider-examples --bin user_service -- --broker amqp://…`
//!
//! Clients send requests such as `{"method": "get_user_info", "params": {"user_id": 4}}` to the queue
//! `rpc_user_service`. The format is described in `docs/wire.md`.

mod users;

use std::{error::Error, sync::Arc};

use clap::Parser;
use postrider::prelude::*;
use postrider_examples::BrokerArgs;
use serde::{Deserialize, Serialize};

use crate::users::{Info, Orders, Preferences, Profile, User, Users};

const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Parser)]
struct Args {
    #[command(flatten)]
    broker: BrokerArgs,
    /// Maximum number of requests that are handled at once
    #[arg(long, default_value_t = 16)]
    concurrency: usize,
}

#[derive(Serialize, Deserialize, Request)]
#[request("get_user_info", service = "user_service", reply = Info)]
struct GetInfo(UserParams);

#[derive(Serialize, Deserialize, Request)]
#[request("get_user_profile", service = "user_service", reply = Profile)]
struct GetProfile(UserParams);

#[derive(Serialize, Deserialize, Request)]
#[request("get_user_orders", service = "user_service", reply = Orders)]
struct GetOrders(UserParams);

#[derive(Serialize, Deserialize, Request)]
#[request("get_user_preferences", service = "user_service", reply = Preferences)]
struct GetPreferences(UserParams);

/// The parameters of each method.
#[derive(Debug, Serialize, Deserialize)]
struct UserParams {
    user_id: UserId,
}

/// Some clients send numbers as strings.
#[derive(Debug, Clone, Serialize, Deserialize)]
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

/// Looks up a user and replies with `view`.
async fn find<T>(
    users: State<Arc<Users>>,
    params: UserParams,
    view: fn(&User) -> T,
) -> Result<T, HandlerError> {
    let id = params.user_id.parse()?;
    users.get(id).map(view).ok_or_else(|| {
        HandlerError::not_found(format!("user {id} does not exist")).with_code("USER_NOT_FOUND")
    })
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let Args { broker, concurrency } = Args::parse();
    let post = broker.connect().await?;
    let service = post
        .service("user_service")
        .state(Arc::new(Users::from_sample()))
        .method(|users, GetInfo(params)| find(users, params, User::info))
        .method(|users, GetProfile(params)| find(users, params, User::profile))
        .method(|users, GetOrders(params)| find(users, params, User::orders))
        .method(|users, GetPreferences(params)| find(users, params, User::preferences))
        .server("user_service", |server| server.concurrency(concurrency))
        .configure(|service| service.stop_deadline(SHUTDOWN_TIMEOUT))
        .start()
        .await?;
    println!("ready");
    // Runs until Ctrl-C or SIGTERM.
    service.run_until_signal().await?;
    Ok(())
}
