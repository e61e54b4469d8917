//! Event sourcing: the events of an entity are stored, and its state is computed from them.
//!
//! - An [`Aggregate`] is the state, and applies the events to it.
//! - An [`Entity`] is an aggregate with an ID and a version. A [`Repository`] loads and saves it.
//! - A [`View`] has rows for queries.
//! - A [`Projection`] follows the events of all entities, for example to keep a view.
//!
//! Create repositories, views and projections on `Postrider::store`. To run a projection in a service, pass it to
//! [`Service::projection`](crate::Service::projection) in `ServiceBuilder::configure`.
//!
//! # Example
//!
//! ```
//! use postrider::{Aggregate, Entity, Repository, prelude::*};
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Serialize, Deserialize, Event)]
//! #[event("account.changed")]
//! enum AccountEvent { Deposited { cents: u64 }, Withdrawn { cents: u64 } }
//!
//! #[derive(Default)]
//! struct Account { balance: u64 }
//!
//! impl Aggregate for Account {
//!     const TYPE: &'static str = "account";
//!     type Event = AccountEvent;
//!
//!     fn apply(&mut self, event: &AccountEvent) {
//!         match event {
//!             AccountEvent::Deposited { cents } => self.balance += cents,
//!             AccountEvent::Withdrawn { cents } => self.balance -= cents,
//!         }
//!     }
//! }
//!
//! fn withdraw(account: &mut Entity<Account>, cents: u64) -> Result<(), HandlerError> {
//!     if account.balance < cents {
//!         return Err(HandlerError::rejected("NO_MONEY", "the balance is too low"));
//!     }
//!     account.record(AccountEvent::Withdrawn { cents });
//!     Ok(())
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), HandlerError> {
//! let post = Postrider::open("memory:").await?;
//! let accounts = Repository::<Account>::new(post.store()?).strict_versions(true);
//!
//! let mut account = Entity::<Account>::new("7");
//! account.record(AccountEvent::Deposited { cents: 500 });
//! accounts.save(&mut account).await?;
//!
//! accounts.update("7", |account| withdraw(account, 300)).await?;
//! assert_eq!(accounts.load("7").await?.balance, 200);
//! assert_eq!(accounts.load_at("7", 1).await?.balance, 500);
//! # Ok(())
//! # }
//! ```

mod aggregate;
mod concurrency_error;
mod entity;
mod erasure;
mod page;
mod projection;
mod publishing;
mod recorded;
mod repository;
mod snapshots;
mod view;

pub use self::{
    aggregate::Aggregate,
    concurrency_error::ConcurrencyError,
    entity::Entity,
    page::Page,
    projection::{Projection, ProjectionFailure, ProjectionStatus},
    recorded::Recorded,
    repository::Repository,
    view::View,
};
