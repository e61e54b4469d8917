use postrider_core::{Error, ErrorKind, Escaped, Result};
use postrider_postgres::{Migrations, Schema, Url};
use tokio_postgres::Client;

/// The SQL that creates and updates the schema `postrider_broker`, in order. Each script records its number, from 1, in
/// the table `postrider_broker.migrations`. Run each in a transaction of its own.
///
/// An additive script records the negative of its number, and a program that does not know it still starts. A
/// transport needs only the first script: if it cannot apply the others, it logs a warning and works without them.
///
/// If another user runs them, for example with `psql`, the user of the transport needs `usage` of the schema, and `select`,
/// `insert`, `update` and `delete` on its tables. [`migration_scripts`] returns them for another schema.
pub const MIGRATIONS: &[&str] = &[
    concat!(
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
    ),
    include_str!("../migrations/2.sql"),
    concat!(
        include_str!("../migrations/3/waking.sql"),
        include_str!("../migrations/3/consuming.sql"),
        include_str!("../migrations/3/sessions.sql"),
        include_str!("../migrations/3/clean_up.sql"),
        include_str!("../migrations/3/restores.sql"),
        include_str!("../migrations/3/grants.sql"),
    ),
    include_str!("../migrations/4.sql"),
];

/// The number of scripts that a transport cannot work without.
const REQUIRED: usize = 1;

/// The number of the script with `poll_messages`, `put_back` and `repair`, in which `wake` chooses consumers.
pub(crate) const LEAN_MIGRATION: usize = 3;

/// An open transaction delays a start only so many times if the tables work as they are.
const OPTIONAL_ATTEMPTS: u32 = 3;

/// The tables that the first script fills.
pub(crate) const FILLED: &[&str] = &["settings", "clean_ups", "exchanges"];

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

/// Applies the missing scripts if that is wanted and possible. Returns the number of scripts that the tables then have.
pub(crate) async fn prepare(client: &mut Client, schema: &Schema, migrate: bool) -> Result<usize> {
    let applied = TABLES.verify(client, schema, FILLED).await?;
    let mut refusal = None;
    if migrate && applied < MIGRATIONS.len() {
        let attempts = if applied < REQUIRED { u32::MAX } else { OPTIONAL_ATTEMPTS };
        match TABLES.apply_within(client, schema, attempts).await {
            Ok(()) => return Ok(MIGRATIONS.len()),
            Err(error) => refusal = Some(error),
        }
    }
    if applied < REQUIRED {
        let why =
            "the tables of the broker are missing; if the URL is right, run `postrider migrate`";
        return Err(refusal.unwrap_or_else(|| Error::new(ErrorKind::NotFound, "connect", why)));
    }
    if let Some(error) = refusal {
        tracing::warn!(error = %Escaped(&error), "cannot update the tables of the broker; using them as they are");
    }
    Ok(applied)
}
