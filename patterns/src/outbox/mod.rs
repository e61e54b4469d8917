//! Transactional outbox: messages that are published if, and only if, a transaction succeeds.
//!
//! [`EventBus::outbox`](crate::EventBus::outbox), [`WorkQueue::outbox`](crate::WorkQueue::outbox) and
//! [`Changes::publish`](crate::Changes::publish) add messages to a transaction. An [`OutboxRelay`] publishes them after
//! the commit, even if the process crashes or the broker is unavailable at first. A message that is published again has
//! the same ID, so that the middleware [`Deduplicate`](crate::Deduplicate) skips it.
//!
//! # Example: store an order and publish its event
//!
//! ```
//! use std::{sync::Arc, time::Duration};
//! use postrider_core::Transport;
//! use postrider_patterns::{Event, EventBus, OutboxRelay, Store, Subscription};
//! use postrider_patterns::store::{InMemoryStore, ItemChange};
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
//! let store: Arc<dyn Store> = Arc::new(InMemoryStore::default());
//! let bus = EventBus::new(&transport).await?;
//! # let (seen, mut orders) = tokio::sync::mpsc::channel(8);
//! # let billing = Subscription::durable("billing", "orders").on(move |event: OrderCreated, _| {
//! #     let seen = seen.clone();
//! #     async move { Ok(seen.send(event.order).await?) }
//! # });
//! # let _billing = bus.subscribe(billing).await?;
//! let relay = OutboxRelay::new(&store).start(&transport).await?;
//!
//! let order = ItemChange::put("order", "7", "2 books");
//! store.commit(bus.outbox(&OrderCreated { order: 7 })?.item(order)).await?;
//! # assert_eq!(orders.recv().await, Some(7));
//! relay.stop(Duration::from_secs(5)).await;
//! # Ok(())
//! # }
//! ```
//!
//! To write your own tables in the same transaction, use `SqliteStore::grouped_transaction`, or the SQL function
//! `postrider.commit` in PostgreSQL.

mod batch;
mod buffer;
mod hold;
mod leader;
mod relay;
mod session;
mod status;
mod survey;
mod unpublished;

pub(crate) use self::hold::{Hold, HoldExtension};
pub use self::{relay::OutboxRelay, status::OutboxStatus, unpublished::UnpublishedMessage};
