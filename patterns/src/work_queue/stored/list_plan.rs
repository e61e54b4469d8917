//! Chooses the [indexes](super::indexes) from which a list of tasks is read. The list still checks each task against its query.

use std::collections::BTreeSet;

use postrider_core::Result;

use super::{
    StoredStatus, TaskQuery,
    indexes::{BY_QUEUE, BY_STATE, BY_TAG, BY_TIME, BY_TYPE, State, watched},
};
use crate::{
    message::normal_tag,
    store::{Finder, IndexKey, MAX_SORTED, PART, Range, Store, kinds::TASK},
};

/// With more pairs of a type and a queue in the store, or more that a query selects, filtering is faster than their searches.
const MAX_GROUPS: usize = 200;
const MAX_SELECTED_GROUPS: usize = 16;

pub(super) async fn finder(store: &dyn Store, query: &TaskQuery) -> Result<Finder> {
    let after = query.after.as_ref().map_or("", |id| id.as_str());
    if !query.newest_first {
        // No key contains NUL, and PostgreSQL refuses it.
        return by_id(store, query, after.split('\0').next().unwrap_or_default()).await;
    }
    let mut finder = Finder::newest_first(after, query.max)?;
    for (_, range) in by_time(store, query).await? {
        finder.add_range(&range);
    }
    Ok(finder)
}

/// Returns the states in which selected tasks can be recorded, in the order in which a task passes them.
fn states(query: &TaskQuery) -> Vec<State> {
    let has_next_run = query.due_before.is_some() || query.due_after.is_some();
    let is_selected = |status: &&StoredStatus| match (query.status, **status) {
        (_, status) if has_next_run && status.is_finished() => false,
        // A running task can have lost its worker.
        (None, _)
        | (Some(StoredStatus::Queued | StoredStatus::Cancelled), StoredStatus::Running) => true,
        (Some(selected), status) => selected == status,
    };
    let statuses = StoredStatus::ALL.iter().filter(is_selected);
    statuses.flat_map(|status| State::of_status(*status)).copied().collect()
}

/// Returns the smallest ranges that have all selected tasks, and are sorted by time.
async fn by_time(store: &dyn Store, query: &TaskQuery) -> Result<Vec<(State, Range)>> {
    let groups = if query.tag.is_none() { selected_groups(store, query).await? } else { None };
    let mut ranges = Vec::new();
    for state in states(query) {
        let of_state = match (&query.tag, &groups) {
            (Some(tag), _) => vec![state.range(BY_TAG, IndexKey::new().name(&normal_tag(tag)))],
            (None, Some(groups)) if !state.is_brief() => {
                groups.iter().map(|group| state.range(BY_TYPE, group.clone())).collect()
            }
            _ if state == State::Ready && ready_queues(store, query, 0).await?.is_some() => {
                Vec::new()
            }
            _ => vec![state.range(BY_TIME, IndexKey::new())],
        };
        let limited = |range: Range| (state, range.between(query.since, query.before));
        ranges.extend(of_state.into_iter().map(limited));
    }
    Ok(ranges)
}

/// Returns the pairs of a type and a queue that a query selects, unless those are all or too many.
async fn selected_groups(store: &dyn Store, query: &TaskQuery) -> Result<Option<Vec<IndexKey>>> {
    if query.task_type.is_none() && query.queue.is_none() {
        return Ok(None);
    }
    let of_type = Range::new(TASK, BY_TYPE, name_if_given(query.task_type.as_deref()));
    let queue = name_if_given(query.queue.as_deref());
    let mut groups = of_type.groups(store, 2 * PART, MAX_GROUPS).await?;
    groups.iter_mut().for_each(|all| all.retain(|group| group.0.ends_with(&queue.0)));
    Ok(groups.filter(|groups| groups.len() <= MAX_SELECTED_GROUPS))
}

fn name_if_given(name: Option<&str>) -> IndexKey {
    name.into_iter().fold(IndexKey::new(), IndexKey::name)
}

/// Returns a range by ID for each selected queue that may have [ready](State::Ready) tasks. `None` if there are more than `max`.
async fn ready_queues(
    store: &dyn Store,
    query: &TaskQuery,
    max: usize,
) -> Result<Option<Vec<Range>>> {
    let selected = Range::new(TASK, BY_QUEUE, name_if_given(query.queue.as_deref()));
    let ready = |queue: IndexKey| Range::new(TASK, BY_QUEUE, queue.millis(0));
    let queues = selected.groups(store, 2 * PART, max).await?;
    Ok(queues.map(|queues| queues.into_iter().map(ready).collect()))
}

