//! Event sourcing: the events of an entity are stored, and its state is computed from them.
//!
//! - An [`Aggregate`] is the state, and applies the events to it. An [`Entity`] is an aggregate with an ID and a version.
//! - A command changes one entity. Add its function to a service with `ServiceBuilder::decide`.
//! - A [`ViewRow`] is computed from the events, for queries. [`Rows`] reads, finds and watches them.
//! - A [`Repository`] loads, saves and erases entities without a command. `Postrider::entities` returns one.
//! - A [`Projection`] with its own handler can follow several types of entities, for example to keep a [`View`].
//!
//! # Example
//!
//! ```
//! use postrider::{Aggregate, Entity, prelude::*};
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Serialize, Deserialize, Event)]
//! #[event("account.booked")]
//! struct Booked { cents: i64 }
//!
//! #[derive(Default)]
//! struct Account { cents: i64 }
//!
//! impl Aggregate for Account {
//!     const TYPE: &'static str = "account";
//!     type Event = Booked;
//!
//!     fn apply(&mut self, event: &Booked) {
//!         self.cents += event.cents;
//!     }
//! }
//!
//! #[derive(Serialize, Deserialize, Command)]
//! #[command("book", entity = "account")]
//! struct Book { cents: i64 }
//!
//! fn book(account: &mut Entity<Account>, command: &Book) -> Result<(), HandlerError> {
//!     if account.cents + command.cents < 0 {
//!         return Err(HandlerError::rejected("NO_MONEY", "the balance is too low"));
//!     }
//!     account.record(Booked { cents: command.cents });
//!     Ok(())
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), HandlerError> {
//! let post = Postrider::open("memory:").await?;
//! let _bank = post.service("bank").decide(book).start().await?;
//! post.send("7", &Book { cents: 500 }).await?;
//! post.send("7", &Book { cents: -300 }).await?;
//!
//! let accounts = post.entities::<Account>()?;
//! assert_eq!(accounts.load("7").await?.cents, 200);
//! assert_eq!(accounts.load_at("7", 1).await?.cents, 500);
//! # Ok(())
//! # }
//! ```

mod aggregate;
mod commands;
mod concurrency_error;
mod effects;
mod entity;
mod erased_steps;
mod erasure;
mod inline_views;
mod origin;
mod page;
mod projection;
mod publishing;
mod recent;
mod recorded;
mod repository;
mod rows;
mod snapshots;
mod stream_lock;
mod unique;
mod view;

pub(crate) use self::projection::Definition;
pub use self::{
    aggregate::Aggregate,
    concurrency_error::ConcurrencyError,
    entity::Entity,
    origin::{HistoryEntry, Origin},
    page::Page,
    projection::{Projection, ProjectionFailure, ProjectionStatus},
    recorded::Recorded,
    repository::Repository,
    rows::{AnyIndex, Find, Found, Index, IndexValue, Indexes, RowKey, Rows, ViewRow},
    unique::{Unique, UniqueValue},
    view::View,
};
#[doc(hidden)]
pub use self::{
    commands::Attempt,
    projection::{Input, Inputs},
    unique::unique_names,
};
