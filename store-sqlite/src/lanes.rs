//! Finds, counts and moves the work of lanes.

use postrider_patterns::store::{Backlog, Lane, Tenant};
use rusqlite::{Connection, OptionalExtension, Result, Row, params};

use crate::to_integer;

pub(crate) const DUE: &str = "select due, key from postrider_store_items
    where kind = ?1 and due <= ?2 and (due <= ?4 or owner is null) order by due, key limit ?3";

const DUE_IN_LANE: &str = "select due, key from postrider_store_items
    where kind = ?1 and due <= ?2 and (due <= ?4 or owner is null) and tenant = ?5 and lane = ?6
    order by due, key limit ?3";

/// SQLite uses a partial index only if the statement repeats its condition literally.
pub(crate) const DUE_SAGAS_IN_LANE: &str =
    "select due, key from postrider_store_items indexed by postrider_items_lane
    where kind = 'saga' and due <= ?2 and (due <= ?4 or owner is null) and tenant = ?5 and lane = ?6
    order by due, key limit ?3";

/// The latest due times that have come, in microseconds since 1970.
#[derive(Clone, Copy)]
pub(crate) struct Due {
    pub(crate) now: i64,
    /// For items with an owner. It is earlier than `now` if their leases could not be renewed.
    pub(crate) leases_end: i64,
}

/// Returns the keys of the items that are due, the longest due first. Without `lanes`, looks in all of them.
pub(crate) fn due_keys(
    connection: &Connection,
    kind: &str,
    lanes: Option<&[Lane]>,
    Due { now, leases_end }: Due,
    max: usize,
) -> Result<Vec<String>> {
    let limit = to_integer(max as u64);
    let read = |row: &Row<'_>| Ok((row.get(0)?, row.get(1)?));
    let mut due: Vec<(i64, String)> = Vec::new();
    if let Some(lanes) = lanes {
        let sql = if kind == "saga" { DUE_SAGAS_IN_LANE } else { DUE_IN_LANE };
        let mut statement = connection.prepare_cached(sql)?;
        for Lane { tenant, name, .. } in lanes {
            let values = params![kind, now, limit, leases_end, tenant.as_str(), name];
            due.extend(statement.query_map(values, read)?.collect::<Result<Vec<_>>>()?);
        }
        due.sort_unstable();
        // A lane may be listed twice.
        due.dedup();
    } else {
        let mut statement = connection.prepare_cached(DUE)?;
        due = statement
            .query_map(params![kind, now, limit, leases_end], read)?
            .collect::<Result<_>>()?;
    }
    Ok(due.into_iter().take(max).map(|(_, key)| key).collect())
}

pub(crate) fn lane(connection: &Connection, kind: &str, key: &str) -> Result<Lane> {
    let sql = "select tenant, lane from postrider_store_items where kind = ?1 and key = ?2";
    let lane = connection.prepare_cached(sql)?.query_row([kind, key], read_lane).optional()?;
    Ok(lane.unwrap_or_default())
}

pub(crate) fn backlog(connection: &Connection, kind: &str) -> Result<Vec<Backlog>> {
    let sql = if kind == "outbox" {
        "select tenant, '', count(*) from postrider_store_outbox where ?1 is not null group by tenant"
    } else {
        "select tenant, lane, count(*) from postrider_store_items where kind = ?1 group by tenant, lane"
    };
    connection.prepare_cached(sql)?.query_map([kind], read_backlog)?.collect()
}

/// Reads the columns `tenant, lane, count`.
pub(crate) fn read_backlog(row: &Row<'_>) -> Result<Backlog> {
    Ok(Backlog::new(read_lane(row)?, row.get::<_, i64>(2)?.unsigned_abs()))
}

/// Returns the number of moved items and messages.
pub(crate) fn reassign(connection: &Connection, from: &Tenant, to: &Tenant) -> Result<u64> {
    let items = "update postrider_store_items set tenant = ?2 where tenant = ?1 and (?1 <> '' or kind = 'saga')";
    let messages = "update postrider_store_outbox set tenant = ?2 where tenant = ?1";
    let tenants = [from.as_str(), to.as_str()];
    Ok((connection.execute(items, tenants)? + connection.execute(messages, tenants)?) as u64)
}

/// Reads the columns `tenant, lane`.
fn read_lane(row: &Row<'_>) -> Result<Lane> {
    Ok(Lane::new(Tenant::named(row.get_ref(0)?.as_str()?), row.get::<_, String>(1)?))
}
