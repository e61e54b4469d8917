use postrider_core::Result;
use postrider_postgres::{Migrations, Url};

/// The SQL that creates and updates the schema `postrider_broker`, in order. Each script records its number, from 1, in
/// the table `postrider_broker.migrations`. Run each in a transaction of its own.
///
/// If another user runs them, for example with `psql`, the user of the transport needs `usage` of the schema, and `select`,
/// `insert`, `update` and `delete` on its tables. [`migration_scripts`] returns them for another schema.
pub const MIGRATIONS: &[&str] = &[concat!(
    include_str!("../migrations/1/tables.sql"),
    include_str!("../migrations/1/routing.sql"),
    include_str!("../migrations/1/usage.sql"),
    include_str!("../migrations/1/limits.sql"),
    include_str!("../migrations/1/dead_letters.sql"),
    include_str!("../migrations/1/storing.sql"),
    include_str!("../migrations/1/topology.sql"),
    include_str!("../migrations/1/consuming.sql"),
    include_str!("../migrations/1/sessions.sql"),
    include_str!("../migrations/1/publish.sql"),
)];

pub(crate) const TABLES: Migrations<'static> =
    Migrations { scripts: MIGRATIONS, function: "open_session" };

/// Returns the [`MIGRATIONS`] for the broker of a URL, without connecting. They also accept a schema that exists and is
/// empty.
///
/// # Errors
///
/// `Invalid` if the URL is invalid.
///
/// # Example
///
/// ```
/// let scripts = postrider_transport_postgres::migration_scripts("postgres:///?schema=billing")?;
/// assert!(scripts[0].contains(r#"create table "billing_broker".messages"#));
/// # Ok::<(), postrider_core::Error>(())
/// ```
pub fn migration_scripts(url: &str) -> Result<Vec<String>> {
    Ok(TABLES.scripts_for(&Url::parse(url)?.schema.of_broker()?))
}
