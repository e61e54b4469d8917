//! Unfinished sagas with children, tasks, events and earlier runs, and each kind of mail on its way to them.
//!
//! | ID | what waits in the store |
//! |---|---|
//! | `child-waiting` | a child without its signal |
//! | `child-ended`, `end-delivered` | the end of a child, as mail and in the state of the parent |
//! | `recalling`, `recall-delivered` | the recall of a child, in its state. Fixtures of 0.1 have the first as mail |
//! | `cancelled` | nothing; it has undone its child, and has an unread signal |
//! | `task-done` | the notice of a worker |
//! | `task-cancelled` | the cancellation of a task |
//! | `launch` | a detached child; in the outbox, an event and a task after the pivot |
//! | `event-offered`, `event-delivered` | a second event, as mail and in the state |
//! | `savings` | the end of its second run |
//! | `split` | a signal without its reply yet, and an unread one with a key |
//! | `pending` | a start from a process without the function |
//! | `mailed` | a committed signal that starts its saga |

mod functions;
mod resume;
mod stalled;
mod write;

use postrider::{Postrider, saga::SagaRef, store::ItemQuery};

use self::functions::Booking;
pub(crate) use self::{resume::resume, write::write};

/// Returns the unfinished child of a saga.
async fn child_of(post: &Postrider, parent: &str) -> Option<SagaRef<Booking>> {
    let query = ItemQuery::new("saga", 1).with_prefix(format!("{parent}/"));
    Some(post.saga(post.store().unwrap().items(&query).await.unwrap().pop()?.key))
}
