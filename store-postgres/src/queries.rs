//! The statements behind the methods of [`Store`].

use std::{any::Any, collections::BTreeSet, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use chrono::{DateTime, Utc};
use postrider_core::{Env, Result, recording::DatabaseId};
use postrider_patterns::store::{
    Backlog, Changes, EventQuery, EventRecord, Indexed, Item, ItemQuery, ItemSearch, Lane,
    MAX_KEY_BYTES, OutboxMessage, OutboxQuery, Outlook, OutlookQuery, POLL_INTERVAL, QueuedMessage,
    Store, StoredEvent, Tenant, Topics, WakeUps, mark_call,
};
use postrider_postgres::Value;
use tokio_postgres::Row;
use uuid::Uuid;

use crate::{
    PostgresStore,
    changes::{limit_time, to_integer},
    outlook, search,
};

/// No wake-up reaches a process behind a pooler.
const POOLED_POLL_INTERVAL: Duration = Duration::from_millis(100);

impl PostgresStore {
    /// Runs a statement of [`search`] with its parameters.
    async fn query_range(&self, sql: &str, search: &ItemSearch) -> Result<Vec<Row>> {
        let ItemSearch { kind, from, to, max, max_bytes, .. } = search;
        let after = search.start().cloned().unwrap_or_default();
        let [from, to, index_key] = [from, to, &after.index_key].map(Vec::as_slice);
        let [max, max_bytes] = [*max, *max_bytes].map(|limit| to_integer(limit as u64));
        self.query("read", sql, &[kind, &from, &to, &index_key, &after.key, &max, &max_bytes]).await
    }
    pub(crate) async fn query(
        &self,
        operation: &'static str,
        sql: &str,
        values: &[&dyn Value],
    ) -> Result<Vec<Row>> {
        let _call = mark_call();
        match self.database.query_table(sql, values).await {
            Ok(rows) => Ok(rows),
            Err(failure) => Err(Box::pin(self.database.explain(failure, operation)).await),
        }
    }
}

#[async_trait]
impl Store for PostgresStore {
    async fn commit(&self, changes: Changes) -> Result<()> {
        let _call = mark_call();
        self.writer.commit(changes).await
    }

    async fn events(&self, query: &EventQuery) -> Result<Vec<StoredEvent>> {
        let [after, max, max_bytes] =
            [query.after, query.max as u64, query.max_bytes as u64].map(to_integer);
        let share = max_bytes / max.max(1);
        let mut values: [&dyn Value; 5] = [&query.stream, &query.categories, &after, &max, &share];
        if query.max_bytes < usize::MAX {
            let rows = self.query("read", &search::small_events(query), &values).await?;
            if rows.iter().all(|row| row.get::<_, Option<&[u8]>>(7).is_some()) {
                return Ok(rows.iter().map(|row| event(row, query)).collect());
            }
        }
        values[4] = &max_bytes;
        let rows = self.query("read", &search::events(query), &values).await?;
        Ok(rows.iter().map(|row| event(row, query)).collect())
    }

    async fn journal(&self, name: &str, from: u64, max: usize) -> Result<Vec<Bytes>> {
        let sql = "select data from postrider.journal where name = $1 and number >= $2 order by number limit $3";
        let rows =
            self.query("read", sql, &[&name, &to_integer(from), &to_integer(max as u64)]).await?;
        Ok(rows.iter().map(|row| row.get::<_, Vec<u8>>(0).into()).collect())
    }

    async fn items(&self, query: &ItemQuery) -> Result<Vec<Item>> {
        let ItemQuery { kind, prefix, after, owner, skip, max, .. } = query;
        let sql = search::page(query);
        // No key with this prefix sorts after this one.
        let last = format!("{prefix}{}", "\u{10ffff}".repeat(MAX_KEY_BYTES / 4));
        let (skip, max) = (to_integer(*skip as u64), to_integer(*max as u64));
        // The times of PostgreSQL begin in 4714 BC.
        let due = query.due_from.map(|due| {
            limit_time(due.max(DateTime::from_timestamp(-210_866_803_200, 0).unwrap_or_default()))
        });
        let max_bytes = to_integer(query.max_bytes as u64);
        let values: [&dyn Value; 9] =
            [kind, prefix.max(after), &last, after, &max, owner, &skip, &due, &max_bytes];
        Ok(self.query("read", &sql, &values).await?.iter().map(item).collect())
    }

    async fn item(&self, kind: &str, key: &str) -> Result<Option<Item>> {
        let _call = mark_call();
        Ok(self.lookups.row(kind, key).await?.as_ref().map(item))
    }

    async fn count_items(&self, kind: &str) -> Result<u64> {
        let sql = "select count(*) from postrider.items where kind = $1";
        let rows = self.query("read", sql, &[&kind]).await?;
        Ok(rows.first().map_or(0, |row| row.get::<_, i64>(0).unsigned_abs()))
    }

    async fn renew(&self, kind: &str, owner: Uuid, lease: Duration) -> Result<()> {
        // A locked item is being changed by a commit, which sets its due time too. Waiting for it could end in a
        // deadlock.
        let sql = "
            update postrider.items set due = now() + make_interval(secs => $3)
            where ctid = any (array(
                select ctid from postrider.items where kind = $1 and owner = $2 for update skip locked))";
        self.query("renew", sql, &[&kind, &owner, &seconds(lease)]).await.map(drop)
    }

    fn subscribe(&self, topics: Topics) -> WakeUps {
        self.channel.subscribe(topics)
    }

    async fn outlook(&self, queries: &[OutlookQuery]) -> Result<Vec<Outlook>> {
        let (kinds, marks, keys) = outlook::columns(queries);
        let rows = self.query("read", &outlook::SQL, &[&kinds, &marks, &keys]).await?;
        Ok(rows.iter().map(outlook::read).collect())
    }

    fn clock(&self) -> Option<DateTime<Utc>> {
        self.database.clock()
    }

    fn refusal_timeout(&self) -> Option<Duration> {
        self.database.refusal_timeout
    }

    fn obstacle(&self) -> Option<String> {
        self.database.recent_lockers()
    }

    fn last_disk_full(&self) -> Option<DateTime<Utc>> {
        self.database.last_disk_full()
    }

    fn backend(&self) -> Option<&dyn Any> {
        Some(self)
    }

    fn database_id(&self) -> Option<DatabaseId> {
        Some(self.database.id)
    }

    fn poll_interval(&self, _kind: &str) -> Duration {
        if self.database.is_pooled() { POOLED_POLL_INTERVAL } else { POLL_INTERVAL }
    }

    fn stalled_for(&self, _recovery: Duration) -> Duration {
        Duration::ZERO
    }

    fn env(&self) -> Env {
        Env::system()
    }

    fn timestamp(&self) -> DateTime<Utc> {
        self.clock().unwrap_or_else(|| Env::system().timestamp())
    }

    async fn outbox(&self, query: &OutboxQuery) -> Result<Vec<QueuedMessage>> {
        // With `=` for the key or the tenant, the planner could also walk the primary key, past all other messages.
        let selected = if query.tenants.is_none() {
            "select id, key, data, tenant from postrider.outbox
            where cardinality($1::text[]) = 0 and id > $2 and key <> all ($4) and key = coalesce($5, key)
            order by id limit $3"
        } else if query.key.is_some() {
            "select id, key, data, tenant from postrider.outbox
            where (key, id) > ($5, $2) and key <= $5 and tenant = any ($1) and key <> all ($4)
            order by key, id limit $3"
        } else {
            "select first.* from unnest($1::text[]) as wanted(name), lateral (
                select id, key, data, tenant from postrider.outbox
                where (tenant, id) > (wanted.name, $2) and tenant <= wanted.name and key <> all ($4)
                order by tenant, id limit $3
            ) first
            where $5::text is null order by id limit $3"
        };
        let sql = format!(
            "select id, key, data, tenant, (
                select earlier.id from postrider.outbox earlier
                where (earlier.key, earlier.id) < (message.key, message.id) and earlier.key >= message.key
                    and (message.tenant = '' or earlier.tenant in ('', message.tenant))
                order by earlier.key desc, earlier.id desc limit 1
            ) as previous from ({selected}) message order by id"
        );
        let sql = search::within_bytes(sql, "id", "$6", query.max_bytes);
        let max_bytes = to_integer(query.max_bytes as u64);
        let tenants = distinct(query.tenants.as_deref().unwrap_or_default());
        let tenants: Vec<_> = tenants.map(Tenant::as_str).collect();
        let (after, max) = (to_integer(query.after), to_integer(query.max as u64));
        let rows = self
            .query(
                "read",
                &sql,
                &[&tenants, &after, &max, &query.except_keys, &query.key, &max_bytes],
            )
            .await?;
        let queued = |row: &Row| {
            let previous = row.get::<_, Option<i64>>(4).map(i64::unsigned_abs);
            QueuedMessage::new(message(row), Tenant::named(row.get(3)), previous)
        };
        Ok(rows.iter().map(queued).collect())
    }

    async fn claim_in(
        &self,
        kind: &str,
        lanes: Option<&[Lane]>,
        owner: Uuid,
        lease: Duration,
        max: usize,
    ) -> Result<Vec<Item>> {
        let Some(lanes) = lanes else {
            let sql = claim_sql(
                "select ctid as row_id, key, due from postrider.items where kind = $1 and due <= now()
                order by due, key limit $2 for update skip locked",
            );
            let values: [&dyn Value; 4] = [&kind, &to_integer(max as u64), &seconds(lease), &owner];
            return Ok(self.query("claim", &sql, &values).await?.iter().map(item).collect());
        };
        // The condition of the index `items_lane`.
        let of_kind = if kind == "saga" { "kind || '' = 'saga'" } else { "kind = $1" };
        let sql = claim_sql(&format!(
            "select first.* from unnest($5::text[], $6::text[]) as wanted(tenant, lane), lateral (
                select ctid as row_id, key, due from postrider.items
                where {of_kind} and tenant = wanted.tenant and lane = wanted.lane and due <= now()
                order by due, key limit $2 for update skip locked
            ) first
            order by due, key limit $2"
        ));
        let (tenants, names): (Vec<_>, Vec<_>) =
            distinct(lanes).map(|lane| (lane.tenant.as_str(), lane.name.as_str())).unzip();
        let values: [&dyn Value; 6] =
            [&kind, &to_integer(max as u64), &seconds(lease), &owner, &tenants, &names];
        Ok(self.query("claim", &sql, &values).await?.iter().map(item).collect())
    }

    async fn lane(&self, kind: &str, key: &str) -> Result<Lane> {
        let _call = mark_call();
        Ok(self.lookups.row(kind, key).await?.as_ref().map(lane).unwrap_or_default())
    }

    async fn backlog(&self, kind: &str) -> Result<Vec<Backlog>> {
        let rows = if kind == "outbox" {
            let sql = "select tenant, '' as lane, count(*) from postrider.outbox group by tenant";
            self.query("read", sql, &[]).await?
        } else {
            let sql = "select tenant, lane, count(*) from postrider.items where kind = $1 group by tenant, lane";
            self.query("read", sql, &[&kind]).await?
        };
        Ok(rows.iter().map(backlog).collect())
    }

    async fn backlog_up_to(&self, kind: &str, max: u64) -> Result<Vec<Backlog>> {
        if kind == "outbox" {
            let rows =
                self.query("read", search::LIMITED_OUTBOX_COUNT, &[&to_integer(max)]).await?;
            return Ok(rows.iter().map(backlog).collect());
        }
        if !search::WAITING_KINDS.contains(&kind) {
            return self.backlog(kind).await;
        }
        let rows = self.query("read", &search::limited_count(), &[&kind, &to_integer(max)]).await?;
        Ok(rows.iter().map(backlog).collect())
    }

    async fn search(&self, search: &ItemSearch) -> Result<Vec<Indexed>> {
        let rows = self.query_range(&search::search(search), search).await?;
        Ok(rows.iter().map(|row| Indexed::new(row.get(5), item(row))).collect())
    }

    async fn count_range(&self, search: &ItemSearch) -> Result<Vec<Backlog>> {
        Ok(self.query_range(&search::count(search), search).await?.iter().map(backlog).collect())
    }

    async fn reassign(&self, from: &Tenant, to: &Tenant) -> Result<u64> {
        let sql = "
            with items as (
                update postrider.items set tenant = $2 where tenant = $1 and ($1 <> '' or kind = 'saga') returning 1
            ), messages as (
                update postrider.outbox set tenant = $2 where tenant = $1 returning 1
            )
            select (select count(*) from items) + (select count(*) from messages)";
        let rows = self.query("reassign", sql, &[&from.as_str(), &to.as_str()]).await?;
        Ok(rows.first().map_or(0, |row| row.get::<_, i64>(0).unsigned_abs()))
    }
}

