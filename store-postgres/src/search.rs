//! The indexes of searches and limited counts, and the statements that use them.
//!
//! The indexes call no function of the schema, which other database users might not be allowed to.
//!
//! A plan for a small table takes any index that fits, and is kept while the table grows. So these indexes have expressions such
//! as `kind || ''` in place of columns, and no other index fits their statements.

use postrider_patterns::store::{ItemQuery, ItemSearch, SagaGroup, Selection};

const TASK_STATUS: &str = "substring(data from position('status'::bytea in data) + 7 for 4)";
const SAGA_STATUS: &str =
    r#"substring(data from position(',"status":"'::bytea in data) + 11 for 7)"#;

/// The bytes are the end of the field before, and the name `updated_at`.
const TIME: &str = r#"(case kind
    when 'postrider.task' then substring(data from position(decode('5aaa757064617465645f6174', 'hex') in data) + 13 for 19)
    when 'saga' then substring(data from position(',"started_at":'::bytea in data) + 14 for 13)
    else substring(data from position(',"ended_at":'::bytea in data) + 12 for 13) end)"#;

const OWNED_TASK: &str = "case kind when 'postrider.task' then owner is not null end";
const OWNER: &str = "coalesce(owner, '00000000-0000-0000-0000-000000000000')";
const DUE: &str = "coalesce(due, 'infinity')";

pub(crate) const WAITING_KINDS: [&str; 3] =
    ["saga", "postrider.parked_task", "postrider.task_dispatch"];
const WAITING: &str =
    "owner is null and kind || '' in ('saga', 'postrider.parked_task', 'postrider.task_dispatch')";

/// The items of the kind `$1` that instances work on. The order chooses the index of owners.
const OWNED: &str = "(select * from postrider.items where kind = $1 and owner is not null order by owner, key offset 0) owned";

fn status() -> String {
    format!(
        "(case kind when 'postrider.task' then {TASK_STATUS} else case {SAGA_STATUS}
    when 'running' then 'f' when 'complet' then 'f' when 'compens' then 'u' else 's'::bytea end end)"
    )
}

/// Each entry slows its writer, so the states that all work passes through have as few as possible.
fn is_indexed_by_status() -> String {
    format!(
        "case when kind = 'postrider.task' then
        case {TASK_STATUS} when 'queu' then owner is null when 'done' then false else true end
    when kind = any ('{{saga,finished_saga}}') then {SAGA_STATUS} not in ('running', 'complet') end"
    )
}

fn is_indexed_by_time() -> String {
    format!(
        "case kind when 'postrider.task' then {TASK_STATUS} not in ('queu', 'runn', 'done')
    when 'saga' then owner is null else kind = 'finished_saga' end"
    )
}

