//! Publish/subscribe: every subscription receives its own copy of each event.
//!
//! Publish an event with `Postrider::publish`, and add its handler to a service with `event`:
//!
//! ```
//! use postrider::prelude::*;
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Serialize, Deserialize, Event)]
//! #[event("order.created")]
//! struct OrderCreated { order: u64 }
//!
//! async fn invoice(event: OrderCreated) -> anyhow::Result<()> {
//!     println!("invoicing {}", event.order);
//!     Ok(())
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let post = Postrider::connect("memory://").await?;
//! let _billing = post.service("billing").event(invoice).start().await?;
//! post.publish(&OrderCreated { order: 7 }).await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Further options
//!
//! `Postrider::event_bus` returns the client's [`EventBus`], and `ServiceBuilder::subscription` changes a [`Subscription`].
//! The handlers of `event` share the durable subscription `events`.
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
//! # Example: a subscription without the client
//!
//! ```
//! use std::time::Duration;
//! use postrider::{Event, EventBus, Subscription};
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
//! let transport = postrider::connect("memory://").await?;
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
pub use set::{EventSet, EventVariant};
pub(crate) use set::{all_types, has_type};
pub use subscription::Subscription;
pub use tap::{EventTap, Tapped};
