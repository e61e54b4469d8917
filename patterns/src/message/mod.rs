//! Headers, names of queues and exchanges, and IDs.
//!
//! # Example: read a header of a message
//!
//! ```
//! use postrider::{core::{HeaderValue, Message}, message::headers};
//!
//! let message = Message::new("{}").with_header(headers::ERROR_CODE, "OUT_OF_STOCK");
//! let code = message.headers.get(headers::ERROR_CODE).and_then(HeaderValue::as_text);
//! assert_eq!(code, Some("OUT_OF_STOCK"));
//! ```

mod abbreviation;
mod dead_letter_queue;
mod entity;
mod header_text;
pub mod headers;
mod id;
mod key_hash;
mod naming;
pub(crate) mod parked;
mod route;
mod tag;
mod time;

use chrono::{DateTime, Utc};
use postrider_core::{Delivery, Escaped, Message};

#[doc(hidden)]
pub use self::entity::entity_tag;
pub(crate) use self::{
    abbreviation::abbreviates,
    dead_letter_queue::{
        UNHANDLED_SUFFIX, dead_lettering_queue, originals_queue, status_queue, unhandled_queue,
    },
    entity::{entity_hash, entity_of, line_of},
    header_text::header_text,
    id::{derived_id, random_id},
    key_hash::key_slot,
    naming::check_name_part,
    tag::{normal_tag, selects_tag},
    time::{format_time, time_text, write_some_time, write_time},
};
pub use self::{
    dead_letter_queue::{dead_letter_route, dead_letter_topology},
    id::MessageId,
    naming::{NameTemplate, Naming},
    route::{Route, RouteKind},
};

/// Returns the header [`TICK`](headers::TICK).
pub(crate) fn tick_of(message: &Message) -> Option<DateTime<Utc>> {
    DateTime::from_timestamp_millis(message.headers.get(headers::TICK)?.as_int()?)
}

/// Drops malformed messages. For queues without dead letters.
pub(crate) fn well_formed(delivery: Delivery) -> Option<Delivery> {
    let info = delivery.info();
    let Some(reason) = &info.malformed else { return Some(delivery) };
    let (queue, message) = (&*info.queue, delivery.message());
    let (message_id, message_type) =
        (message.message_id.as_deref(), message.message_type.as_deref());
    tracing::warn!(queue, message_id, message_type, reason = %Escaped(&reason), "malformed message dropped");
    delivery.ack();
    None
}
