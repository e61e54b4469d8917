//! The projections in a store, and its messages as they will reach another broker. For `postrider move`; it is not a stable API.
//!
//! A message that cannot be decoded is left out, because no broker would receive it.

use postrider_core::{Capabilities, Envelope, Transport};

pub use crate::io::protect_delay;
use crate::{
    event_sourcing::Definition,
    io::to_broker,
    schedule::scheduled_envelope,
    store::{
        Item, decode, decode_envelope,
        kinds::{
            LINED_COMMAND, PARKED_TASK, PROJECTION, PROJECTION_DEFINITION, RESUMED_TASK,
            RUN_TIME_SCHEDULE, TASK_DISPATCH, TASK_MERGE,
        },
    },
    work_queue::{dispatched_envelopes, lined_envelope, parked_envelope, unmerged_envelope},
};

/// The kinds of items that contain messages, each with its name for an operator.
pub const KINDS: [(&str, &str); 6] = [
    (TASK_DISPATCH, "the debounced and unpublished tasks"),
    (TASK_MERGE, "the committed tasks with a key"),
    (LINED_COMMAND, "the kept commands that wait for their entities"),
    (PARKED_TASK, "the parked tasks"),
    (RESUMED_TASK, "the parked tasks"),
    (RUN_TIME_SCHEDULE, "the schedules"),
];

/// Returns the messages in an item of one of the [`KINDS`]. A parked task reaches the broker as a retry or a dead letter.
#[must_use]
pub fn messages_of_item(kind: &str, item: &Item, broker: &Capabilities) -> Vec<Envelope> {
    let envelopes = match kind {
        TASK_DISPATCH => dispatched_envelopes(item).unwrap_or_default(),
        TASK_MERGE => unmerged_envelope(item).into_iter().collect(),
        LINED_COMMAND => lined_envelope(item).into_iter().collect(),
        RUN_TIME_SCHEDULE => scheduled_envelope(item).into_iter().flatten().collect(),
        _ => parked_envelope(item).into_iter().collect(),
    };
    envelopes.into_iter().map(|it| protect_delay(it, broker)).collect()
}

/// Returns the message in a row of the outbox.
#[must_use]
pub fn message_of_outbox(data: &[u8], transport: &dyn Transport) -> Option<Envelope> {
    Some(to_broker(decode_envelope(data).ok()?, transport.env(), transport))
}

/// The kind of the item with the position of a projection, in decimal digits. Its key is the name of the projection.
pub const CHECKPOINT: &str = PROJECTION;

/// The kind of the item for [`has_tables`], with the same key.
pub const DEFINITION_OF_PROJECTION: &str = PROJECTION_DEFINITION;

/// Whether the data of a definition is that of a projection with SQL tables, which a move does not copy.
#[must_use]
pub fn has_tables(definition: &[u8]) -> bool {
    decode::<Definition>(definition).is_ok_and(|it| it.version_of_rows().is_none())
}
