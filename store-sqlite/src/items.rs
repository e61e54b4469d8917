//! Reads items in the order of their keys, or of their due times.

use postrider_patterns::store::{Item, ItemQuery, MAX_KEY_BYTES};
use rusqlite::{Connection, Result, params};
use uuid::Uuid;

use crate::{encoding::Encoding, page, to_integer, transaction::read_item};

/// The parameters are the kind, the first and the last key, the key before the page, the maximum, the owner, the first due time,
/// and the number to skip.
pub(crate) fn statement(encoding: Encoding, query: &ItemQuery) -> String {
    let end = match encoding {
        Encoding::Utf8 => "?3",
        Encoding::Utf16 => "?3 || x'ffffffff'",
    };
    let [key, previous] = ["key", "?4"].map(|key| encoding.sortable(&query.kind, key));
    let follows = if encoding.must_sort(&query.kind) { ">" } else { "<>" };
    let keys = format!("key >= ?2 and key <= {end} and ({key} {follows} {previous} or ?4 = '')");
    let (index, condition, order) = if query.due_from.is_some() {
        let later = "(due, key) >= (?7, ?4) and (due > ?7 or key <> ?4 or ?4 = '')";
        ("indexed by postrider_items_due", format!("due is not null and {later}"), "due, key")
    } else if query.owner.is_some() {
        ("", format!("owner = ?6 and {keys}"), &*key)
    } else if query.has_owner {
        ("indexed by postrider_items_owner", format!("owner is not null and {keys}"), &*key)
    } else {
        ("", keys, &*key)
    };
    format!(
        "select key, version, data, due, owner from postrider_store_items {index} where kind = ?1 and {condition}
        order by {order} limit ?5 offset ?8"
    )
}

pub(crate) fn select(
    connection: &Connection,
    encoding: Encoding,
    query: &ItemQuery,
) -> Result<Vec<Item>> {
    let ItemQuery { kind, prefix, after, owner, skip, max, due_from, .. } = query;
    // No key with the prefix sorts after the last one.
    let last = match encoding {
        Encoding::Utf8 => format!("{prefix}{}", "\u{10ffff}".repeat(MAX_KEY_BYTES / 4)),
        Encoding::Utf16 => prefix.clone(),
    };
    let first = if encoding.must_sort(kind) { prefix } else { after.max(prefix) };
    let [max, skip] = [*max, *skip].map(|count| to_integer(count as u64));
    let due = due_from.map(|due| due.timestamp_micros());
    let values = params![kind, first, last, after, max, owner.map(Uuid::into_bytes), due, skip];
    let mut statement = connection.prepare_cached(&statement(encoding, query))?;
    page(statement.query_map(values, read_item)?, query.max_bytes, |item| item.data.len())
}
