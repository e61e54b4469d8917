//! Chooses the [indexes](crate::saga::format::indexes) from which a list of sagas is read. The list still checks each saga against
//! its query.

use std::collections::BTreeSet;

use postrider_core::Result;

use super::{SagaFilter, SagaQuery};
use crate::{
    message::normal_tag,
    saga::format::{
        FINISHED, SagaInfo, SagaStatus, UNFINISHED,
        indexes::{BY_NAME, BY_STATUS, BY_TAG, BY_TIME},
    },
    store::{Entry, Finder, IndexKey, Item, ItemQuery, MAX_SORTED, Range, Store, visit_items},
};

pub(super) async fn finder(store: &dyn Store, query: &SagaQuery) -> Result<Finder> {
    if !query.newest_first {
        return by_id(store, query).await;
    }
    let mut finder = Finder::newest_first(&query.after, query.max)?;
    let mut entries = Vec::new();
    let mut add = |info: SagaInfo, kind: &str, item| {
        let place = (info.listed_at().timestamp_millis(), info.id);
        entries.push(Entry { place, kind: kind.to_owned(), item });
    };
    let kinds = [UNFINISHED, FINISHED];
    if !query.prefix.is_empty() && has_few_with_prefix(store, &kinds, &query.prefix).await? {
        for kind in kinds {
            let with_prefix = ItemQuery::new(kind, 0).with_prefix(&*query.prefix);
            visit_items(store, with_prefix, |item| {
                add(SagaInfo::describe(&item, kind == FINISHED), kind, item);
            })
            .await?;
        }
        finder.add_entries(entries);
        return Ok(finder);
    }
    visit_unindexed(store, query, |info, item| add(info, UNFINISHED, item)).await?;
    finder.add_entries(entries);
    by_time(query).iter().for_each(|range| finder.add_range(range));
    Ok(finder)
}

/// Returns the statuses that selected sagas can have, in the order in which a saga passes them.
fn statuses(query: &SagaQuery) -> Vec<SagaStatus> {
    let is_selected = |status: &SagaStatus| match query.filter {
        SagaFilter::All | SagaFilter::Failing => true,
        SagaFilter::Unfinished => !status.is_final(),
        SagaFilter::Held | SagaFilter::Paused => *status == SagaStatus::Stuck,
        SagaFilter::Status(selected) => *status == selected,
    };
    SagaStatus::ALL.into_iter().filter(is_selected).collect()
}

/// Returns the smallest ranges that are sorted by time, and have all selected sagas but the [unindexed](visit_unindexed) ones.
fn by_time(query: &SagaQuery) -> Vec<Range> {
    let (index, group) = match (&query.tag, &query.name) {
        (Some(tag), _) => (BY_TAG, IndexKey::new().name(&normal_tag(tag))),
        (None, Some(name)) => (BY_NAME, IndexKey::new().name(name)),
        (None, None) => (BY_TIME, IndexKey::new()),
    };
    let range = |status: SagaStatus| status.range(index, group.clone());
    statuses(query).into_iter().map(|it| range(it).between(query.since, query.before)).collect()
}

/// Visits the selected sagas that an instance owns. They are only as many as the instances keep in memory.
pub(super) async fn visit_unindexed(
    store: &dyn Store,
    query: &SagaQuery,
    mut visit: impl FnMut(SagaInfo, Item) + Send,
) -> Result<()> {
    if query.tag.is_some() || statuses(query).iter().all(|status| status.is_final()) {
        return Ok(());
    }
    let mut owned = ItemQuery::new(UNFINISHED, 0);
    owned.has_owner = true;
    visit_items(store, owned, |item| {
        let info = SagaInfo::describe(&item, false);
        if query.selects_state(&info) {
            visit(info, item);
        }
    })
    .await
}

async fn by_id(store: &dyn Store, query: &SagaQuery) -> Result<Finder> {
    let mut finder = Finder::by_key(&query.after, query.max);
    let statuses = statuses(query);
    let mut kinds: Vec<_> = statuses.iter().map(|status| status.kind()).collect();
    kinds.dedup();
    let is_narrow = query.tag.is_some()
        || query.name.is_some()
        || query.since.or(query.before).is_some()
        || matches!(statuses[..], [status] if !status.is_rare());
    if !query.prefix.is_empty() && has_few_with_prefix(store, &kinds, &query.prefix).await? {
        kinds.iter().for_each(|kind| finder.add_kind(kind, &query.prefix));
    } else if is_narrow && let Some(ids) = few_ids(store, query).await? {
        finder.add_keys(&[UNFINISHED, FINISHED], ids);
    } else if let [status] = statuses[..]
        && status.is_rare()
    {
        finder.add_range(&status.range(BY_STATUS, IndexKey::new()));
    } else {
        kinds.iter().for_each(|kind| finder.add_kind(kind, &query.prefix));
    }
    Ok(finder)
}

async fn has_few_with_prefix(store: &dyn Store, kinds: &[&str], prefix: &str) -> Result<bool> {
    for kind in kinds {
        let beyond = ItemQuery::new(*kind, 1).with_prefix(prefix).with_skip(MAX_SORTED);
        if !store.items(&beyond).await?.is_empty() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns at least the IDs of all selected sagas, unless there are too many to sort.
async fn few_ids(store: &dyn Store, query: &SagaQuery) -> Result<Option<BTreeSet<String>>> {
    // A saga can leave an index or enter it meanwhile, so the owned ones are read before and after.
    let mut owned = BTreeSet::new();
    visit_unindexed(store, query, |info, _| _ = owned.insert(info.id)).await?;
    let mut ids = BTreeSet::new();
    for range in by_time(query) {
        if !range.add_keys(store, &mut ids, MAX_SORTED).await? {
            return Ok(None);
        }
    }
    visit_unindexed(store, query, |info, _| _ = owned.insert(info.id)).await?;
    ids.append(&mut owned);
    Ok(Some(ids))
}
