//! Request and reply: calls to the methods of a service.
//!
//! Call a service with `Postrider::call`, and add the handler to that service with `method`:
//!
//! ```
//! use postrider::prelude::*;
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Serialize, Deserialize, Request)]
//! #[request("greet", service = "greeter", reply = String)]
//! struct Greet { name: String }
//!
//! async fn greet(request: Greet) -> Result<String, HandlerError> {
//!     Ok(format!("Hello, {}!", request.name))
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let post = Postrider::connect("memory://").await?;
//! let _greeter = post.service("greeter").method(greet).start().await?;
//! assert_eq!(post.call(&Greet { name: "Ada".into() }).await?, "Hello, Ada!");
//! # Ok(())
//! # }
//! ```
//!
//! `Postrider::call_with` takes [`CallOptions`], such as a timeout or an idempotency key.
//!
//! # Further options
//!
//! `Postrider::rpc_client` returns the client's [`RpcClient`], and `ServiceBuilder::server` changes an [`RpcServer`].
//!
//! An [`RpcServer`] handles the requests of a service. An [`RpcClient`] sends requests and receives
//! the replies to all of its calls through one queue. A call returns the reply, the error of the
//! service, [`RpcError::Unavailable`] if no server is running, or [`RpcError::TimedOut`].
//!
//! Requests are handled at least once. If a server crashes or cannot publish the reply, the request
//! is handled again. The server stores the replies of [idempotent](Request::IDEMPOTENT) requests,
//! and returns them to repeated requests.
//!
//! | task | method |
//! |---|---|
//! | call a method and wait for its reply | [`RpcClient::call`] |
//! | start a call, and wait later | [`RpcClient::call_async`] |
//! | make many calls with one deadline | [`RpcClient::call_batch`] |
//! | ask all servers of a service, or several services | [`RpcClient::gather`], [`RpcClient::gather_from`] |
//! | receive a reply of many items | [`RpcClient::call_stream`] |
//! | prevent a call from being handled after its timeout | [`RpcClient::withdraw`] |
//!
//! # Example: a server without the client
//!
//! ```
//! use std::time::Duration;
//! use postrider::{HandlerError, Request, RpcClient, RpcServer};
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Serialize, Deserialize)]
//! struct Reserve { sku: String, quantity: u32 }
//!
//! impl Request for Reserve {
//!     const METHOD: &'static str = "reserve";
//!     type Reply = u32;
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let transport = postrider::connect("memory://").await?;
//! let server = RpcServer::new("inventory")
//!     .method(|request: Reserve, _context| async move {
//!         if request.quantity > 20 {
//!             return Err(HandlerError::rejected("OUT_OF_STOCK", "20 are left"));
//!         }
//!         Ok(20 - request.quantity)
//!     })
//!     .start(&transport)
//!     .await?;
//!
//! let client = RpcClient::new(&transport).await?;
//! let left = client.call("inventory", &Reserve { sku: "cd-1".into(), quantity: 3 }).await?;
//! assert_eq!(left, 17);
//! server.stop(Duration::from_secs(5)).await;
//! # Ok(())
//! # }
//! ```

mod bus;
mod client;
mod control;
pub(crate) mod owners;
mod repeats;
mod request;
mod server;
mod shortcut;
mod unconfirmed;
mod wire;
mod withdraw;

pub(crate) use self::withdraw::FailedStep;

use postrider_core::{Error, ErrorKind, Result};

use crate::codec::Limits;
pub use crate::error::{DomainError, RejectionDetail, RpcError};
pub(crate) use repeats::repeated_key;
pub(crate) use server::MAX_WAITING;

pub(crate) use bus::{Bus, CommandBody, QueryBody};
pub use client::{
    Answer, BatchOptions, CallHandle, CallOptions, Gather, GatherFailure, Gathered, ReplyStream,
    RpcClient, RpcClientBuilder, RpcClientStats, StreamOptions,
};
pub use request::{Request, SentTo};
pub use server::{Completion, MethodDescription, RpcServer, ServiceDescription};

fn check_limits(operation: &'static str, limits: Limits) -> Result<()> {
    if limits.max_body_bytes > 0 {
        return Ok(());
    }
    Err(Error::new(ErrorKind::Invalid, operation, "max_body_bytes must be at least 1"))
}
