use std::{thread, time::Duration};

use postrider_core::{Error, ErrorKind, Result};
use postrider_sqlite::{Migrations, explain};
use rusqlite::Connection;

/// The SQL that creates and updates the tables, in order. Each script records its number, from 1, in the table
/// `postrider_migrations`.
///
/// An additive script records the negative of its number, and a program that does not know it still starts. A program
/// refuses to start after an unknown script with a positive number.
///
/// Stop all instances of Postrider 0.1 before you run script 5 yourself. Only opening a store checks that.
pub const MIGRATIONS: &[&str] = &[
    include_str!("../migrations/1.sql"),
    include_str!("../migrations/2.sql"),
    include_str!("../migrations/3.sql"),
    include_str!("../migrations/4.sql"),
    include_str!("../migrations/5.sql"),
];

pub(crate) const TABLES: Migrations = Migrations::new("postrider_migrations", MIGRATIONS);

/// An idle service, relay or projection of 0.1 writes at least every 4 seconds.
const QUIET: Duration = Duration::from_secs(6);

const IN_USE: &str = "an instance of Postrider 0.1 still uses this store, so nothing was migrated. Stop all instances, \
                      make a backup, and then migrate or start the new version";

/// Applies the scripts that the file lacks, unless an instance of 0.1 writes to its store.
pub(crate) fn migrate(connection: &Connection) -> Result<()> {
    let sums = || sums_of_old_tables(connection).map_err(|error| explain("migrate", &error));
    // An instance that has just stopped also leaves recent timestamps. Only a new write shows that one is running.
    if let Some(before) = sums()? {
        thread::sleep(QUIET);
        if sums()?.is_some_and(|after| after != before) {
            return Err(Error::new(ErrorKind::Locked, "migrate", IN_USE));
        }
    }
    TABLES.apply(connection)
}

/// Returns numbers that change when an instance writes. `None` if the file has no used tables of 0.1.
fn sums_of_old_tables(connection: &Connection) -> rusqlite::Result<Option<[f64; 4]>> {
    // Another process may migrate between the two statements.
    let snapshot = connection.unchecked_transaction()?;
    let is_old =
        "select count(*) from sqlite_master where type = 'table' and name = 'postrider_items'";
    if !snapshot.query_row(is_old, [], |row| row.get(0))? {
        return Ok(None);
    }
    let sql = "select count(*), total(version), total(due),
        (select total(seq) from sqlite_sequence where name in ('postrider_events', 'postrider_outbox'))
        from postrider_items";
    let sums: (f64, f64, f64, f64) = snapshot.query_row(sql, [], |row| row.try_into())?;
    Ok((sums.0 > 0.0).then(|| sums.into()))
}
