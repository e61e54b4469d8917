//! The rows of a store, in one form for both databases.

use postrider::{
    core::reexports::{
        chrono::{DateTime, Utc},
        uuid::Uuid,
    },
    operations::relocation,
    sqlite::{
        MIGRATIONS,
        rusqlite::{Connection, Row},
    },
};
use serde::{Deserialize, Serialize};
use tokio_postgres::types::{ToSql, Type};

use super::digest;
use crate::{Result, operate::output::short};

/// The earliest time of PostgreSQL, in microseconds since 1970.
const MIN_TIME: i64 = -210_866_803_200_000_000;

/// Selects the items that are no record of a move.
pub(super) const NOT_OF_MOVE: &str = "kind not in ('postrider.move', 'postrider.move_queue')";

pub(super) struct Table {
    pub(super) name: &'static str,
    /// The first two name a row in errors.
    pub(super) columns: &'static [(&'static str, Type)],
    /// The column with a sequence. Its numbers must never be used again.
    pub(super) sequence: Option<&'static str>,
}

pub(super) const TABLES: [Table; 4] = [
    Table {
        name: "events",
        columns: &[
            ("position", Type::INT8),
            ("stream", Type::TEXT),
            ("version", Type::INT8),
            ("id", Type::UUID),
            ("type", Type::TEXT),
            ("type_version", Type::INT8),
            ("time", Type::TIMESTAMPTZ),
            ("data", Type::BYTEA),
            ("origin", Type::BYTEA),
        ],
        sequence: Some("position"),
    },
    Table {
        name: "journal",
        columns: &[("name", Type::TEXT), ("number", Type::INT8), ("data", Type::BYTEA)],
        sequence: None,
    },
    Table {
        name: "items",
        columns: &[
            ("kind", Type::TEXT),
            ("key", Type::TEXT),
            ("version", Type::INT8),
            ("data", Type::BYTEA),
            ("due", Type::TIMESTAMPTZ),
            ("owner", Type::UUID),
            ("tenant", Type::TEXT),
            ("lane", Type::TEXT),
            ("key1", Type::BYTEA),
            ("key2", Type::BYTEA),
            ("key3", Type::BYTEA),
            ("key4", Type::BYTEA),
            ("key5", Type::BYTEA),
        ],
        sequence: None,
    },
    Table {
        name: "outbox",
        columns: &[
            ("id", Type::INT8),
            ("key", Type::TEXT),
            ("data", Type::BYTEA),
            ("tenant", Type::TEXT),
        ],
        sequence: Some("id"),
    },
];

impl Table {
    pub(super) fn column_names(&self) -> String {
        self.columns.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(", ")
    }

    /// Returns the query for the rows that are copied. `prefix` is that of the table in its database.
    pub(super) fn select(&self, prefix: &str) -> String {
        let all = format!("select {} from {prefix}{}", self.column_names(), self.name);
        // Only SQLite needs the record of its clock. The list of tenants names the old broker, so a new one is written after the copy.
        match self.name {
            "items" => format!(
                "{all} where {NOT_OF_MOVE} and kind not in ('postrider.clock', 'postrider.tenants')"
            ),
            _ => all,
        }
    }

    /// Returns the row as it is copied. The projections that are `rebuilt` get the position before the first event.
    pub(super) fn read_sqlite(&self, row: &Row<'_>, rebuilt: &[String]) -> Result<Vec<Value>> {
        let read = |(index, (column, kind)): (usize, &(&str, Type))| {
            Value::of_sqlite(row, index, column, kind).map_err(|error| self.refusal(row, &error))
        };
        let mut values = self
            .columns
            .iter()
            .enumerate()
            .map(read)
            .collect::<std::result::Result<Vec<_>, _>>()?;
        if let [Value::Text(kind), Value::Text(name), _, Value::Bytes(Some(position)), ..] =
            &mut values[..]
            && kind == relocation::CHECKPOINT
            && position.iter().all(u8::is_ascii_digit)
            && rebuilt.contains(name)
        {
            *position = b"0".to_vec();
        }
        Ok(values)
    }

    pub(super) fn read_postgres(&self, row: &tokio_postgres::Row) -> Result<Vec<Value>> {
        let columns = self.columns.iter().enumerate();
        columns.map(|(index, (_, kind))| Value::of_postgres(row, index, kind)).collect()
    }

    /// Returns the error for a row of the file.
    pub(super) fn refusal(&self, row: &Row<'_>, cause: &dyn std::fmt::Display) -> String {
        let [first, second] = [0, 1].map(|index| {
            let text = row.get::<_, String>(index).map(|it| format!("'{}'", it.escape_debug()));
            let value = text.or_else(|_| row.get::<_, i64>(index).map(|it| it.to_string()));
            format!("{} {}", self.columns[index].0, short(&value.unwrap_or_default()))
        });
        format!(
            "PostgreSQL cannot take the row of postrider_store_{} with {first} and {second}: {cause}. Nothing was copied. Correct \
             or delete that row in the file, and repeat this command",
            self.name
        )
    }
}

