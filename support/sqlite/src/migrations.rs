use std::path::Path;

use postrider_core::{Error, ErrorKind, Result};
use rusqlite::Connection;

use crate::{error::explain, handle::Handle};

/// The scripts that create and update a set of tables.
#[derive(Debug)]
pub struct Migrations {
    table: &'static str,
    scripts: &'static [&'static str],
}

impl Migrations {
    /// Each script records its number in `table`, or the negative of its number if it is additive.
    #[must_use]
    pub const fn new(table: &'static str, scripts: &'static [&'static str]) -> Self {
        Self { table, scripts }
    }

    /// Applies the scripts that the file lacks. After an error, drop the connection to roll them back.
    pub fn apply(&self, connection: &Connection) -> Result<()> {
        let failed = |error| explain("migrate", &error);
        let pending = || version(connection, self.table).map_err(failed)?.pending(self.scripts);
        if pending()?.is_empty() {
            return Ok(());
        }
        connection.execute_batch("begin immediate").map_err(failed)?;
        // Another process may have applied them in the meantime.
        for sql in pending()? {
            connection.execute_batch(sql).map_err(failed)?;
        }
        connection.execute_batch("commit").map_err(failed)
    }

    /// Whether the file has the tables. Fails if they are too new.
    pub fn are_present(&self, connection: &Connection) -> Result<bool> {
        let version = version(connection, self.table).map_err(|error| explain("read", &error))?;
        version.pending(self.scripts).map(|_| version.applied > 0)
    }

    /// Returns the number of scripts that the file lacks.
    pub fn missing(&self, path: &Path) -> Result<usize> {
        if !path.exists() {
            return Ok(self.scripts.len());
        }
        let connection = Handle::open(path)?;
        let version = version(&connection, self.table).map_err(|error| explain("read", &error))?;
        Ok(self.scripts.len().saturating_sub(version.applied))
    }
}

/// The state of the tables.
#[derive(Default)]
struct Version {
    /// The number of the last migration.
    applied: usize,
    /// The number of the last migration that is not additive.
    required: usize,
}

impl Version {
    /// Returns the scripts to apply, or an error if a program with these scripts cannot use the tables.
    fn pending<'a>(&self, scripts: &'a [&'a str]) -> Result<&'a [&'a str]> {
        if self.required > scripts.len() {
            let reason = format!(
                "the tables have version {}, but this program supports only version {}; update the program",
                self.required,
                scripts.len()
            );
            return Err(Error::new(ErrorKind::Unsupported, "migrate", reason));
        }
        Ok(scripts.get(self.applied..).unwrap_or_default())
    }
}

fn version(connection: &Connection, table: &str) -> rusqlite::Result<Version> {
    let tables = "select count(*) from sqlite_master where name = ?1";
    if connection.query_row(tables, [table], |row| row.get::<_, i64>(0))? == 0 {
        return Ok(Version::default());
    }
    let numbers =
        format!("select coalesce(max(abs(version)), 0), coalesce(max(version), 0) from {table}");
    let number = |number: i64| usize::try_from(number).unwrap_or(usize::MAX);
    connection.query_row(&numbers, [], |row| {
        Ok(Version { applied: number(row.get(0)?), required: number(row.get(1)?) })
    })
}

#[cfg(test)]
mod tests {
    use std::{sync::Barrier, thread};

    use super::*;
    use crate::connection::open;

    const SCRIPTS: &[&str] = &[
        "create table postrider_migrations (version int); insert into postrider_migrations (version) values (1)",
        "create table a (id int); insert into postrider_migrations (version) values (-2)",
        "create table b (id int); insert into postrider_migrations (version) values (-3)",
        "drop table a; insert into postrider_migrations (version) values (4)",
        "create table c (id int); insert into postrider_migrations (version) values (-5)",
    ];

    fn release(known: usize) -> Migrations {
        Migrations::new("postrider_migrations", &SCRIPTS[..known])
    }

    fn start(path: &Path, known: usize) -> Result<()> {
        release(known).apply(&open(path)?)
    }

    #[test]
    fn releases_that_start_together_apply_each_addition_once() {
        let folder = tempfile::tempdir().unwrap();
        let path = &folder.path().join("store.db");
        start(path, 1).unwrap();
        assert_eq!(release(3).missing(path).unwrap(), 2);
        let releases = [3, 2, 1, 3, 2, 3];
        let barrier = &Barrier::new(releases.len());
        thread::scope(|scope| {
            for known in releases {
                scope.spawn(move || {
                    barrier.wait();
                    start(path, known).unwrap();
                });
            }
        });
        for known in 1..=3 {
            assert_eq!(release(known).missing(path).unwrap(), 0);
            start(path, known).unwrap();
        }
    }

    #[test]
    fn an_addition_does_not_hide_an_earlier_breaking_migration() {
        let folder = tempfile::tempdir().unwrap();
        let path = &folder.path().join("store.db");
        start(path, 5).unwrap();
        start(path, 4).unwrap();
        assert_eq!(start(path, 3).unwrap_err().kind(), ErrorKind::Unsupported);
    }
}
