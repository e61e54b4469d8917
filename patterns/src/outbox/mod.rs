//! Transactional outbox: messages that are published if, and only if, a transaction succeeds.
//!
//! `Postrider::publish_on_commit` and `Postrider::submit_on_commit` return [`Changes`](crate::Changes), to commit together with
//! your own. A running service with the same store sends the messages after the commit:
//!
//! ```
//! use postrider::{prelude::*, store::ItemChange};
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Serialize, Deserialize, Event)]
//! #[event("order.created")]
//! struct OrderCreated { order: u64 }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let post = Postrider::open("memory:").await?;
//! let _shop = post.service("shop").start().await?;
//!
//! let created = post.publish_on_commit(&OrderCreated { order: 7 }).await?;
//! post.commit(created.item(ItemChange::put("order", "7", "2 books"))).await?;
//! # Ok(())
//! # }
//! ```
//!
//! To write your own tables in the same transaction, pass a transaction of sqlx to `Postrider::in_transaction`. That needs the
//! feature `sqlx09-postgres` or `sqlx09-sqlite`. Without sqlx, use `SqliteStore::grouped_transaction`, or the SQL function
//! `postrider.commit` in PostgreSQL.
//!
//! # Further options
//!
//! `ServiceBuilder::outbox` changes the [`OutboxRelay`] of a service.
//!
//! [`EventBus::outbox`](crate::EventBus::outbox), [`WorkQueue::outbox`](crate::WorkQueue::outbox) and
//! [`Changes::publish`](crate::Changes::publish) add messages to a transaction. An [`OutboxRelay`] publishes them after
//! the commit, even if the process crashes or the broker is unavailable at first. A message that is published again has
//! the same ID, so that the middleware [`Deduplicate`](crate::Deduplicate) skips it.
//!
//! # Example: a relay without the client
//!
//! ```
//! use std::time::Duration;
//! use postrider::{Event, EventBus, OutboxRelay, Subscription, store::ItemChange};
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
//! let store = postrider::store("memory:").await?;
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

mod batch;
mod buffer;
mod hold;
mod late_subscribers;
mod leader;
mod local_relays;
mod relay;
mod session;
mod status;
mod survey;
mod unpublished;

pub(crate) use self::{
    hold::{Hold, HoldExtension},
    late_subscribers::ServiceStart,
    local_relays::LocalRelays,
};
pub use self::{relay::OutboxRelay, status::OutboxStatus, unpublished::UnpublishedMessage};
