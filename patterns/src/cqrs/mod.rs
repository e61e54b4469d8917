//! Commands and queries: requests that an exchange routes by their types, so that callers need no name of a service.
//!
//! Send them with `Postrider::send` and `Postrider::ask`, and add their handlers to a service with `command` and `query`:
//!
//! ```
//! use postrider::prelude::*;
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Serialize, Deserialize, Command)]
//! #[command("create_user")]
//! struct CreateUser(String);
//!
//! #[derive(Serialize, Deserialize, Query)]
//! #[query("count_users", reply = u64)]
//! struct CountUsers;
//!
//! async fn create_user(user: CreateUser, context: Context) -> Result<(), HandlerError> {
//!     println!("{} is {}", context.command()?.aggregate_id, user.0);
//!     Ok(())
//! }
//!
//! async fn count_users(_: CountUsers) -> anyhow::Result<u64> {
//!     Ok(1)
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let post = Postrider::connect("memory://").await?;
//! let _service = post.service("users").command(create_user).query(count_users).start().await?;
//! post.send("user-7", &CreateUser("Ann".into())).await?;
//! assert_eq!(post.ask(&CountUsers).await?, 1);
//! # Ok(())
//! # }
//! ```
//!
//! # Further options
//!
//! `ServiceBuilder::command_server` and `ServiceBuilder::query_server` change the servers.
//!
//! - A **command** changes one aggregate, for example a user. [`RpcServer::commands`](crate::RpcServer::commands)
//!   creates a server for commands, and a [`CommandBus`] sends them. A repeated command has no second effect.
//! - A **query** changes nothing. [`RpcServer::queries`](crate::RpcServer::queries) creates a server for queries, and a
//!   [`QueryBus`] sends them. A [`QueryCache`] keeps answers until an event changes them.
//!
//! Commands and queries are [`Request`](crate::Request)s. Their servers have all options of an
//! [`RpcServer`](crate::RpcServer), but each of them has its own queue and JSON format.
//!
//! # Example: a command without the client
//!
//! ```
//! use postrider::{Context, Request, RpcServer, cqrs::CommandBus};
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Serialize, Deserialize)]
//! struct CreateUser { name: String }
//!
//! impl Request for CreateUser {
//!     const METHOD: &'static str = "create_user";
//!     type Reply = String;
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let transport = postrider::connect("memory://").await?;
//! let _server = RpcServer::commands("users")
//!     .method(|user: CreateUser, context: Context| async move {
//!         Ok(format!("{} is {}", context.command()?.aggregate_id, user.name))
//!     })
//!     .start(&transport)
//!     .await?;
//!
//! let commands = CommandBus::new(&transport).await?;
//! let reply = commands.send("user-7", &CreateUser { name: "Ann".into() }).await?;
//! assert_eq!(reply, "user-7 is Ann");
//! # Ok(())
//! # }
//! ```

mod cache;
mod changes;
mod command;
mod query;

pub use self::{
    cache::QueryCache,
    command::{Command, CommandBus},
    query::QueryBus,
};
