//! Middleware for message handlers and publishers.
//!
//! A [`Middleware`] wraps the handlers of subscriptions, workers, RPC servers, routers and splitters. The first
//! middleware added is the outermost.
//!
//! - Middleware runs for each attempt, and the retry policy sees its errors.
//! - Panics become errors with the code [`PANIC`](crate::codes::PANIC).
//! - The handler timeout does not include middleware.
//! - RPC requests that would exceed their deadline are rejected; see [`RpcServer::with`](crate::RpcServer::with).
//!
//! # Example: log failures
//!
//! ```
//! use async_trait::async_trait;
//! use postrider::{Context, HandlerError, Middleware, Next, Worker};
//!
//! #[derive(Debug)]
//! struct LogFailures;
//!
//! #[async_trait]
//! impl Middleware for LogFailures {
//!     async fn handle(&self, context: &Context, next: Next<'_>) -> Result<(), HandlerError> {
//!         let result = next.run(context).await;
//!         if let Err(error) = &result {
//!             eprintln!("{}: attempt {} failed: {error}", context.queue(), context.attempt());
//!         }
//!         result
//!     }
//! }
//!
//! let worker = Worker::new("send_email").with(LogFailures);
//! # drop(worker);
//! ```

mod before_commit;
mod circuit;
mod circuit_breaker;
mod claimed_key;
mod concurrency_limit;
mod deduplicate;
mod instrumented_publisher;
mod rate_limit;

pub(crate) use before_commit::before_commit;
pub use circuit::CircuitState;
pub use circuit_breaker::CircuitBreaker;
pub(crate) use claimed_key::{ClaimedKey, complete_key};
pub use concurrency_limit::ConcurrencyLimit;
pub use deduplicate::Deduplicate;
pub(crate) use instrumented_publisher::{InstrumentedPublisher, around_publisher};
pub use rate_limit::RateLimit;

pub use crate::{
    consumer::{
        Defaults,
        middleware::{MAX_WAIT, Middleware, Next},
    },
    io::PublisherMiddleware,
};
