//! Finds the kinds that have work, with one look into an index for each.

use postrider_patterns::store::Outlook;
use tokio_postgres::Row;

/// `$1` are the kinds, and `$2` those whose versions are wanted. Without its order, a subquery could read the whole table.
pub(crate) const SQL: &str = "select
        (select true from postrider.items where kind = wanted.kind order by key limit 1),
        (select true from postrider.items where kind = wanted.kind and due <= now() order by due, key limit 1),
        case when wanted.kind = 'outbox' then (select true from postrider.outbox order by id limit 1) end,
        case when wanted.kind = any ($2::text[]) then
            (select coalesce(sum(version), 0)::bigint from postrider.items where kind = wanted.kind) end
    from unnest($1::text[]) with ordinality as wanted(kind, position) order by position";

pub(crate) fn read(row: &Row) -> Outlook {
    let [exists, is_due, has_messages] =
        [0, 1, 2].map(|it| row.get::<_, Option<bool>>(it).is_some());
    let versions = row.get::<_, Option<i64>>(3).map(i64::unsigned_abs);
    Outlook::new(exists || has_messages, is_due || has_messages, versions)
}
