//! Event sourcing: the events of an entity are stored, and its state is computed from them.
//!
//! - An [`Aggregate`] is the state, and applies the events to it.
//! - An [`Entity`] is an aggregate with an ID and a version. A [`Repository`] loads and saves it.
//! - A [`View`] has rows for queries.
//! - A [`Projection`] follows the events of all entities, for example to keep a view.
//!
//! # Example
//!
//! ```
//! use std::sync::Arc;
//!
//! use postrider_patterns::{Event, HandlerError, Store};
//! use postrider_patterns::event_sourcing::{Aggregate, Entity, Repository};
//! use postrider_patterns::store::InMemoryStore;
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Serialize, Deserialize)]
//! enum AccountEvent { Deposited { cents: u64 }, Withdrawn { cents: u64 } }
//!
//! impl Event for AccountEvent { const TYPE: &'static str = "account"; }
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
//! let store: Arc<dyn Store> = Arc::new(InMemoryStore::default());
//! let accounts = Repository::<Account>::new(&store);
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
