//! Finds the kinds that have work, and the marks, with one look into an index for each.

use postrider_patterns::store::{Mark, Outlook, OutlookQuery};
use rusqlite::{Connection, Result, params};

use crate::events::CATEGORY;

pub(crate) const ITEMS: &str =
    "select exists (select 1 from postrider_store_items where kind = ?1),
    exists (select 1 from postrider_store_items where kind = ?1 and due <= ?2)";

/// The parameters are the kind or the category, and the key.
pub(crate) fn mark_statement(kind: &str, mark: &Mark) -> String {
    let number = match mark {
        Mark::Versions => "sum(version) from postrider_store_items where kind = ?1".to_owned(),
        Mark::Item(_) => {
            "version from postrider_store_items where kind = ?1 and key = ?2".to_owned()
        }
        Mark::NewestEvent if kind.is_empty() => {
            "max(position) from postrider_store_events".to_owned()
        }
        Mark::NewestEvent => format!(
            "position from postrider_store_events indexed by postrider_events_category
            where {CATEGORY} = ?1 order by position desc limit 1"
        ),
    };
    format!("select ifnull((select {number}), 0), ?2")
}

/// `now` is in microseconds since 1970.
pub(crate) fn read(connection: &Connection, query: &OutlookQuery, now: i64) -> Result<Outlook> {
    let read_mark = |mark: &Mark| {
        let key = if let Mark::Item(key) = mark { key } else { "" };
        let mut statement = connection.prepare_cached(&mark_statement(&query.kind, mark))?;
        statement.query_row([&query.kind, key], |row| row.get(0).map(i64::unsigned_abs))
    };
    let mark = query.mark.as_ref().map(read_mark).transpose()?;
    if matches!(query.mark, Some(Mark::Item(_) | Mark::NewestEvent)) {
        return Ok(Outlook::new(true, true, mark));
    }
    if query.kind == "outbox" {
        let sql = "select exists (select 1 from postrider_store_outbox)";
        let exists = connection.prepare_cached(sql)?.query_row([], |row| row.get(0))?;
        return Ok(Outlook::new(exists, exists, None));
    }
    let mut statement = connection.prepare_cached(ITEMS)?;
    statement
        .query_row(params![query.kind, now], |row| Ok(Outlook::new(row.get(0)?, row.get(1)?, mark)))
}
