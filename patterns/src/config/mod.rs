//! Configuration over the broker: typed values that running services apply without a restart.
//!
//! A [`ConfigPublisher`] publishes a setting of a service, and each instance reads it through a [`Config`]. Create both on
//! `Postrider::transport`.
//!
//! - The broker retains the last value for instances that start later, also while a node of its cluster is down.
//! - Each published value increases the version by one, and readers ignore older versions.
//!   [`publish_if`](ConfigPublisher::publish_if) publishes only if the current version is the expected one.
//! - Readers reject values that cannot be decoded or fail a check, and use the last valid one, also if they start
//!   later. The publisher sees the reason in [`reports`](ConfigPublisher::reports).
//!
//! Do not publish secrets: every client with access to the exchange can read them.
//!
//! Two values can get the same version only if a publisher loses its connection or node, or stalls for 30 seconds, while
//! it publishes. All instances then choose the same one of these values, and the next version is higher.
//!
//! # Example: a valid and an invalid value
//!
//! ```
//! use postrider::{Postrider, config::{Config, ConfigPublisher}};
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Serialize, Deserialize)]
//! struct Pricing {
//!     discount_percent: u8,
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let post = Postrider::connect("memory://").await?;
//! let publisher = ConfigPublisher::new(post.transport(), "orders", "pricing").await?;
//! publisher.publish(&Pricing { discount_percent: 10 }).await?;
//!
//! // An instance that starts later.
//! let pricing = Config::builder("orders", "pricing")
//!     .check(|pricing: &Pricing| match pricing.discount_percent {
//!         0..=50 => Ok(()),
//!         percent => Err(format!("{percent} percent is too much")),
//!     })
//!     .instance("orders-1")
//!     .start(post.transport())
//!     .await?;
//! let current = || pricing.current().map(|it| (it.version, it.value.discount_percent));
//! assert_eq!(current(), Some((1, 10)));
//!
//! let mut reports = publisher.reports();
//! publisher.publish(&Pricing { discount_percent: 90 }).await?;
//! let reports = reports.wait_for(|reports| {
//!     reports.get("orders-1").is_some_and(|report| report.rejected.is_some())
//! });
//! let report = reports.await?["orders-1"].clone();
//! assert_eq!(report.version, Some(1));
//! assert_eq!(report.rejected.map(|it| it.reason).as_deref(), Some("90 percent is too much"));
//! assert_eq!(current(), Some((1, 10)));
//! # Ok(())
//! # }
//! ```

mod current_value;
mod error;
mod history;
mod instance_reports;
mod peek;
mod publish_lock;
mod publisher;
mod reader;
mod reader_task;
mod rejected;
mod report;
mod retained;
mod wire;

pub use error::ConfigError;
pub use publisher::ConfigPublisher;
pub use reader::{Config, ConfigBuilder, ConfigStats};
pub(crate) use rejected::RejectedSetting;
pub use report::{ConfigReport, Rejection, Versioned};
