//! Statements that publish or claim one message of an ordinary queue.
//!
//! The functions `send` and `take` are written for batches, and run a dozen statements each. For a single message on a quiet
//! server, that is a fifth of its way to the handler. Each statement here does the common case itself. In any other case it
//! changes nothing and calls the function, without a further round trip.

use crate::session::Session;

/// The `with` clause of a statement, which must select from `sent`.
pub(crate) const SEND: &str = include_str!("send.sql");

pub(crate) const TAKE: &str = include_str!("take.sql");

/// Behind a pooler, the server would plan them each time, which costs more than they save.
pub(crate) fn is_worthwhile(session: &Session) -> bool {
    !session.is_pooled()
}
