//! Reads the outbox.

use std::{collections::BTreeSet, slice};

use postrider_patterns::store::{OutboxMessage, OutboxQuery, QueuedMessage, Tenant};
use rusqlite::{Connection, Result, Row, params};

use crate::{page, to_integer};

// Each statement reads one tenant, so that the backlog of another costs nothing. `?3` is a list in JSON.
pub(crate) const OF_ALL_KEYS: &str = "select id, key, data from postrider_store_outbox indexed by postrider_outbox_tenant
    where tenant = ?1 and id > ?2 and key not in (select value from json_each(?3)) and ?4 is null order by id limit ?5";
pub(crate) const OF_ONE_KEY: &str = "select id, key, data from postrider_store_outbox indexed by postrider_outbox_key
    where tenant = ?1 and id > ?2 and key not in (select value from json_each(?3)) and key = ?4 order by id limit ?5";
pub(crate) const PREVIOUS: &str =
    "select max(id) from postrider_store_outbox indexed by postrider_outbox_key
    where tenant = ?1 and key = ?2 and id < ?3";
pub(crate) const NEXT_TENANT: &str =
    "select min(tenant) from postrider_store_outbox where tenant > ?1";

pub(crate) fn select(connection: &Connection, query: &OutboxQuery) -> Result<Vec<QueuedMessage>> {
    let snapshot = connection.unchecked_transaction()?;
    let mut selected = first_messages(&snapshot, query)?;
    let has_no_tenant = selected.iter().any(|queued| queued.tenant.is_none());
    let all = if has_no_tenant { tenants(&snapshot)? } else { Vec::new() };
    let mut previous = snapshot.prepare_cached(PREVIOUS)?;
    for queued in &mut selected {
        let OutboxMessage { id, key, .. } = &queued.message;
        // Messages without a tenant are in order with those of all tenants.
        let named = if queued.tenant.is_none() { &all } else { slice::from_ref(&queued.tenant) };
        for tenant in named.iter().map(Tenant::as_str).chain([""]) {
            let id: Option<i64> =
                previous.query_row(params![tenant, key, to_integer(*id)], |row| row.get(0))?;
            queued.previous = queued.previous.max(id.map(i64::unsigned_abs));
        }
    }
    Ok(selected)
}

/// Returns the selected messages without their predecessors.
fn first_messages(connection: &Connection, query: &OutboxQuery) -> Result<Vec<QueuedMessage>> {
    let OutboxQuery { key, except_keys, after, max, .. } = query;
    let mut statement =
        connection.prepare_cached(if key.is_some() { OF_ONE_KEY } else { OF_ALL_KEYS })?;
    let except_keys = serde_json::Value::from(except_keys.as_slice()).to_string();
    let mut selected = Vec::new();
    let wanted: BTreeSet<Tenant> = match &query.tenants {
        Some(tenants) => tenants.iter().cloned().collect(),
        None => tenants(connection)?.into_iter().chain([Tenant::default()]).collect(),
    };
    for tenant in wanted {
        let values =
            params![tenant.as_str(), to_integer(*after), except_keys, key, to_integer(*max as u64)];
        let messages =
            page(statement.query_map(values, read_message)?, query.max_bytes, |it| it.data.len())?;
        selected
            .extend(messages.into_iter().map(|it| QueuedMessage::new(it, tenant.clone(), None)));
    }
    selected.sort_by_key(|queued| queued.message.id);
    page(selected.into_iter().take(*max).map(Ok), query.max_bytes, |it| it.message.data.len())
}

/// Returns the tenants that have messages, with one search for each.
fn tenants(connection: &Connection) -> Result<Vec<Tenant>> {
    let mut next = connection.prepare_cached(NEXT_TENANT)?;
    let mut tenants = Vec::new();
    loop {
        let last = tenants.last().map_or("", Tenant::as_str);
        match next.query_row([last], |row| row.get::<_, Option<String>>(0))? {
            Some(name) => tenants.push(name.into()),
            None => return Ok(tenants),
        }
    }
}

/// Reads the columns `id, key, data`.
fn read_message(row: &Row<'_>) -> Result<OutboxMessage> {
    Ok(OutboxMessage {
        id: row.get::<_, i64>(0)?.unsigned_abs(),
        key: row.get(1)?,
        data: row.get::<_, Vec<u8>>(2)?.into(),
    })
}
