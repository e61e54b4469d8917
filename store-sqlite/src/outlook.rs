//! Finds the kinds that have work, with one look into an index for each.

use postrider_patterns::store::{Outlook, OutlookQuery};
use rusqlite::{Connection, Result, params};

pub(crate) const ITEMS: &str = "select
    exists (select 1 from postrider_store_items where kind = ?1),
    exists (select 1 from postrider_store_items where kind = ?1 and due <= ?2),
    case when ?3 then (select ifnull(sum(version), 0) from postrider_store_items where kind = ?1) end";

/// `now` is in microseconds since 1970.
pub(crate) fn read(connection: &Connection, query: &OutlookQuery, now: i64) -> Result<Outlook> {
    if query.kind == "outbox" {
        let sql = "select exists (select 1 from postrider_store_outbox)";
        let exists = connection.prepare_cached(sql)?.query_row([], |row| row.get(0))?;
        return Ok(Outlook::new(exists, exists, None));
    }
    let values = params![query.kind, now, query.sums_versions];
    connection.prepare_cached(ITEMS)?.query_row(values, |row| {
        let versions = row.get::<_, Option<i64>>(2)?.map(i64::unsigned_abs);
        Ok(Outlook::new(row.get(0)?, row.get(1)?, versions))
    })
}
