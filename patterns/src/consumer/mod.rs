//! The consume loop of all servers, subscriptions and workers, with retries and graceful shutdown.
//!
//! - A message is settled after its handler has finished. Handlers run concurrently, in
//!   separate tasks.
//! - A failed message is retried as its [`RetryPolicy`] says, and then dead-lettered. For tasks and
//!   durable subscriptions, the broker counts and delays retries, so they continue after a restart.
//!   Messages that crash the process are dead-lettered at the delivery limit of the queue.
//! - If a store or the broker [fails](crate::HandlerError::is_outage) a handler, its message waits, and no failure counts.
//! - If the broker takes a message back after its consumer timeout, the handler is cancelled or not started.
//! - [`Running::stop`] lets running handlers finish. Messages that are not finished at its deadline
//!   return to the queue.
//!
//! # The path of a delivery
//!
//! Every pattern takes the same three steps:
//!
//! 1. The pattern makes one *attempt*, and says what should happen to the message: it is done, has failed, is postponed,
//!    or is for another consumer. It neither waits nor settles.
//! 2. One function chooses how, from that answer and the properties of the queue.
//! 3. The loop carries the choice out. If the broker refuses a copy, the function chooses again.
//!
//! ```text
//!                 ┌───────── hold ◄─────────┐
//!                 ▼                         │
//! queue ──► attempt ──► choose ─────────────┤
//!   ▲                     ▲                 ├──► acknowledge
//!   │                     └─── refused ──┐  ├──► dead letter ──► acknowledge
//!   ├── delay, then acknowledge ◄── copy ┴──┤
//!   └────────────────────────────── return ◄┘
//! ```
//!
//! | choice | the message | used for |
//! |---|---|---|
//! | return | goes back to its queue | a retry that the queue counts; a stop |
//! | copy | is published again with a delay, and with its counts in headers | a postponement; a long outage; a type without a handler; a retry that the queue cannot count, or that must skip what its handler has sent |
//! | hold | stays unacknowledged in this process | a short outage; ordered and ephemeral subscriptions; a retry or postponement if its copy is refused |
//! | dead letter | is published to its dead-letter queue, with its error | the last failure; an expired task |
//!
//! The original is acknowledged only after the broker has confirmed its copy or dead letter. A crash in between repeats
//! the message, and never loses it.
//!
//! # Example: start and stop a worker
//!
//! ```
//! use std::time::Duration;
//! use postrider::{Task, Worker};
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Serialize, Deserialize)]
//! struct SendEmail { to: String }
//! impl Task for SendEmail { const TYPE: &'static str = "send_email"; }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let transport = postrider::connect("memory://").await?;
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
mod attempt_timer;
mod attempts;
mod awaited;
mod batch;
mod bulk;
mod carried;
mod checkpoints;
mod consume_loop;
mod context;
mod copies;
mod counters;
mod dead_letter_target;
mod dead_letter_writer;
mod defaults;
mod disposition;
mod door;
mod entity_type;
mod flush;
mod handler_pool;
mod handler_runner;
mod in_progress;
mod inlet;
mod key_source;
mod last_failure;
mod ledger;
mod losses;
pub(crate) mod middleware;
mod obstacles;
mod overruns;
mod pause;
mod paused;
mod pings;
mod process;
mod progress;
mod received;
mod request_queue;
mod retry;
mod runner;
mod running;
mod scope;
mod sends;
mod settings;
mod state;
mod store_wait;
mod turns;
mod unhandled;
mod vanished;

pub(crate) use self::{
    attempt_timer::AttemptTimer,
    attempts::{Attempts, Ending},
    awaited::Awaited,
    batch::{Batching, Collector, EarlyFlush, EarlyFlushGuard},
    bulk::Bulk,
    consume_loop::QUIET_TIME,
    context::ProgressCallback,
    counters::{ConsumedQueue, Count, Counters},
    dead_letter_writer::DeadLetterWriter,
    disposition::{
        Disposition, MAX_HOLD, MAX_OUTAGE_DELAY, MAX_PASS_DELAY, MAX_TOTAL_DELAY, outage_delay,
    },
    door::Pass,
    entity_type::check_entity_type,
    flush::Flush,
    handler_runner::{HandlerRunner, RetryMode, catch_panic, panic_message},
    inlet::{Acked, Inlet},
    key_source::{Bus, CompleteKey, DurableKey, Format, KeySource, StoredRun, TaskResult},
    last_failure::{LastFailure, brief},
    ledger::{Activity, Ledger},
    middleware::{Middleware, MiddlewareStack},
    obstacles::{Obstacle, Obstacles},
    pause::PauseSwitch,
    paused::PausedQueues,
    process::Process,
    progress::FailedRequests,
    received::{FromStore, Received, without_slot},
    request_queue::{RequestQueue, is_about_queue, request_queue},
    runner::Runner,
    running::{Gauge, LoopControl, State},
    scope::{Scope, Scopes},
    sends::Outgoing,
    settings::{ConsumerPlan, Settings},
    store_wait::StoreWait,
    turns::{KeyFunction, Turns},
};
pub use self::{
    batch::{Batch, BatchLimits, Outcomes},
    context::Context,
    counters::{Outcome, RunStats},
    defaults::Defaults,
    ledger::WorkFailure,
    retry::{Decision, Jitter, Retries, RetryPolicy},
    running::{Running, StopReport},
    state::with_state,
    unhandled::Unhandled,
};