/// Returns the name and the definition of each index.
pub(crate) fn indexes() -> [(&'static str, String); 4] {
    let status = status();
    [
        (
            "items_status",
            format!("((kind || ''), {status}, (key || ''))\nwhere {}", is_indexed_by_status()),
        ),
        (
            "items_newest",
            format!(
                "((kind || ''), {status}, {TIME}, (key || ''))\nwhere {}",
                is_indexed_by_time()
            ),
        ),
        ("items_task_due", format!("({OWNER}, {DUE}, (key || '')) where {OWNED_TASK}")),
        ("items_waiting", format!("((kind || ''), tenant, lane) where {WAITING}")),
    ]
}

/// Returns the condition for the sagas of the kind `$1` in a group, and the expression for their key.
pub(crate) fn in_saga_group(group: SagaGroup, has_indexes: bool) -> (String, &'static str) {
    let in_group = format!("{} = '{}'", status(), String::from_utf8_lossy(group.letter()));
    if has_indexes && group != SagaGroup::Forward {
        return (
            format!("kind || '' = $1 and {in_group} and {}", is_indexed_by_status()),
            "key || ''",
        );
    }
    (format!("kind = $1 and {in_group}"), "key")
}

/// The parameters are the kind, the first and the last key, a key to leave out, the maximum, the owner, and the number to skip.
pub(crate) fn page(query: &ItemQuery, has_indexes: bool) -> String {
    let in_group = |group| in_saga_group(group, has_indexes && query.owner.is_none());
    let (of_kind, key) = query.saga_group.map_or_else(|| ("kind = $1".to_owned(), "key"), in_group);
    let (range, order) = match query.owner {
        // With a range of keys alone, the planner could also walk the primary key, past all finished tasks.
        Some(_) => {
            let range = "owner <= $6 and (owner, key) >= ($6, $2) and (owner, key) <= ($6, $3)";
            (range.to_owned(), "owner, key")
        }
        None => (format!("{key} >= $2 and {key} <= $3 and $6::uuid is null"), key),
    };
    format!(
        "select key, version, data, due, owner from postrider.items
        where {of_kind} and {range} and (key <> $4 or $4 = '') order by {order} limit $5 offset $7"
    )
}

/// The parameters are the kind, the status, the owner, the time, due time and key of the position, and the maximum.
pub(crate) fn statement(search: &ItemSearch) -> String {
    let (sign, direction) =
        if search.selection.is_descending() { ('<', "desc") } else { ('>', "") };
    // The order of a page, and the condition for the items after the position.
    let paging = |due: &str, key: &str| {
        let (first, after) = match search.selection {
            Selection::Newest(_) => {
                (format!("{TIME} desc,"), format!("({TIME}, {key}) < ($4, $6)"))
            }
            Selection::Due { .. } => {
                (format!("{due} {direction},"), format!("({due}, {key}) {sign} ($5, $6)"))
            }
            _ => (String::new(), format!("{key} {sign} $6")),
        };
        let after = if search.after.is_some() { format!("and {after}") } else { String::new() };
        format!("{after} order by {first} {key} {direction} limit $7")
    };
    let (plain, status) = (paging("due", "key"), status());
    let indexed = |condition: String| {
        format!("(select * from postrider.items where {condition} {})", paging(DUE, "key || ''"))
    };
    let by_status = |value: &str| {
        indexed(format!("kind || '' = $1 and {status} = {value} and {}", is_indexed_by_status()))
    };
    let by_time =
        || indexed(format!("kind || '' = $1 and {status} = $2 and {}", is_indexed_by_time()));
    let parts = match search.selection {
        // Running tasks are only as many as the workers run, so they are sorted.
        Selection::Status(_) | Selection::Newest(b"runn") => by_status("$2"),
        Selection::Newest(_) if search.kind == "saga" => {
            format!("{} union all select * from {OWNED} where {status} = $2", by_time())
        }
        Selection::Newest(_) => by_time(),
        Selection::Open { .. } => {
            format!("{} union all ({})", by_status("'queu'"), of_each_owner(search, direction))
        }
        Selection::Undated(_) => {
            indexed(format!("{OWNED_TASK} and {OWNER} = $3 and {DUE} = 'infinity'"))
        }
        Selection::Due { owner: Some(_), .. } => {
            indexed(format!("{OWNED_TASK} and {OWNER} = $3 and {DUE} < 'infinity'"))
        }
        Selection::Due { owner: None, .. } => {
            format!("(select * from postrider.items where kind = $1 and due is not null {plain})")
        }
    };
    let data = match search.is_for_counting {
        true => format!("substring(data for {})", ItemSearch::HEAD_BYTES),
        false => "data".to_owned(),
    };
    format!(
        "select key, version, {data} as part, due, owner from ({parts}) found where true {plain}"
    )
}

/// Selects the first items of each owner, with one look into the index to find the next owner.
fn of_each_owner(search: &ItemSearch, direction: &str) -> String {
    // With `=` for the owner, the planner could also walk the primary key, past all finished tasks.
    let after = match (search.after.is_some(), search.selection.is_descending()) {
        (false, _) => "owner >= owners.id and owner <= owners.id",
        (true, true) => "owner >= owners.id and (owner, key) < (owners.id, $6)",
        (true, false) => "owner <= owners.id and (owner, key) > (owners.id, $6)",
    };
    format!(
        "with recursive owners(id) as (
            (select owner from postrider.items where kind = $1 and owner is not null order by owner limit 1)
            union all select (
                select owner from postrider.items where kind = $1 and owner > owners.id order by owner limit 1
            ) from owners where id is not null)
        select page.* from owners, lateral (
            select * from postrider.items where kind = $1 and {after}
            order by owner {direction}, key {direction} limit $7) page"
    )
}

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