pub(super) enum Value {
    Int(i64),
    Text(String),
    Id(Option<Uuid>),
    Time(Option<DateTime<Utc>>),
    Bytes(Option<Vec<u8>>),
}

impl Value {
    fn of_sqlite(row: &Row<'_>, index: usize, column: &str, kind: &Type) -> Result<Self> {
        Ok(match *kind {
            Type::INT8 => Self::Int(row.get(index)?),
            Type::TEXT => Self::Text(row.get(index)?),
            Type::UUID => Self::Id(row.get::<_, Option<[u8; 16]>>(index)?.map(Uuid::from_bytes)),
            Type::TIMESTAMPTZ => {
                let Some(micros) = row.get::<_, Option<i64>>(index)? else {
                    return Ok(Self::Time(None));
                };
                let nearest = micros.clamp(MIN_TIME, DateTime::<Utc>::MAX_UTC.timestamp_micros());
                // An item is as overdue, or as far from due, at the nearest time.
                if nearest != micros && column != "due" {
                    return Err(format!("its {column} is out of range").into());
                }
                Self::Time(DateTime::from_timestamp_micros(nearest))
            }
            _ => Self::Bytes(row.get(index)?),
        })
    }

    fn of_postgres(row: &tokio_postgres::Row, index: usize, kind: &Type) -> Result<Self> {
        Ok(match *kind {
            Type::INT8 => Self::Int(row.try_get(index)?),
            Type::TEXT => Self::Text(row.try_get(index)?),
            Type::UUID => Self::Id(row.try_get(index)?),
            Type::TIMESTAMPTZ => Self::Time(row.try_get(index)?),
            _ => Self::Bytes(row.try_get(index)?),
        })
    }

    pub(super) fn as_sql(&self) -> &(dyn ToSql + Sync) {
        match self {
            Self::Int(it) => it,
            Self::Text(it) => it,
            Self::Id(it) => it,
            Self::Time(it) => it,
            Self::Bytes(it) => it,
        }
    }
}

/// Stands for a set of rows, whatever their order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Digest {
    count: u64,
    sum: u128,
}

impl Digest {
    pub(super) fn add(&mut self, row: &[Value]) {
        let mut hasher = blake3::Hasher::new();
        let mut add = |bytes: &[u8]| {
            hasher.update(&(bytes.len() as u64).to_le_bytes()).update(bytes);
        };
        for value in row {
            match value {
                Value::Int(it) => add(&it.to_le_bytes()),
                Value::Text(it) => add(it.as_bytes()),
                Value::Id(Some(it)) => add(it.as_bytes()),
                Value::Time(Some(it)) => add(&it.timestamp_micros().to_le_bytes()),
                Value::Id(None) | Value::Time(None) => add(&[]),
                Value::Bytes(it) => add(it.as_deref().unwrap_or_default()),
            }
        }
        self.count += 1;
        self.sum = self.sum.wrapping_add(digest(&hasher));
    }

    pub(super) const fn count(&self) -> u64 {
        self.count
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.count == 0
    }
}

/// Fails for tables of another release.
pub(super) fn check_tables(file: &Connection) -> Result<()> {
    let sql = "select max(abs(version)) from postrider_migrations";
    let none = "the file has no store. To move only its queues, add an empty one with `postrider migrate --store`";
    let applied: u32 = file.query_row(sql, [], |row| row.get(0)).map_err(|_| none)?;
    if applied as usize != MIGRATIONS.len() {
        let reason = "the store in the file is of another release. Use the tool of that release, or run `postrider migrate`";
        return Err(reason.into());
    }
    Ok(())
}

/// Returns the projections with SQL tables. Those are not copied, so each must fill its new ones from the first event.
pub(super) fn rebuilt_projections(file: &Connection) -> Result<Vec<String>> {
    let sql = "select key, data from postrider_store_items where kind = ?1 order by key";
    let (mut select, mut names) = (file.prepare(sql)?, Vec::new());
    let mut rows = select.query([relocation::DEFINITION_OF_PROJECTION])?;
    while let Some(row) = rows.next()? {
        if relocation::has_tables(&row.get::<_, Vec<u8>>(1)?) {
            names.push(row.get(0)?);
        }
    }
    Ok(names)
}

pub(super) fn digest_of_file(file: &Connection) -> Result<Digest> {
    let (mut digest, rebuilt) = (Digest::default(), rebuilt_projections(file)?);
    for table in &TABLES {
        let mut select = file.prepare(&table.select("postrider_store_"))?;
        let mut rows = select.query([])?;
        while let Some(row) = rows.next()? {
            digest.add(&table.read_sqlite(row, &rebuilt)?);
        }
    }
    Ok(digest)
}
