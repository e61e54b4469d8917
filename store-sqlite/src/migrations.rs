use postrider_sqlite::Migrations;

/// The SQL that creates and updates the tables, in order. Each script records its number, from 1, in the table
/// `postrider_migrations`.
///
/// An additive script records the negative of its number. Older releases, which do not know it, still start. They
/// refuse to start after an unknown script with a positive number.
pub const MIGRATIONS: &[&str] = &[
    include_str!("../migrations/1.sql"),
    include_str!("../migrations/2.sql"),
    include_str!("../migrations/3.sql"),
    include_str!("../migrations/4.sql"),
];

pub(crate) const TABLES: Migrations = Migrations::new("postrider_migrations", MIGRATIONS);
