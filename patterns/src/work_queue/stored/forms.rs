//! The types and versions of the tasks that wait in a store.

use postrider_core::Result;

use super::{marks::stored_id, record::queue_owner, records::Versioned};
use crate::{
    store::{Item, ItemQuery, Lane, Store, kinds::TASK, visit_slowly},
    version,
    work_queue::limit::visit_parked,
};

const PAGE: usize = 200;

/// A task that will be handled later.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Form<'a> {
    /// The ID of the task, or the name of its schedule.
    pub(crate) name: &'a str,
    pub(crate) task_type: &'a str,
    /// `None` if it is unknown.
    pub(crate) version: Option<u32>,
}

/// Visits the unfinished stored tasks of a queue, and its other parked ones. `queue` is the name of `lane` in the broker.
pub(crate) async fn visit_waiting(
    store: &dyn Store,
    (lane, queue): (&Lane, &str),
    mut visit: impl FnMut(Form<'_>) + Send,
) -> Result<()> {
    let query = ItemQuery::new(TASK, PAGE).owned_by(queue_owner(&lane.tenant, queue));
    let stored = |item: &Item| {
        if let Ok(Versioned { record, .. }) = Versioned::decode(item)
            && !record.status.is_finished()
        {
            visit(Form {
                name: &item.key,
                task_type: &record.task_type,
                version: record.type_version,
            });
        }
    };
    visit_slowly(store, query, stored).await?;
    visit_parked(store, lane, |message| {
        // The type of another system's task may be in its body.
        if let Some(task_type) =
            message.message_type.as_deref().filter(|_| stored_id(message).is_none())
        {
            let name = message.message_id.as_deref().unwrap_or_default();
            visit(Form {
                name,
                task_type,
                version: version::header::of_own_task(&message.headers),
            });
        }
    })
    .await
}
