//! The state of all services on a broker, for the tools of operators.
//!
//! Each [`Service`](crate::Service) answers through its broker, so a [`Fleet`] needs only a connection. It lists services,
//! instances, queues and problems, also of services without a running instance. It pauses and resumes a part on all
//! instances. `postrider status`, `pause` and `resume` use it.
//!
//! A [`SagaSelection`] or [`TaskSelection`] repairs many pieces of work at once, and the [`ChangeLog`] records who did that.
//! After a restore, a [`Reconciliation`] lists where the store and the broker disagree.
//!
//! # Example: pause a worker
//!
//! ```
//! use std::time::Duration;
//! use postrider::{Service, Task, Worker, operations::Fleet};
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Serialize, Deserialize)]
//! struct SendEmail { to: String }
//! impl Task for SendEmail { const TYPE: &'static str = "send_email"; }
//!
//! # #[tokio::main(flavor = "current_thread", start_paused = true)]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let transport = postrider::connect("memory://").await?;
//! let emails = Worker::new("send_email").on(|_task: SendEmail, _context| async { Ok(()) });
//! let _running = Service::new("mail", &transport).worker(emails).start().await?;
//!
//! let fleet = Fleet::new(&transport);
//! // A service becomes reachable shortly after its start.
//! while fleet.survey().await?.service("mail").is_none_or(|it| it.instances.is_empty()) {
//!     tokio::time::sleep(Duration::from_millis(10)).await;
//! }
//! let report = fleet.pause("mail", "send_email").await?;
//! assert_eq!((&*report.part, report.confirmed), ("worker send_email", 1));
//! let overview = fleet.survey().await?;
//! assert!(overview.services[0].parts[0].is_paused);
//! # Ok(())
//! # }
//! ```

mod activity;
mod answers;
mod attached;
mod change_log;
mod changed_subjects;
mod due;
mod edges;
mod explain;
mod fleet;
mod lookups;
mod merge;
mod moments;
mod names;
mod overview;
mod paused_schedules;
mod problems;
mod projection_catalog;
mod proposal;
mod reconciliation;
#[doc(hidden)]
pub mod relocation;
mod repairs;
mod saga_selection;
mod saga_verdict;
mod selection;
mod store_problems;
mod task_preview;
mod task_selection;

pub use self::{
    activity::{Activity, RunningHandler},
    attached::Attached,
    change_log::{ChangeLog, ChangeRecord},
    changed_subjects::ChangedSubjects,
    fleet::{Fleet, PauseReport},
    overview::{Edge, FleetProblem, Overview, PartOverview, QueueOverview, ServiceOverview},
    reconciliation::{Disagreement, DisagreementKind, Reconciliation},
    saga_selection::{SagaRepair, SagaSelection},
    selection::{RepairOptions, RepairReport, Skipped},
    task_preview::TaskRepairPreview,
    task_selection::{TaskRepair, TaskSelection},
};
#[doc(hidden)]
pub use self::{
    due::DueWork,
    explain::explain,
    moments::{future_time, past_time, run_time},
    projection_catalog::{ProjectionCatalog, ProjectionKind, RowPage, ShownRow},
    proposal::{ParkedSelection, Proposal},
};
#[doc(hidden)]
pub use crate::{codec::numbers::exact_json, service::command_line::shell_word};