async fn by_id(store: &dyn Store, query: &TaskQuery, after: &str) -> Result<Finder> {
    let mut finder = Finder::by_key(after, query.max);
    let states = states(query);
    let has_done = states.contains(&State::Done);
    let names = [&query.tag, &query.task_type, &query.queue];
    let is_narrow = names.iter().any(|name| name.is_some())
        || query.since.or(query.before).is_some()
        || states == [State::Done];
    if is_narrow && let Some(ids) = few_ids(store, query).await? {
        finder.add_keys(&[TASK], ids);
    } else if let Some(ids) = few_due_ids(store, query, &states).await? {
        finder.add_keys(&[TASK], ids);
    } else if !has_done && let Some(ready) = ready_by_id(store, query, &states).await? {
        ready.iter().for_each(|range| finder.add_range(range));
        if states.contains(&State::Running) {
            // They are only as many as the workers run.
            let mut ids = BTreeSet::new();
            let running = State::Running.range(BY_TIME, IndexKey::new());
            running.add_keys(store, &mut ids, usize::MAX).await?;
            finder.add_keys(&[TASK], ids);
        }
        for state in states.iter().filter(|state| !state.is_brief()) {
            finder.add_range(&state.range(BY_STATE, IndexKey::new()));
        }
    } else {
        finder.add_kind(TASK, "");
    }
    Ok(finder)
}

async fn ready_by_id(
    store: &dyn Store,
    query: &TaskQuery,
    states: &[State],
) -> Result<Option<Vec<Range>>> {
    match states.contains(&State::Ready) {
        true => ready_queues(store, query, MAX_GROUPS).await,
        false => Ok(Some(Vec::new())),
    }
}

/// Returns at least the IDs of all selected tasks, unless there are too many to sort.
async fn few_ids(store: &dyn Store, query: &TaskQuery) -> Result<Option<BTreeSet<String>>> {
    let mut ranges = by_time(store, query).await?;
    if query.tag.is_none()
        && query.queue.is_some()
        && let Some(place) = ranges.iter().position(|(state, _)| *state == State::Ready)
        && let Some(ready) = ready_queues(store, query, MAX_GROUPS).await?
    {
        ranges.splice(place..=place, ready.into_iter().map(|range| (State::Ready, range)));
    }
    // A retry or a redrive leads back to a brief state, so those are read before and after the others.
    let brief = ranges.iter().filter(|(state, _)| state.is_brief());
    let mut ids = BTreeSet::new();
    for (_, range) in ranges.iter().chain(brief).collect::<Vec<_>>() {
        if !range.add_keys(store, &mut ids, MAX_SORTED).await? {
            return Ok(None);
        }
    }
    Ok(Some(ids))
}

/// As [`few_ids`], by the time of the next run. `None` also if the query does not limit that.
async fn few_due_ids(
    store: &dyn Store,
    query: &TaskQuery,
    states: &[State],
) -> Result<Option<BTreeSet<String>>> {
    let may_wait_long =
        states.iter().any(|state| matches!(state, State::Waiting | State::Retrying));
    if query.due_before.or(query.due_after).is_none() || !may_wait_long {
        return Ok(None);
    }
    let selected = Range::new(TASK, BY_QUEUE, name_if_given(query.queue.as_deref()));
    let Some(queues) = selected.groups(store, 2 * PART, MAX_GROUPS).await? else { return Ok(None) };
    let of_queue = |queue: IndexKey| {
        let long_waits = watched(&queue).between(query.due_after, query.due_before);
        [long_waits, Range::new(TASK, BY_QUEUE, queue.millis(0))]
    };
    let others =
        states.iter().filter(|state| matches!(state, State::Shifted | State::ShiftedRetry));
    let others = others.map(|state| state.range(BY_STATE, IndexKey::new()));
    let mut ids = BTreeSet::new();
    for range in queues.into_iter().flat_map(of_queue).chain(others).collect::<Vec<_>>() {
        if !range.add_keys(store, &mut ids, MAX_SORTED).await? {
            return Ok(None);
        }
    }
    Ok(Some(ids))
}
