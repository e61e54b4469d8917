use postrider_core::Result;
use postrider_postgres::{Migrations, Url};

/// The SQL that creates and updates the schema `postrider`, in order. Each script records its number, from 1, in the
/// table `postrider.migrations`. Run each in a transaction of its own.
///
/// An additive script records the negative of its number, and a program that does not know it still starts. A program
/// refuses to start after an unknown script with a positive number. Script 3 fails while an instance of Postrider 0.1 writes.
///
/// If another user runs them, for example with `psql`, the user of the store needs `usage` of the schema, and `select`,
/// `insert`, `update` and `delete` on its tables. [`migration_scripts`] returns them for another schema.
pub const MIGRATIONS: &[&str] = &[
    include_str!("../migrations/1.sql"),
    include_str!("../migrations/2.sql"),
    include_str!("../migrations/3.sql"),
];

pub(crate) const TABLES: Migrations<'static> =
    Migrations { scripts: MIGRATIONS, function: "commit_all" };

/// Returns the [`MIGRATIONS`] for the schema in the URL of a store, without connecting. They also accept a schema that exists
/// and is empty.
///
/// # Errors
///
/// `Invalid` if the URL is invalid.
///
/// # Example
///
/// ```
/// let scripts = postrider_store_postgres::migration_scripts("postgres:///?schema=billing")?;
/// assert!(scripts[0].contains(r#"create table "billing".events"#));
/// # Ok::<(), postrider_core::Error>(())
/// ```
pub fn migration_scripts(url: &str) -> Result<Vec<String>> {
    Ok(TABLES.scripts_for(&Url::parse(url)?.schema))
}
