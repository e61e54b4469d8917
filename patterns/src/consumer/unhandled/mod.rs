//! Messages that wait for an instance with a handler, in a queue of their own.
//!
//! In their usual queue, they would delay the other messages, and reach one new instance among many old ones only by chance.
//!
//! - An instance without the handler moves the message to the [room], which it creates if needed.
//! - An instance takes a *turn* at the room when it starts, and after it has handled such a message. It handles known types, and
//!   moves the rest to the end.
//! - A running instance does not poll for a room that may never exist. It learns of it from a *scout*: one of the messages,
//!   which visits the consumers of the usual queue.
//! - If no instance takes turns, overdue messages return to their usual queue, and become dead letters there.

mod client;
mod keeper;
mod removal;
mod room;

pub use self::client::Unhandled;
pub(super) use self::{keeper::keep, room::WaitingRoom};
