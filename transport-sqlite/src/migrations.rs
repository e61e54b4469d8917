use postrider_sqlite::Migrations;

/// The SQL that creates and updates the tables, in order. Each script records its number, from 1, in the table
/// `postrider_broker_migrations`.
///
/// An additive script records the negative of its number. A program that does not know it still starts, but not after an
/// unknown script with a positive number.
pub const MIGRATIONS: &[&str] = &[include_str!("../migrations/1.sql")];

pub(crate) const TABLES: Migrations = Migrations::new("postrider_broker_migrations", MIGRATIONS);