/// Returns the statement that claims the items that `due` selects and locks.
fn claim_sql(due: &str) -> String {
    // With keys in place of `ctid`, a plan for a small table would later read all items of the kind. An item that another
    // transaction has changed during the statement is left for the next claim.
    format!(
        "with due as materialized ({due}), claimed as (
            update postrider.items set version = version + 1, due = now() + make_interval(secs => $3), owner = $4
            where ctid = any (array(select row_id from due))
            returning key, version, data, due, owner
        )
        select * from claimed
        order by array_position(array(select key from due order by due, key), key)"
    )
}

/// Limits the lease to 1,000 years, as `Env::timestamp_after` does, because `Duration::MAX` exceeds the largest date.
fn seconds(lease: Duration) -> f64 {
    lease.as_secs_f64().min(1_000.0 * 365.0 * 86_400.0)
}

/// A repeated tenant or lane would select its rows twice.
fn distinct<T: Ord>(values: &[T]) -> impl Iterator<Item = &T> {
    values.iter().collect::<BTreeSet<_>>().into_iter()
}

fn lane(row: &Row) -> Lane {
    Lane::new(Tenant::named(row.get("tenant")), row.get::<_, String>("lane"))
}

fn backlog(row: &Row) -> Backlog {
    Backlog::new(lane(row), row.get::<_, i64>(2).unsigned_abs())
}

fn event(row: &Row, query: &EventQuery) -> StoredEvent {
    let record = EventRecord {
        stream: query.stream.clone().unwrap_or_else(|| row.get(1)),
        version: row.get::<_, i64>(2).unsigned_abs(),
        id: row.get(3),
        event_type: row.get(4),
        type_version: u32::try_from(row.get::<_, i64>(5)).unwrap_or(u32::MAX),
        time: row.get(6),
        data: row.get::<_, Vec<u8>>(7).into(),
        origin: row.get::<_, Option<Vec<u8>>>(8).map(Bytes::from),
    };
    StoredEvent { position: row.get::<_, i64>(0).unsigned_abs(), record }
}

fn item(row: &Row) -> Item {
    Item {
        key: row.get(0),
        version: row.get::<_, i64>(1).unsigned_abs(),
        data: row.get::<_, Vec<u8>>(2).into(),
        due: row.get::<_, Option<DateTime<Utc>>>(3),
        owner: row.get(4),
    }
}

fn message(row: &Row) -> OutboxMessage {
    let id = row.get::<_, i64>(0).unsigned_abs();
    OutboxMessage { id, key: row.get(1), data: row.get::<_, Vec<u8>>(2).into() }
}
