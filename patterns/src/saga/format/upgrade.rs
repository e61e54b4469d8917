//! What the [upgrade](crate::upgrade) of a store does with a saga.

use serde::Deserialize;
use uuid::Uuid;

use super::{
    condition::StuckBy,
    info::{SagaInfo, SagaStatus},
    storage::FINISHED,
    trace::Trace,
};
use crate::store::{Expected, IndexKeys, Item, ItemChange};

/// The item in which earlier formats keep the trace of a saga.
#[derive(Deserialize)]
struct EarlierTrace {
    /// The ID of a saga can be used again.
    run_id: Uuid,
    headers: Trace,
}

/// Returns the index keys that belong to a stored state.
pub(crate) fn index_keys(kind: &str, item: &Item) -> IndexKeys {
    SagaInfo::describe(item, kind == FINISHED).index_keys(item.owner.is_some())
}

/// Returns the change that gives a saga its index keys, its trace, and the origin of its problem.
pub(crate) fn upgraded(kind: &str, item: &Item, trace: Option<&Item>) -> ItemChange {
    let stored = SagaInfo::describe(item, kind == FINISHED);
    let mut info = stored.clone();
    if info.status == SagaStatus::Stuck && info.stuck_by.is_none() {
        let is_held = info.problem.as_ref().is_some_and(|text| text.starts_with("held until "));
        let other = if info.is_paused() { StuckBy::Pause } else { StuckBy::Breakage };
        info.stuck_by = Some(if is_held { StuckBy::Hold } else { other });
    }
    if let Some(Ok(EarlierTrace { run_id, headers })) =
        trace.map(|trace| serde_json::from_slice(&trace.data))
        && run_id == info.run_id()
    {
        info.trace = headers;
    }
    let mut put = info.put(kind, item.owner).expect(Expected::Version(item.version));
    if info == stored || info.is_unreadable() {
        put.data = Some(item.data.clone());
    }
    ItemChange { due: item.due, ..put }
}
