//! Sagas that a bad deploy has left behind. The ID of an [`Order`](functions::Order) is its input.
//!
//! | ID | what waits in the store |
//! |---|---|
//! | `held-step`, `retried` | the hold of a local step, without and with the retry of an operator |
//! | `held-call`, `held-unsent` | the hold of a call that its service has refused, and of one that has reached none |
//! | `held-result` | a result that the function could not decode |
//! | `held-function` | a panic, and the result of the step before it |
//! | `held-task`, `rerun` | a failed task, without and with the command to run it again |
//! | `paused` | a pause, and a signal |
//! | `failing` | the failed attempts of a step after the pivot |
//! | `restarted` | an undone saga, and its restart |
//! | `committed`, `undo-committed` | the result that a step or an undo has committed, and that the journal lacks |
//! | `sender` | a signal that it has sent to `shared`, and must undo |
//! | `parent`, `recalling` | a child with a chosen ID, and the recall of one as mail |
//! | `shared` | unread and committed signals that may start it again |
//! | `reopened` | a signal that it has passed on at its end |

mod functions;
mod resume;
mod write;

pub(crate) use self::{
    resume::resume,
    write::{command, hold, interrupt},
};
