//! Selects sagas by their [`SagaGroup`].

use postrider_patterns::store::{Backlog, SagaGroup};
use rusqlite::{Connection, Result};

use crate::{encoding::Encoding, lanes::read_backlog};

/// The first seven bytes of the status.
const STATUS: &str =
    r#"ifnull(substr(data, instr(data, cast(',"status":"' as blob)) + 11, 7), x'')"#;

/// Returns the table and the beginning of a `where` clause, up to an `and`.
pub(crate) fn source(group: Option<SagaGroup>, encoding: Encoding) -> String {
    let forward = "(cast('running' as blob), cast('complet' as blob))";
    let is_undone = match group {
        Some(SagaGroup::Undone) => 1,
        Some(SagaGroup::Stuck) => 0,
        Some(_) => {
            return encoding.with_utf8_bytes(&format!(
                "postrider_store_items where {STATUS} in {forward} and"
            ));
        }
        None => return "postrider_store_items where".to_owned(),
    };
    let index = match encoding {
        Encoding::Utf8 => "indexed by postrider_items_saga_group",
        Encoding::Utf16 => "",
    };
    // SQLite uses a partial index only if the statement repeats its condition literally.
    encoding.with_utf8_bytes(&format!(
        "postrider_store_items {index}
        where (kind = 'saga' or kind = 'finished_saga') and {STATUS} not in {forward}
        and ({STATUS} = cast('compens' as blob)) = {is_undone} and"
    ))
}

pub(crate) fn count_sql(group: SagaGroup, encoding: Encoding) -> String {
    let source = source(Some(group), encoding);
    format!("select tenant, lane, count(*) from {source} kind = ?1 group by tenant, lane")
}

pub(crate) fn count(
    connection: &Connection,
    encoding: Encoding,
    kind: &str,
    group: SagaGroup,
) -> Result<Vec<Backlog>> {
    connection
        .prepare_cached(&count_sql(group, encoding))?
        .query_map([kind], read_backlog)?
        .collect()
}
