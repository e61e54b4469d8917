//! The statements that read pages and ranges of indexes.
//!
//! A plan for a small table takes any index that fits, and is kept while the table grows. So each statement has conditions or an
//! order that only the intended index serves.

use postrider_patterns::store::{EventQuery, ItemQuery, ItemSearch};

/// The expression of the index `events_category`.
pub(crate) const CATEGORY: &str = "left(stream, strpos(stream, '/'))";

pub(crate) const WAITING_KINDS: [&str; 3] =
    ["saga", "postrider.parked_task", "postrider.task_dispatch"];
/// The condition of the index `items_backlog`.
const WAITING: &str =
    "owner is null and kind || '' in ('saga', 'postrider.parked_task', 'postrider.task_dispatch')";
/// The items of the kind `$1` that instances work on. The order chooses the index of owners.
const OWNED: &str = "(select * from postrider.items where kind = $1 and owner is not null order by owner, key offset 0) owned";

/// Ends a page with the row that brings its data to the size in the parameter `limit`. The server reads no data of later rows.
pub(crate) fn within_bytes(page: String, order: &str, limit: &str, max_bytes: usize) -> String {
    if max_bytes == usize::MAX {
        return page;
    }
    format!(
        "select * from (
            select *, sum(octet_length(data)) over (order by {order} rows unbounded preceding) - octet_length(data) as before
            from ({page}) page
        ) sized where before < greatest({limit}, 1) order by {order}"
    )
}

/// The parameters are the stream, the categories, the version or position, and the limits of rows and bytes.
pub(crate) fn events(query: &EventQuery) -> String {
    let (page, order) = events_with(query, "data");
    within_bytes(page, &order, "$5", query.max_bytes)
}

/// As [`events`], but the limit of bytes is that of each event, and a larger one has no data. It is a quarter faster than a sum.
pub(crate) fn small_events(query: &EventQuery) -> String {
    events_with(query, "case when octet_length(data) <= $5 then data end as data").0
}

/// Also returns the order.
fn events_with(query: &EventQuery, data: &str) -> (String, String) {
    let origin = if query.needs_origins { "origin" } else { "null::bytea as origin" };
    // The caller has the name, and each column that is sent slows a load.
    let stream = if query.stream.is_some() { "null::text as stream" } else { "stream" };
    let select = format!(
        "select position, {stream}, version, id, type, type_version, time, {data}, {origin} from postrider.events"
    );
    let direction = if query.newest_first { "desc" } else { "asc" };
    let number = if query.stream.is_some() { "version" } else { "position" };
    let order = format!("{number} {direction}");
    let page = if query.stream.is_some() {
        format!("{select} where stream = $1 and version > $3 order by {order} limit $4")
    } else if query.categories.is_empty() {
        format!("{select} where position > $3 order by {order} limit $4")
    } else {
        // With `=` for the category, the planner could also walk the primary key, past all other events.
        format!(
            "select first.* from unnest($2) as wanted(name), lateral (
                {select} where ({CATEGORY}, position) > (wanted.name, $3) and {CATEGORY} <= wanted.name
                order by {CATEGORY} {direction}, {order} limit $4
            ) first order by {order} limit $4"
        )
    };
    (page, order)
}

/// The parameters are the kind, the first and the last key, a key to leave out, the maximum, the owner, the number to skip, the
/// first due time, and the limit of bytes.
pub(crate) fn page(query: &ItemQuery) -> String {
    let keys = "key >= $2 and key <= $3 and (key <> $4 or $4 = '')";
    let (source, order) = match (query.due_from, query.owner) {
        (Some(_), _) => (
            "postrider.items where kind = $1 and due is not null and (due, key) >= ($8, $4)
                and (due > $8 or key <> $4 or $4 = '')"
                .to_owned(),
            "due, key",
        ),
        // With a range of keys alone, the planner could also walk the primary key, past all other items.
        (_, Some(_)) => (
            "postrider.items where kind = $1 and owner <= $6 and (owner, key) >= ($6, $2) and (owner, key) <= ($6, $3)
                and (key <> $4 or $4 = '')"
                .to_owned(),
            "owner, key",
        ),
        _ if query.has_owner => (format!("{OWNED} where {keys}"), "key"),
        _ => (format!("postrider.items where kind = $1 and {keys}"), "key"),
    };
    let page = format!(
        "select key, version, data, due, owner from {source} order by {order} limit $5 offset $7"
    );
    within_bytes(page, order, "$9", query.max_bytes)
}

/// Also returns the order. The parameters are the kind, the bounds, the index key and the key of the position, and the maximum.
fn range(search: &ItemSearch, columns: &str) -> (String, String) {
    let column = format!("key{}", search.index + 1);
    let bounds = match (search.start(), search.is_descending) {
        (None, _) => format!("{column} >= $2 and {column} < $3"),
        (Some(_), false) => format!("({column}, key) > ($4, $5) and {column} < $3"),
        (Some(_), true) => format!("({column}, key) < ($4, $5) and {column} >= $2"),
    };
    let direction = if search.is_descending { "desc" } else { "asc" };
    let order = format!("{column} {direction}, key {direction}");
    let sql = format!(
        "select {columns}, {column} from postrider.items where kind = $1 and {bounds} order by {order} limit $6"
    );
    (sql, order)
}

/// The parameters are those of [`range`], and the limit of bytes.
pub(crate) fn search(search: &ItemSearch) -> String {
    let data = if search.needs_data { "data" } else { "''::bytea as data" };
    let (page, order) = range(search, &format!("key, version, {data}, due, owner"));
    within_bytes(page, &order, "$7", search.max_bytes)
}

/// The parameters are those of [`search`].
pub(crate) fn count(search: &ItemSearch) -> String {
    let (found, _) = range(search, "tenant, lane");
    format!("select tenant, lane, count(*) from ({found}) found group by tenant, lane")
}

/// Counts the messages of each tenant, up to `$1`.
pub(crate) const LIMITED_OUTBOX_COUNT: &str = "with recursive tenants(name) as (
        select min(tenant) from postrider.outbox
        union all select (select min(tenant) from postrider.outbox where tenant > name) from tenants where name is not null)
    select name as tenant, '' as lane, (select count(*) from (select from postrider.outbox where tenant = name limit $1) first)
    from tenants where name is not null";

/// Returns the statement that counts the items of the kind `$1` in each lane, up to `$2`.
pub(crate) fn limited_count() -> String {
    let waiting = format!("postrider.items where kind || '' = $1 and {WAITING}");
    format!(
        "with recursive lanes(tenant, lane) as (
            (select tenant, lane from {waiting} order by tenant, lane limit 1)
            union all select next.* from lanes, lateral (
                select tenant, lane from {waiting} and (tenant, lane) > (lanes.tenant, lanes.lane)
                order by tenant, lane limit 1) next)
        select tenant, lane, least(count(*), $2) from (
            select lanes.* from lanes, lateral (
                select from {waiting} and tenant = lanes.tenant and lane = lanes.lane limit $2) first
            union all select tenant, lane from {OWNED}
        ) counted group by tenant, lane"
    )
}
