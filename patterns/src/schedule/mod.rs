//! Schedules: tasks, events and sagas at the times of a cron expression or an interval.
//!
//! Add a [`Schedule`] to a service with `schedule`. The client needs a store.
//!
//! ```
//! use postrider::prelude::*;
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Serialize, Deserialize, Task)]
//! #[task("cleanup")]
//! struct Cleanup { before: i64 }
//!
//! async fn cleanup(task: Cleanup) -> anyhow::Result<()> {
//!     println!("deleting uploads before {}", task.before);
//!     Ok(())
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let post = Postrider::open("memory:").await?;
//! let hourly = Schedule::every("cleanup", Duration::from_secs(3_600))
//!     .submit(|tick| Cleanup { before: tick.time.timestamp() });
//! let _service = post.service("uploads").task(cleanup).schedule(hourly).start().await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Further options
//!
//! `Postrider::set_schedule` creates a schedule at run time, and `Postrider::schedules` returns the client's [`Schedules`].
//!
//! Each instance of a program runs a [`Scheduler`] with the same [schedules](Schedule). A [`Tick`] is committed to the
//! store together with its task, event or saga, so exactly one instance succeeds. [`Schedules`] lists, pauses and runs
//! them from any process, and [sets](Schedules::set) further ones at run time. Cron expressions need the feature `cron`.
//! The guide is `docs/schedules.md`.
//!
//! # Example: a scheduler on a simulated clock, without the client
//!
//! ```
//! use std::{sync::Arc, time::Duration};
//! use postrider::{
//!     Schedule, Scheduler, Store, Task, Transport, core::Env, inmemory::InMemory,
//!     store::InMemoryStore,
//! };
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Serialize, Deserialize)]
//! struct Cleanup { before: i64 }
//! impl Task for Cleanup { const TYPE: &'static str = "cleanup"; }
//!
//! # #[tokio::main(flavor = "current_thread", start_paused = true)]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let env = Env::simulated(1);
//! let transport: Arc<dyn Transport> = Arc::new(InMemory::connect_with("memory://", env.clone())?);
//! let store: Arc<dyn Store> = Arc::new(InMemoryStore::new(env));
//! let hourly = Schedule::every("cleanup", Duration::from_secs(3_600))
//!     .submit(|tick| Cleanup { before: tick.time.timestamp() });
//! let running = Scheduler::new(&store).schedule(hourly).start(&transport).await?;
//! tokio::time::sleep(Duration::from_secs(3 * 3_600 + 1)).await;
//! assert_eq!(running.stats().acked, 3);
//! # Ok(())
//! # }
//! ```

mod action;
mod builder;
mod client;
#[cfg(feature = "cron")]
mod cron;
mod describe;
mod edit;
mod entry;
mod info;
mod instance;
mod policy;
mod presence;
mod record;
mod run_time;
mod scheduler;
mod slot;
mod tick;
mod timing;

#[doc(hidden)]
pub use self::edit::{EditedSchedule, ScheduleEdit};
pub use self::{
    builder::Schedule,
    client::Schedules,
    info::{Definition, Run, ScheduleInfo, SchedulePage, ScheduleState, Skip, SkipReason},
    policy::{Missed, Overlap},
    scheduler::{RunningScheduler, Scheduler},
    tick::Tick,
};
pub(crate) use self::{
    entry::{Trouble, Troubles},
    record::due_schedule,
    run_time::{scheduled_envelope, visit_schedules},
};
