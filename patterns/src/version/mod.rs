//! Versions and former names of events, tasks and requests.
//!
//! A message has the version of the type that sent it. The first of these rules that applies selects its handler:
//!
//! 1. A handler has that version.
//! 2. A handler converts it, because its type names it as an [`Earlier`] form.
//! 3. Only if [`Defaults::strict_versions`](crate::Defaults::strict_versions) is false: the handlers of the type know only one
//!    version, and can decode the message. They receive it, with a warning and a notice in the health.
//! 4. Otherwise an event or a task [waits](crate::Worker::wait_for_handler) for another instance, and a caller receives
//!    the code [`UNKNOWN_VERSION`](crate::codes::UNKNOWN_VERSION).
//!
//! # Example: euros become cents
//!
//! ```
//! use postrider::{Earlier, Event, pubsub::{EventSet, RawEvent}};
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Serialize, Deserialize)]
//! struct PriceV1 { euros: u64 }
//! impl Event for PriceV1 { const TYPE: &'static str = "price"; }
//!
//! #[derive(Serialize, Deserialize)]
//! struct Price { cents: u64 }
//!
//! impl Event for Price {
//!     const TYPE: &'static str = "price";
//!     const VERSION: u32 = 2;
//!
//!     fn earlier() -> Earlier<Self> {
//!         Earlier::event(|old: PriceV1| Self { cents: old.euros * 100 })
//!     }
//! }
//!
//! let stored = RawEvent::from_json("price", 1, r#"{"euros": 5}"#);
//! assert_eq!(Price::decode(&stored).unwrap().unwrap().cents, 500);
//! ```

mod choice;
mod earlier;
pub(crate) mod header;
mod table;
mod tolerance;
mod versions;

pub(crate) use self::{
    choice::{Accepts, Choice, Labelled},
    table::{HandlerTable, Known},
    tolerance::Tolerance,
};
pub use self::{earlier::Earlier, versions::Versions};
