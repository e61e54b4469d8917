//! Runs several servers, subscriptions and workers in one process.
//!
//! `Postrider::service` builds a [`Service`] from handlers. Its method `configure` reaches the options and the other parts:
//!
//! ```
//! use postrider::prelude::*;
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Serialize, Deserialize, Task)]
//! #[task("send_email")]
//! struct SendEmail { to: String }
//!
//! async fn send_email(email: SendEmail) -> anyhow::Result<()> {
//!     println!("to {}", email.to);
//!     Ok(())
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let post = Postrider::connect("memory://").await?;
//! let mail = post
//!     .service("mail")
//!     .task(send_email)
//!     .configure(|service| service.stop_deadline(Duration::from_secs(5)));
//! // A real program calls `mail.run_until_signal()` in place of these two lines.
//! let running = mail.start().await?;
//! running.stop().await;
//! # Ok(())
//! # }
//! ```
//!
//! # What a service does
//!
//! - [`Service::plan`] shows what will be declared. Unsafe configurations are rejected before anything is declared.
//! - Either all parts start, or none.
//! - [`ServiceMonitor`] reports the health of each part, and detects stalled parts, which receive nothing although
//!   messages are waiting.
//! - On shutdown, no new task or event starts. The parts finish their messages within one deadline, and the broker confirms that.
//! - With the feature `admin` it serves `/health`, `/ready`, `/snapshot`, `/metrics`, `/plan` and `/asyncapi` over HTTP.
//!
//! # Example: plan, start and stop a service, without the client
//!
//! ```
//! use std::time::Duration;
//! use postrider::{RpcServer, Service, Task, Worker};
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Serialize, Deserialize)]
//! struct SendEmail { to: String }
//! impl Task for SendEmail { const TYPE: &'static str = "send_email"; }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let transport = postrider::connect("memory://").await?;
//! let emails = Worker::new("send_email").on(|_task: SendEmail, _context| async { Ok(()) });
//! let calls = RpcServer::new("mail")
//!     .method_named("ping", |(): (), _context| async { Ok("pong") });
//! let service = Service::new("mail", &transport)
//!     .worker(emails)
//!     .rpc(calls)
//!     .stop_deadline(Duration::from_secs(5));
//! let plan = service.plan()?;
//! assert_eq!(plan.parts[0].queues, ["send_email"]);
//! println!("{plan}");
//! let running = service.start().await?;
//! assert!(running.monitor().health().is_ready());
//! // A real program calls `service.run_until_signal()` in place of `start`.
//! let report = running.run_until(async {}).await;
//! assert!(report.is_clean());
//! # Ok(())
//! # }
//! ```

#[cfg(feature = "admin")]
mod admin;
mod asyncapi;
mod background;
pub(crate) mod command_line;
mod definitions;
mod describe;
mod footprint;
mod health;
mod health_announcer;
mod host;
mod idle;
mod inventory;
mod part;
mod patterns;
mod plan;
mod problems;
pub(crate) mod remote;
#[cfg(feature = "routing")]
mod routing;
mod running;
mod sampling;
mod shutdown;
mod signals;
mod snapshot;
mod start;
mod stranded;
#[cfg(feature = "streaming")]
mod streaming;
mod unattended;
mod validation;

pub use crate::{
    consumer::WorkFailure,
    message::{Route, RouteKind},
};
pub use asyncapi::Contract;
pub use definitions::definitions;
pub use footprint::Footprint;
pub use health::{PartHealth, PartState, ServiceHealth, ServiceMonitor, ServicePhase};
pub use host::Service;
pub use idle::IdleReport;
pub use plan::{PartPlan, ServicePlan};
pub use running::RunningService;
pub use shutdown::{PartReport, ServiceReport};
#[doc(hidden)]
pub use signals::connect_until_signal;
pub use snapshot::{
    LastError, OutboxSnapshot, PartSnapshot, Problem, ProblemKind, QueueSnapshot, RunningMessage,
    ServiceSnapshot, Severity,
};
pub use stranded::Reassignment;
