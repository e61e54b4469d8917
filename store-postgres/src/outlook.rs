//! Finds the kinds that have work, and the marks, with one look into an index for each.

use std::sync::LazyLock;

use postrider_patterns::store::{Mark, Outlook, OutlookQuery};
use tokio_postgres::Row;

use crate::search::CATEGORY;

/// The parameters are the [`columns`]. Without its order, a subquery could read the whole table.
pub(crate) static SQL: LazyLock<String> = LazyLock::new(|| {
    format!(
        "select
        case when mark < 2 then (select true from postrider.items where kind = wanted.kind order by key limit 1) end,
        case when mark < 2 then
            (select true from postrider.items where kind = wanted.kind and due <= now() order by due, key limit 1) end,
        case when mark < 2 and wanted.kind = 'outbox' then (select true from postrider.outbox order by id limit 1) end,
        case when mark > 0 then coalesce(case mark
            when 1 then (select sum(version)::bigint from postrider.items where kind = wanted.kind)
            when 2 then (select version from postrider.items where kind = wanted.kind and key = wanted.key)
            when 3 then (select position from postrider.events order by position desc limit 1)
            else (select position from postrider.events where {CATEGORY} >= wanted.kind and {CATEGORY} <= wanted.kind
                order by {CATEGORY} desc, position desc limit 1)
            end, 0) end
        from unnest($1, $2, $3) with ordinality as wanted(kind, mark, key, number) order by number"
    )
});

/// Returns the kinds, the numbers by which [`SQL`] knows the marks, and the keys.
pub(crate) fn columns(queries: &[OutlookQuery]) -> (Vec<&str>, Vec<i32>, Vec<Option<&str>>) {
    let columns = queries.iter().map(|query| {
        let (mark, key) = match &query.mark {
            None => (0, None),
            Some(Mark::Versions) => (1, None),
            // No item has such a key, and the server would refuse all queries.
            Some(Mark::Item(key)) => (2, Some(&**key).filter(|key| !key.contains('\0'))),
            Some(Mark::NewestEvent) if query.kind.is_empty() => (3, None),
            Some(Mark::NewestEvent) => (4, None),
        };
        (query.kind.split('\0').next().unwrap_or_default(), mark, key)
    });
    columns.collect()
}

pub(crate) fn read(row: &Row) -> Outlook {
    let [exists, is_due, has_messages] =
        [0, 1, 2].map(|it| row.get::<_, Option<bool>>(it).is_some());
    let mark = row.get::<_, Option<i64>>(3).map(i64::unsigned_abs);
    Outlook::new(exists || has_messages, is_due || has_messages, mark)
}
