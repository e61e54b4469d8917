//! The types and versions of the tasks that wait in a store.

use postrider_core::{Message, Result};

use super::{
    indexes::{queue_key, watched},
    marks::stored_id,
    records::Versioned,
};
use crate::{
    store::{Lane, Pages, Store},
    version,
    work_queue::limit::visit_parked,
};

/// A task that will be handled later.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Form<'a> {
    /// The ID of the task, or the name of its schedule.
    pub(crate) name: &'a str,
    pub(crate) task_type: &'a str,
    /// `None` if it is unknown.
    pub(crate) version: Option<u32>,
}

/// Visits the wanted ones among the unfinished stored tasks of a queue, and among its other parked ones. Each has its own `pages`.
/// `queue` is the name of `lane` in the broker.
pub(crate) async fn visit_waiting(
    store: &dyn Store,
    (lane, queue): (&Lane, &str),
    [stored, parked]: &mut [Pages; 2],
    is_wanted: impl Fn(Form<'_>) -> bool + Sync,
    mut visit: impl FnMut(Form<'_>) + Send,
) -> Result<()> {
    let unfinished = watched(&queue_key(&lane.tenant, queue));
    while let Some(page) = stored.next_in(store, unfinished.search(0)).await? {
        for item in page {
            let Ok(Versioned { record, .. }) = Versioned::decode(&item) else { continue };
            let form = Form {
                name: &item.key,
                task_type: &record.task_type,
                version: record.type_version,
            };
            if !record.status.is_finished() && is_wanted(form) {
                visit(form);
            }
        }
    }
    let is_wanted = |message: &Message| unstored_form(message).is_some_and(&is_wanted);
    visit_parked(store, lane, parked, is_wanted, |it| {
        unstored_form(it).into_iter().for_each(&mut visit);
    })
    .await
}

fn unstored_form(message: &Message) -> Option<Form<'_>> {
    // The type of another system's task may be in its body.
    let task_type = message.message_type.as_deref().filter(|_| stored_id(message).is_none())?;
    let name = message.message_id.as_deref().unwrap_or_default();
    Some(Form { name, task_type, version: version::header::of_own_task(&message.headers) })
}
