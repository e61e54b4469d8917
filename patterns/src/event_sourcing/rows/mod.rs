//! Rows that Postrider computes from the events of one type of entity.

mod find;
mod fold;
mod index;
mod index_value;
mod local;
mod reader;
mod watch;

use std::fmt;

use postrider_core::Result;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use uuid::Uuid;

pub use self::{
    find::{Find, Found},
    index::{AnyIndex, Index, Indexes},
    index_value::IndexValue,
    reader::Rows,
};
use super::{
    Aggregate, Recorded,
    aggregate::stream_prefix,
    projection::{Definition, Output},
};
use crate::codec::field_names;

/// An event of the entities of a row.
type EventOf<R> = Recorded<<<R as ViewRow>::Entity as Aggregate>::Event>;

/// A row for queries, which is computed from events. Add it to a service with `ServiceBuilder::rows`, and read it with
/// `Postrider::rows`.
///
/// Each event counts once, also after a crash. The projection receives all events of the entity type in order. If it cannot decode
/// one, or [`project`](Self::project) panics, it stops there and reports a problem, until another release handles the event.
///
/// # Example
///
/// ```
/// use postrider::{Recorded, ViewRow, prelude::*};
/// use serde::{Deserialize, Serialize};
/// # #[derive(Serialize, Deserialize, Event)]
/// # #[event("account.booked")]
/// # struct Booked { cents: i64 }
/// # #[derive(Default)]
/// # struct Account;
/// # impl postrider::Aggregate for Account {
/// #     const TYPE: &'static str = "account";
/// #     type Event = Booked;
/// #     fn apply(&mut self, _: &Booked) {}
/// # }
///
/// #[derive(Serialize, Deserialize)]
/// struct Balance(i64);
///
/// impl ViewRow for Balance {
///     const NAME: &'static str = "balances";
///     type Entity = Account;
///
///     fn project(row: Option<Self>, booked: &Recorded<Booked>) -> Option<Self> {
///         Some(Self(row.map_or(0, |row| row.0) + booked.event.cents))
///     }
/// }
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a row",
    note = "implement `postrider::ViewRow` for it"
)]
pub trait ViewRow: Serialize + DeserializeOwned + Send + Sync + 'static {
    /// The name of the rows. Their projection is named `{NAME}.v{VERSION}`.
    const NAME: &'static str;

    /// Raise it when you change the fields, or what [`project`](Self::project) does with existing events. The new version computes its
    /// own rows beside the old ones. A service does not start if fields have changed without it, also in a struct within the row. Default: 1.
    const VERSION: u32 = 1;

    /// The aggregate that records the events.
    type Entity: Aggregate;

    /// Which row an event changes. Default: each entity has its own row, with its ID as the key.
    const KEY: RowKey<Self> = RowKey::ENTITY;

    /// The indexes for [`Rows::find`], at most five, as in `&[&BY_CUSTOMER]`. Raise [`VERSION`](Self::VERSION) when you change them, or
    /// the service does not start. Default: none.
    const INDEXES: Indexes<Self> = &[];

    /// Returns the row after an event, or `None` to delete it. `row` is `None` if there is none.
    ///
    /// The result must depend only on the arguments, because the function can be called repeatedly and in any process.
    fn project(
        row: Option<Self>,
        event: &Recorded<<Self::Entity as Aggregate>::Event>,
    ) -> Option<Self>;
}

/// Selects the row that an event changes. See [`ViewRow::KEY`].
// With the event as a parameter, the compiler infers the arguments of closures.
pub struct RowKey<R: ViewRow, E = <<R as ViewRow>::Entity as Aggregate>::Event>(
    Option<Shared<R, E>>,
);

struct Shared<R, E> {
    key: fn(&Recorded<E>) -> Option<String>,
    erase: fn(R, &str) -> Option<R>,
}

impl<R: ViewRow, E> RowKey<R, E> {
    /// Each entity has its own row, with its ID as the key. An [erasure](super::Repository::erase) deletes the row.
    pub const ENTITY: Self = Self(None);

    /// Entities share rows, such as a total for each day.
    ///
    /// `key` returns the key of the row that an event changes, or `None` to ignore the event. A key has at most 1,024 bytes.
    ///
    /// After an entity was [erased](super::Repository::erase), `erase` receives each row that it has changed, and its ID. It returns
    /// the row without the personal data, or `None` to delete the row. For anonymous totals, pass `|row, _| Some(row)`. They then
    /// include the entity until a rebuild.
    #[must_use]
    pub const fn shared(
        key: fn(&Recorded<E>) -> Option<String>,
        erase: fn(R, &str) -> Option<R>,
    ) -> Self {
        Self(Some(Shared { key, erase }))
    }

    /// For the testkit: returns the key of the row that an event changes.
    #[doc(hidden)]
    pub fn of(&self, event: &Recorded<E>) -> Option<String> {
        match &self.0 {
            Some(shared) => (shared.key)(event),
            None => event.stream.strip_prefix(&R::Entity::stream("")).map(str::to_owned),
        }
    }

    /// For the testkit.
    #[doc(hidden)]
    #[must_use]
    pub const fn is_shared(&self) -> bool {
        self.0.is_some()
    }
}

impl<R: ViewRow, E> fmt::Debug for RowKey<R, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RowKey").field("is_shared", &self.is_shared()).finish()
    }
}

/// The stored form.
#[derive(Serialize, Deserialize)]
struct StoredRow<R> {
    row: R,
    /// For the row of one entity: the version and the ID of its last event. After an erasure, another event may have that version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    after: Option<(u64, Uuid)>,
}

fn projection_name<R: ViewRow>() -> String {
    format!("{}.v{}", R::NAME, R::VERSION)
}

fn definition<R: ViewRow>() -> Result<Definition> {
    Ok(Definition {
        streams: stream_prefix::<R::Entity>()?,
        output: if R::KEY.is_shared() { Output::SharedRows } else { Output::OwnRows },
        fields: field_names::<R>().iter().copied().map(str::to_owned).collect(),
        indexes: index::describe_all::<R>()?,
        family: Some(R::NAME.to_owned()),
        version: R::VERSION,
        service: None,
        rust_type: Some(std::any::type_name::<R>().to_owned()),
    })
}
