//! Handles the messages of each key in order.
//!
//! Messages are retried in place, because later ones would overtake them in the queue. A
//! dead-lettered message blocks its key: later messages of the key are dead-lettered behind it,
//! until the key is drained.

mod blocked_keys;
mod consume_loop;
mod drain;
mod drain_requests;
mod handler;
mod key_queues;
mod letters;
mod source;

pub use self::blocked_keys::KeyFailure;
pub(crate) use self::{
    blocked_keys::BlockedKeys,
    consume_loop::{Order, run_in_order},
    source::PartitionSource,
};
