//! Answers searches and limited counts. SQLite uses an index only if a statement repeats its expressions literally.

use postrider_patterns::store::{Backlog, Item, ItemSearch, Lane, Selection, Tenant};
use rusqlite::{Connection, OptionalExtension, Result, params};

use crate::{encoding::Encoding, lanes, to_integer, transaction::read_item};

const TASK_STATUS: &str = "substr(data, instr(data, x'737461747573') + 7, 4)";
const TASK_TIME: &str = "substr(data, instr(data, x'5aaa757064617465645f6174') + 13, 19)";
const TASKS_BY_STATUS: &str = "postrider_items_task_status where kind = 'postrider.task'
    and case substr(data, 10, 4) when x'71756575' then owner is null when x'646f6e65' then 0 else 1 end";
const TASKS_BY_TIME: &str = "postrider_items_task_newest where kind = 'postrider.task'
    and case substr(data, 10, 4) when x'71756575' then 0 when x'646f6e65' then 0 when x'72756e6e' then 0 else 1 end";
const TASKS_BY_DUE: &str =
    "postrider_items_task_due where kind = 'postrider.task' and owner is not null and owner = ?2";

const SAGA_GROUP: &str = r#"case substr(data, instr(data, cast(',"status":"' as blob)) + 11, 7)
    when cast('complet' as blob) then x'66' when cast('running' as blob) then x'66'
    when cast('compens' as blob) then x'75' else x'73' end"#;
const SAGA_TIME: &str = r#"ifnull(case kind
    when 'saga' then substr(data, instr(data, cast(',"started_at":' as blob)) + 14, 13)
    else substr(data, instr(data, cast(',"ended_at":' as blob)) + 12, 13) end, x'')"#;
const SAGAS_BY_TIME: &str = "postrider_items_saga_newest where kind = ?1
    and case kind when 'saga' then owner is null when 'finished_saga' then 1 else 0 end";

const OWNED: &str = "postrider_items_owner where kind = ?1 and owner is not null";

const WAITING_KINDS: [&str; 3] = ["saga", "postrider.parked_task", "postrider.task_dispatch"];
const WAITING: &str = "postrider_store_items indexed by postrider_items_waiting where kind = ?1 and owner is null
    and case kind when 'saga' then 1 when 'postrider.parked_task' then 1 when 'postrider.task_dispatch' then 1 else 0 end";

/// One statement of a search.
pub(crate) struct Part {
    pub(crate) sql: String,
    /// The status or the owner.
    value: Vec<u8>,
}

pub(crate) fn run(
    connection: &Connection,
    encoding: Encoding,
    search: &ItemSearch,
) -> Result<Vec<Item>> {
    // An item could move between the parts.
    let snapshot = connection.unchecked_transaction()?;
    let after = search.after.clone().unwrap_or_default();
    let due = after.due.map(|due| due.timestamp_micros());
    let parts = parts(&snapshot, encoding, search)?;
    let mut found = Vec::new();
    for Part { sql, value } in &parts {
        let max = to_integer(search.max as u64);
        let values = params![search.kind, value, &after.time[..], due, after.key, max];
        let mut statement = snapshot.prepare_cached(sql)?;
        found.extend(statement.query_map(values, read_item)?.collect::<Result<Vec<_>>>()?);
        if parts.len() > 1 {
            search.arrange(&mut found);
        }
    }
    Ok(found)
}

pub(crate) fn parts(
    connection: &Connection,
    encoding: Encoding,
    search: &ItemSearch,
) -> Result<Vec<Part>> {
    let part = |source: &str, value: &[u8]| Part {
        sql: statement(search, encoding, source),
        value: value.into(),
    };
    let with_status = format!("{TASKS_BY_STATUS} and {TASK_STATUS} = ?2");
    Ok(match search.selection {
        Selection::Status(status) => vec![part(&with_status, status)],
        // These are only as many as the workers run, so they are sorted.
        Selection::Newest(status @ b"runn") => vec![part(&with_status, status)],
        Selection::Newest(status) if search.kind == "postrider.task" => {
            vec![part(&format!("{TASKS_BY_TIME} and {TASK_STATUS} = ?2"), status)]
        }
        Selection::Newest(group) => {
            let sources = [SAGAS_BY_TIME, OWNED];
            let sources = &sources[..if search.kind == "saga" { 2 } else { 1 }];
            sources.iter().map(|it| part(&format!("{it} and {SAGA_GROUP} = ?2"), group)).collect()
        }
        Selection::Open { .. } => {
            let of_owner = format!("{OWNED} and owner = ?2");
            let owners = owners(connection, search.kind)?;
            let owned = owners.iter().map(|owner| part(&of_owner, owner));
            owned.chain([part(&with_status, b"queu")]).collect()
        }
        Selection::Undated(owner) => {
            vec![part(&format!("{TASKS_BY_DUE} and due is null"), owner.as_bytes())]
        }
        Selection::Due { owner: Some(owner), .. } => {
            vec![part(&format!("{TASKS_BY_DUE} and due is not null"), owner.as_bytes())]
        }
        Selection::Due { owner: None, .. } => {
            vec![part("postrider_items_due where kind = ?1 and due is not null", b"")]
        }
    })
}

/// `source` is an index with a `where` clause.
fn statement(search: &ItemSearch, encoding: Encoding, source: &str) -> String {
    let (sign, direction) =
        if search.selection.is_descending() { ('<', "desc") } else { ('>', "") };
    let time = if search.kind == "postrider.task" { TASK_TIME } else { SAGA_TIME };
    let [key, last] = ["key", "?5"].map(|key| encoding.sortable(search.kind, key));
    let (after, first) = match search.selection {
        // A comparison of rows would not use an index of expressions.
        Selection::Newest(_) => {
            (format!("{time} <= ?3 and ({time} < ?3 or {key} < {last})"), format!("{time} desc,"))
        }
        Selection::Due { .. } => {
            (format!("(due, {key}) {sign} (?4, {last})"), format!("due {direction},"))
        }
        _ => (format!("{key} {sign} {last}"), String::new()),
    };
    let after = if search.after.is_some() { format!("and {after}") } else { String::new() };
    let data = match search.is_for_counting {
        true => format!("ifnull(substr(data, 1, {}), x'')", ItemSearch::HEAD_BYTES),
        false => "data".to_owned(),
    };
    encoding.with_utf8_bytes(&format!(
        "select key, version, {data}, due, owner from postrider_store_items indexed by {source} {after}
        order by {first} {key} {direction} limit ?6"
    ))
}

/// Returns the owners of a kind, with one look into the index for each.
fn owners(connection: &Connection, kind: &str) -> Result<Vec<Vec<u8>>> {
    let sql =
        format!("select min(owner) from postrider_store_items indexed by {OWNED} and owner > ?2");
    let mut next = connection.prepare_cached(&sql)?;
    let mut owners = Vec::<Vec<u8>>::new();
    loop {
        let last = owners.last().cloned().unwrap_or_default();
        match next.query_row(params![kind, last], |row| row.get(0))? {
            Some(owner) => owners.push(owner),
            None => return Ok(owners),
        }
    }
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
    let read = |row: &rusqlite::Row<'_>| <(String, String)>::try_from(row);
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
