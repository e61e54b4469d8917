//! The consume loop of all servers, subscriptions and workers, with retries and graceful shutdown.
//!
//! - A message is settled after its handler has finished. Handlers run concurrently, each in its
//!   own task.
//! - A failed message is retried as its [`RetryPolicy`] says, and then dead-lettered. For tasks and
//!   durable subscriptions, the broker counts and delays retries, so they continue after a restart.
//!   Messages that crash the process are dead-lettered at the delivery limit of the queue.
//! - If the broker takes a message back after its consumer timeout, the handler is cancelled or not started.
//! - [`Running::stop`] lets running handlers finish. Messages that are not finished at its deadline
//!   return to the queue.
//!
//! # Example: start and stop a worker
//!
//! ```
//! use std::{sync::Arc, time::Duration};
//! use postrider_core::Transport;
//! use postrider_patterns::{Task, Worker};
//! use postrider_transport_inmemory::InMemory;
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Serialize, Deserialize)]
//! struct SendEmail { to: String }
//! impl Task for SendEmail { const TYPE: &'static str = "send_email"; }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let transport: Arc<dyn Transport> = Arc::new(InMemory::connect("memory://")?);
//! let running = Worker::new("send_email")
//!     .on(|_task: SendEmail, _context| async { Ok(()) })
//!     .concurrency(8)
//!     .start(&transport)
//!     .await?;
//! assert!(running.is_running());
//! let report = running.stop(Duration::from_secs(5)).await;
//! assert_eq!(report.released, 0);
//! # Ok(())
//! # }
//! ```

mod active_delivery;
mod attempt;
mod batch;
mod consume_loop;
mod context;
mod counters;
mod dead_letter_target;
mod dead_letter_writer;
mod defaults;
mod handler_runner;
mod intake;
mod key_source;
mod last_failure;
pub(crate) mod middleware;
mod obstacles;
mod overruns;
mod pause;
mod paused;
mod pings;
mod process;
mod put_back;
mod request_queue;
mod requeue;
mod retry;
mod runner;
mod running;
mod scope;
mod settings;
mod state;
mod store_wait;
mod vanished;

pub(crate) use self::{
    attempt::Attempt,
    batch::{Batching, Collector, Hurry, HurryGuard, as_suspect},
    consume_loop::QUIET_TIME,
    context::ProgressCallback,
    counters::{ConsumedQueue, Count, Counters},
    dead_letter_writer::DeadLetterWriter,
    handler_runner::{HandlerRunner, RetryMode, catch_panic, panic_message},
    intake::Intake,
    key_source::{Bus, CompleteKey, DurableKey, Format, KeySource, TaskResult},
    last_failure::{LastFailure, brief},
    middleware::{Middleware, MiddlewareStack},
    obstacles::{Obstacle, Obstacles},
    pause::PauseSwitch,
    paused::PausedQueues,
    process::{Disposition, Process},
    put_back::{MAX_HOLD, MIN_HOLD, PutBack},
    request_queue::{RequestQueue, is_about_queue, request_queue},
    runner::Runner,
    running::{Gauge, LoopControl, State},
    scope::{Scope, Scopes},
    settings::{ConsumerPlan, Settings},
    store_wait::StoreWait,
};
pub use self::{
    batch::{Batch, BatchLimits, Outcomes},
    context::Context,
    counters::{Outcome, RunStats},
    defaults::Defaults,
    retry::{Decision, Jitter, Retries, RetryPolicy},
    running::{Running, StopReport},
    state::with_state,
};
