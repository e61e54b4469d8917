use postrider_sqlite::Migrations;

/// The SQL that creates and updates the tables, in order. Each script records its number, from 1, in the table
/// `postrider_broker_migrations`.
///
/// An additive script records the negative of its number. Older releases still start after it, but not after another script
/// that they do not know.
pub const MIGRATIONS: &[&str] = &[include_str!("../migrations/1.sql")];

pub(crate) const TABLES: Migrations = Migrations::new("postrider_broker_migrations", MIGRATIONS);
