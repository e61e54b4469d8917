//! Answers searches and limited counts. SQLite uses an index only if a statement repeats its expressions literally.

use postrider_patterns::store::{Backlog, Indexed, ItemSearch, Lane, Tenant};
use rusqlite::{Connection, OptionalExtension, Result, Row, params};

use crate::{encoding::Encoding, lanes, page, to_integer, transaction::read_item};

const OWNED: &str = "postrider_items_owner where kind = ?1 and owner is not null";

const WAITING_KINDS: [&str; 3] = ["saga", "postrider.parked_task", "postrider.task_dispatch"];
const WAITING: &str = "postrider_store_items indexed by postrider_items_waiting where kind = ?1 and owner is null
    and case kind when 'saga' then 1 when 'postrider.parked_task' then 1 when 'postrider.task_dispatch' then 1 else 0 end";

/// Counts the messages of each tenant, up to `?1`.
const LIMITED_OUTBOX_COUNT: &str = "with recursive tenants(name) as (
        select min(tenant) from postrider_store_outbox
        union all select (select min(tenant) from postrider_store_outbox where tenant > name) from tenants where name is not null)
    select name, '', (select count(*) from (select 1 from postrider_store_outbox where tenant = name limit ?1))
    from tenants where name is not null";

/// The parameters are the kind, the bounds, the index key and the key of the position, and the maximum.
pub(crate) fn statement(search: &ItemSearch, encoding: Encoding, columns: &str) -> String {
    let column = format!("key{}", search.index + 1);
    let [key, last] = ["key", "?5"].map(|key| encoding.sortable(&search.kind, key));
    let bounds = match (search.start(), search.is_descending) {
        (None, _) => format!("{column} >= ?2 and {column} < ?3"),
        (Some(_), false) => format!("({column}, {key}) > (?4, {last}) and {column} < ?3"),
        (Some(_), true) => format!("({column}, {key}) < (?4, {last}) and {column} >= ?2"),
    };
    let direction = if search.is_descending { "desc" } else { "asc" };
    format!(
        "select {columns}, {column} from postrider_store_items indexed by postrider_items_{column}
        where kind = ?1 and {column} is not null and {bounds} order by {column} {direction}, {key} {direction} limit ?6"
    )
}

fn query<T>(
    connection: &Connection,
    sql: &str,
    search: &ItemSearch,
    read: fn(&Row<'_>) -> Result<T>,
    size: fn(&T) -> usize,
) -> Result<Vec<T>> {
    let ItemSearch { kind, from, to, max, max_bytes, .. } = search;
    let after = search.start().cloned().unwrap_or_default();
    let values = params![kind, from, to, after.index_key, after.key, to_integer(*max as u64)];
    page(connection.prepare_cached(sql)?.query_map(values, read)?, *max_bytes, size)
}

pub(crate) fn run(
    connection: &Connection,
    encoding: Encoding,
    search: &ItemSearch,
) -> Result<Vec<Indexed>> {
    let data = if search.needs_data { "data" } else { "x''" };
    let sql = statement(search, encoding, &format!("key, version, {data}, due, owner"));
    let read = |row: &Row<'_>| Ok(Indexed::new(row.get(5)?, read_item(row)?));
    query(connection, &sql, search, read, |found| found.item.data.len())
}

pub(crate) fn count(
    connection: &Connection,
    encoding: Encoding,
    search: &ItemSearch,
) -> Result<Vec<Backlog>> {
    let found = statement(search, encoding, "tenant, lane");
    let sql = format!("select tenant, lane, count(*) from ({found}) group by tenant, lane");
    query(connection, &sql, search, lanes::read_backlog, |_| 0)
}

/// Returns the statements for the next lane of a tenant, the first lane from a tenant on, and the items without and with an owner.
pub(crate) fn counting_statements() -> [String; 4] {
    [
        // With both columns in one condition, SQLite would walk through the whole lane.
        format!(
            "select tenant, lane from {WAITING} and tenant = ?2 and lane > ?3 order by lane limit 1"
        ),
        format!(
            "select tenant, lane from {WAITING} and tenant >= ?2 order by tenant, lane limit 1"
        ),
        format!(
            "select count(*) from (select 1 from {WAITING} and tenant = ?2 and lane = ?3 limit ?4)"
        ),
        format!(
            "select tenant, lane, count(*) from postrider_store_items indexed by {OWNED} group by tenant, lane"
        ),
    ]
}

pub(crate) fn backlog_up_to(
    connection: &Connection,
    encoding: Encoding,
    kind: &str,
    max: u64,
) -> Result<Vec<Backlog>> {
    if kind == "outbox" {
        let mut statement = connection.prepare_cached(LIMITED_OUTBOX_COUNT)?;
        return statement.query_map([to_integer(max)], lanes::read_backlog)?.collect();
    }
    // The step to the next tenant relies on the order of UTF-8.
    if !WAITING_KINDS.contains(&kind) || encoding == Encoding::Utf16 {
        return lanes::backlog(connection, kind);
    }
    let snapshot = connection.unchecked_transaction()?;
    let [next_lane, first_lane, count, owned] = counting_statements();
    let mut found: Vec<_> = snapshot
        .prepare_cached(&owned)?
        .query_map([kind], lanes::read_backlog)?
        .collect::<Result<_>>()?;
    let read = |row: &Row<'_>| <(String, String)>::try_from(row);
    let first_from = |tenant: &str| {
        snapshot.prepare_cached(&first_lane)?.query_row([kind, tenant], read).optional()
    };
    let mut next = first_from("")?;
    while let Some((tenant, name)) = next {
        let values = params![kind, tenant, name, to_integer(max)];
        let waiting: i64 = snapshot.prepare_cached(&count)?.query_row(values, |row| row.get(0))?;
        let lane = Lane::new(Tenant::named(&tenant), &*name);
        match found.iter_mut().find(|it| it.lane == lane) {
            Some(owned) => owned.count += waiting.unsigned_abs(),
            None => found.push(Backlog::new(lane, waiting.unsigned_abs())),
        }
        let values = [kind, &tenant, &name];
        next = match snapshot.prepare_cached(&next_lane)?.query_row(values, read).optional()? {
            // No name contains NUL, so the next one does not sort before this.
            None => first_from(&format!("{tenant}\u{1}"))?,
            same_tenant => same_tenant,
        };
    }
    for backlog in &mut found {
        backlog.count = backlog.count.min(max);
    }
    Ok(found)
}
