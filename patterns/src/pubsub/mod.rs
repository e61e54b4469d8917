//! Publish/subscribe: every subscription receives its own copy of each event.
//!
//! An [`EventBus`] publishes typed events to a topic exchange, with the event type as routing key. A
//! [`Subscription`] selects event types and handles them at least once. Failed events are retried and then
//! dead-lettered.
//!
//! - A durable subscription has a queue that stores events while no instance is connected. Its instances share the
//!   events.
//! - An ephemeral subscription belongs to one instance and receives events only while it is connected. A [`Gap`]
//!   reports when it may have missed events.
//!
//! # Example: an event and its subscriber
//!
//! ```
//! use std::{sync::Arc, time::Duration};
//! use postrider_core::Transport;
//! use postrider_patterns::{Event, EventBus, Subscription};
//! use postrider_transport_inmemory::InMemory;
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Serialize, Deserialize)]
//! struct OrderCreated { order: u64 }
//!
//! impl Event for OrderCreated {
//!     const TYPE: &'static str = "order.created";
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let transport: Arc<dyn Transport> = Arc::new(InMemory::connect("memory://")?);
//! let bus = EventBus::new(&transport).await?;
//! let (seen, mut orders) = tokio::sync::mpsc::channel(8);
//! let running = bus
//!     .subscribe(Subscription::durable("billing", "orders").on(
//!         move |event: OrderCreated, _context| {
//!             let seen = seen.clone();
//!             async move { Ok(seen.send(event.order).await?) }
//!         },
//!     ))
//!     .await?;
//!
//! bus.publish(&OrderCreated { order: 7 }).await?;
//! assert_eq!(orders.recv().await, Some(7));
//! running.stop(Duration::from_secs(5)).await;
//! # Ok(())
//! # }
//! ```

mod batch;
mod bus;
mod cloud_events;
mod event;
mod former_names;
mod gap;
mod handler;
mod migration;
mod ordering;
mod partitions;
mod pattern;
mod set;
mod subscriber;
mod subscription;
mod tap;
mod topology;
mod wire;

pub(crate) use self::topology::plan;
pub(crate) use bus::Identity;
pub use bus::{EventBus, EventBusBuilder};
pub use cloud_events::CloudEventsMode;
pub use event::{Event, RawEvent};
pub use gap::Gap;
pub use migration::Migration;
pub use ordering::KeyFailure;
pub(crate) use pattern::matches as matches_pattern;
pub(crate) use set::has_type;
pub use set::{EventSet, EventVariant};
pub use subscription::Subscription;
pub use tap::{EventTap, Tapped};

#[doc(hidden)]
pub use crate::deprecated::paths::pubsub::*;
