//! Work queues: each task is handled by one of several workers.
//!
//! Submit a task with `Postrider::submit`, and add its handler to a service with `task`:
//!
//! ```
//! use postrider::prelude::*;
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Serialize, Deserialize, Task)]
//! #[task("resize")]
//! struct Resize { photo: u64 }
//!
//! async fn resize(task: Resize) -> anyhow::Result<()> {
//!     println!("resizing {}", task.photo);
//!     Ok(())
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let post = Postrider::connect("memory://").await?;
//! let _service = post.service("photos").task(resize).start().await?;
//! post.submit(&Resize { photo: 7 }).await?;
//! # Ok(())
//! # }
//! ```
//!
//! `Postrider::submit_with` takes [`SubmitOptions`], such as a delay or a priority. For a [stored](SubmitOptions::stored) task,
//! the client also has `status`, `result` and `cancel`.
//!
//! # Further options
//!
//! `Postrider::work_queue` returns the client's [`WorkQueue`], and `ServiceBuilder::worker` changes the [`Worker`] of a queue.
//!
//! A [`WorkQueue`] submits typed tasks to durable queues, and [`Worker`]s handle them at least once. Tasks wait even if
//! no worker exists yet. Failed tasks are retried and then dead-lettered, expired ones and those without a handler at
//! once.
//!
//! A [`TaskHandle`] reports the status, progress and result of a task, and can cancel it. [`Tasks`] does so in any
//! process, for tasks that are [stored](SubmitOptions::stored).
//!
//! # Example: priorities, without the client
//!
//! ```
//! use std::time::Duration;
//! use postrider::{SubmitOptions, Task, WorkQueue, Worker};
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Serialize, Deserialize)]
//! struct SendEmail { to: String }
//!
//! impl Task for SendEmail {
//!     const TYPE: &'static str = "send_email";
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let transport = postrider::connect("memory://").await?;
//! let tasks = WorkQueue::new(&transport).await?;
//! tasks.submit(&SendEmail { to: "ann@example.org".into() }).await?;
//! let urgent = SubmitOptions::default().with_priority(9);
//! tasks.submit_with(&SendEmail { to: "ben@example.org".into() }, urgent).await?;
//!
//! let (sent, mut outbox) = tokio::sync::mpsc::channel(8);
//! let running = Worker::new("send_email")
//!     .on(move |task: SendEmail, _context| {
//!         let sent = sent.clone();
//!         async move { Ok(sent.send(task.to).await?) }
//!     })
//!     .concurrency(1)
//!     .start(&transport)
//!     .await?;
//! assert_eq!(outbox.recv().await.as_deref(), Some("ben@example.org"));
//! assert_eq!(outbox.recv().await.as_deref(), Some("ann@example.org"));
//! running.stop(Duration::from_secs(5)).await;
//! # Ok(())
//! # }
//! ```

mod batch;
mod cancellation;
mod chain;
mod expiry;
mod handle;
mod handler;
mod held_keys;
mod limit;
mod listeners;
mod once;
mod options;
mod processor;
mod queue;
mod queue_watch;
mod report;
mod reporter;
mod status;
mod stored;
mod stored_submit;
mod task;
mod template;
mod topology;
mod tracked_submit;
mod tracker;
mod unique;
mod wire;
mod worker;

pub use handle::TaskHandle;
pub(crate) use limit::parked_envelope;
pub use limit::{Limit, ParkedPage, ParkedTask, ParkedTasks};
pub use options::SubmitOptions;
#[doc(hidden)]
pub use options::to_metadata;
pub use queue::{WorkQueue, WorkQueueBuilder};
pub use status::{TaskError, TaskProgress, TaskState, TaskStatus};
pub use stored::{
    CancelOutcome, ChangeOutcome, PayloadEdit, StoredStatus, TaskFailure, TaskInfo, TaskPage,
    TaskQuery, Tasks,
};
pub(crate) use stored::{
    CommandErasure, Form, HeldLine, Lines, Merger, dispatched_envelopes, is_one_database,
    lined_envelope, oldest_unmerged, step_task, unattended_since, unmerged_envelope, upgrade,
    visit_waiting,
};
#[doc(hidden)]
pub use stored::{TaskCount, queue_of_lane};
pub use stored_submit::Submitted;
#[doc(hidden)]
pub use task::key_text;
pub use task::{Task, TaskKey, TaskWithResult};
pub(crate) use topology::default_topology;
pub use worker::Worker;

/// Default priority of tasks, as in AMQP.
pub const DEFAULT_PRIORITY: u8 = 4;
