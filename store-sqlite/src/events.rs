//! Reads events.

use postrider_patterns::store::{EventQuery, StoredEvent};
use rusqlite::{Connection, Result, params};

use crate::{page, to_integer, transaction::read_event};

/// The expression of the index `postrider_events_category`.
pub(crate) const CATEGORY: &str = "substr(stream, 1, instr(stream, '/'))";

/// The parameters are the stream or a category, the version or position, and the maximum.
pub(crate) fn statement(query: &EventQuery) -> String {
    let (condition, number) = match query.stream {
        Some(_) => ("where stream = ?1".to_owned(), "version"),
        None if query.categories.is_empty() => ("where ?1 is null".to_owned(), "position"),
        None => (format!("indexed by postrider_events_category where {CATEGORY} = ?1"), "position"),
    };
    let origin = if query.needs_origins { "origin" } else { "null as origin" };
    let order = if query.newest_first { "desc" } else { "asc" };
    format!(
        "select position, stream, version, id, type, type_version, time, data, {origin} from postrider_store_events
        {condition} and {number} > ?2 order by {number} {order} limit ?3"
    )
}

pub(crate) fn select(connection: &Connection, query: &EventQuery) -> Result<Vec<StoredEvent>> {
    let size = |event: &StoredEvent| event.data.len();
    let mut statement = connection.prepare_cached(&statement(query))?;
    let mut read = |name: Option<&String>| {
        let values = params![name, to_integer(query.after), to_integer(query.max as u64)];
        page(statement.query_map(values, read_event)?, query.max_bytes, size)
    };
    if query.stream.is_some() || query.categories.is_empty() {
        return read(query.stream.as_ref());
    }
    // Otherwise a later category could have an event behind one that an earlier category has missed.
    let _snapshot = connection.unchecked_transaction()?;
    let mut events = Vec::new();
    for category in &query.categories {
        events.extend(read(Some(category))?);
    }
    events.sort_by_key(|event| event.position);
    if query.newest_first {
        events.reverse();
    }
    page(events.into_iter().take(query.max).map(Ok), query.max_bytes, size)
}
