//! Shortens the leases that were taken while the clock of the machine was ahead.
//!
//! The file records the time of its latest claim or poll. If that is in the future, the clock was set back since. Without this, the
//! work of a process that ended in the meantime would wait until that time comes again.

use rusqlite::{Connection, OptionalExtension, Result, params};

/// The kind of the item, whose due time is that of the latest claim. No pattern claims it.
const KIND: &str = "postrider.clock";

/// The recorded time may be this old, in microseconds, so that few claims write it.
const PRECISION: i64 = 15_000_000;

/// The owners of shortened leases have this long to renew them, in microseconds.
const GRACE: i64 = 15_000_000;

fn latest(connection: &Connection) -> Result<Option<i64>> {
    let sql = "select due from postrider_items where kind = ?1 and key = ''";
    connection.prepare_cached(sql)?.query_row([KIND], |row| row.get(0)).optional()
}

/// Whether [`observe`] has nothing to do.
pub(crate) fn is_recorded(connection: &Connection, now: i64) -> Result<bool> {
    Ok(latest(connection)?.is_some_and(|latest| (now - latest).abs() <= PRECISION))
}

/// Call it before each claim, with the time in microseconds.
pub(crate) fn observe(connection: &Connection, now: i64) -> Result<()> {
    if is_recorded(connection, now)? {
        return Ok(());
    }
    if let Some(step) = latest(connection)?.map(|latest| latest - now).filter(|step| *step > 0) {
        let sql = "update postrider_items set due = max(?1, due - ?2) where owner is not null and due > ?1";
        connection.execute(sql, [now + GRACE, step])?;
    }
    let sql =
        "insert into postrider_items (kind, key, version, data, due) values (?1, '', 1, x'', ?2)
        on conflict (kind, key) do update set due = excluded.due";
    connection.prepare_cached(sql)?.execute(params![KIND, now]).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leases_end_soon_after_the_clock_was_set_back() {
        const SECOND: i64 = 1_000_000;
        let connection = Connection::open_in_memory().unwrap();
        connection.execute_batch(include_str!("../migrations/1.sql")).unwrap();
        let (now, ahead) = (1_000 * SECOND, 87_400 * SECOND);
        observe(&connection, ahead).unwrap();
        let insert = "insert into postrider_items (kind, key, version, data, due, owner) values ('k', ?1, 1, x'', ?2, ?3)";
        for (key, seconds, owner) in [
            ("long lease", 3_600, Some([0_u8; 16])),
            ("short lease", 5, Some([0; 16])),
            ("timer", 5, None),
        ] {
            connection.execute(insert, params![key, ahead + seconds * SECOND, owner]).unwrap();
        }
        for _ in 0..2 {
            observe(&connection, now).unwrap();
        }
        let mut dues = connection
            .prepare("select due from postrider_items where kind = 'k' order by key")
            .unwrap();
        let dues = dues.query_map([], |row| Ok((row.get::<_, i64>(0)? - now) / SECOND)).unwrap();
        assert_eq!(dues.collect::<Result<Vec<_>>>().unwrap(), [3_600, 15, 86_405]);
    }
}
