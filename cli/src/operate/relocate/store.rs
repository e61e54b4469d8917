//! Copies the tables of the store in one transaction, with their versions and positions.

use std::pin::pin;

use indicatif::ProgressBar;
use postrider::{
    core::reexports::{chrono::DateTime, uuid::Uuid},
    operations::explain,
    sqlite::{
        MIGRATIONS,
        rusqlite::{Connection, Row},
    },
};
use postrider_postgres::{Hosts, Url};
use tokio_postgres::{
    binary_copy::BinaryCopyInWriter,
    types::{ToSql, Type},
};

use super::progress;
use crate::Result;

struct Table {
    name: &'static str,
    columns: &'static [(&'static str, Type)],
    /// The column whose numbers must never be used again.
    sequence: Option<&'static str>,
}

const TABLES: [Table; 4] = [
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

/// Returns a text that differs after a commit. Fails for tables of another release.
pub(super) fn version(file: &Connection) -> Result<String> {
    let sql = "select max(abs(version)) from postrider_migrations";
    let applied: u32 =
        file.query_row(sql, [], |row| row.get(0)).map_err(|_| "the file has no store")?;
    if applied as usize != MIGRATIONS.len() {
        let reason = "the store in the file is of another release. Use the tool of that release, or run `postrider migrate`";
        return Err(reason.into());
    }
    let sql = "select format('%s %s %s %s',
        (select count(*) || '/' || total(version) from postrider_items), (select count(*) from postrider_journal),
        (select count(*) from postrider_outbox),
        (select total(seq) from sqlite_sequence where name in ('postrider_events', 'postrider_outbox')))";
    Ok(file.query_row(sql, [], |row| row.get(0))?)
}

/// Returns the number of rows. The new store must be empty, and receives `version` as its last row.
pub(super) async fn copy(
    file: &Connection,
    url: &str,
    version: &str,
    bar: &ProgressBar,
) -> Result<u64> {
    let url = Url::parse(url)?;
    let connection = Hosts::new(&url)?.connect().await;
    let mut connection = connection.map_err(|failure| explain(&failure.explain("connect")))?;
    let (transaction, in_schema) =
        (connection.client.transaction().await?, |sql: &str| url.schema.rewrite(sql));
    transaction
        .batch_execute(
            "set local statement_timeout = 0; set local idle_in_transaction_session_timeout = 0",
        )
        .await?;
    let mut total = 0;
    for Table { name, .. } in &TABLES {
        transaction.batch_execute(&in_schema(&format!("lock table postrider.{name}"))).await?;
        if !transaction
            .query_typed(&in_schema(&format!("select from postrider.{name} limit 1")), &[])
            .await?
            .is_empty()
        {
            let reason = "the new store is not empty, and its data would be mixed with that of the file. Use another \
                          database, or add `?schema=` to its URL";
            return Err(reason.into());
        }
        total += file.query_row(&format!("select count(*) from postrider_{name}"), [], |row| {
            row.get::<_, i64>(0)
        })?;
    }
    bar.set_length(total.unsigned_abs());
    for Table { name, columns, sequence } in &TABLES {
        let (names, types): (Vec<_>, Vec<_>) = columns.iter().cloned().unzip();
        let names = names.join(", ");
        let sink = transaction
            .copy_in(&in_schema(&format!("copy postrider.{name} ({names}) from stdin binary")))
            .await?;
        let mut writer = pin!(BinaryCopyInWriter::new(sink, &types));
        let mut select = file.prepare(&format!("select {names} from postrider_{name}"))?;
        let mut rows = select.query([])?;
        while let Some(row) = rows.next()? {
            let values = types
                .iter()
                .enumerate()
                .map(|(column, kind)| value(row, column, kind))
                .collect::<Result<Vec<_>>>()?;
            writer.as_mut().write_raw(values).await?;
            bar.inc(1);
        }
        writer.finish().await?;
        if let Some(column) = sequence {
            let sql = format!(
                "select ifnull(max(seq), 0) + 1 from sqlite_sequence where name = 'postrider_{name}'"
            );
            let next: i64 = file.query_row(&sql, [], |row| row.get(0))?;
            transaction
                .batch_execute(&in_schema(&format!(
                    "alter table postrider.{name} alter {column} restart with {next}"
                )))
                .await?;
        }
    }
    let sql =
        in_schema("insert into postrider.items (kind, key, version, data) values ($1, '', 1, $2)");
    transaction
        .query_typed(&sql, &[(&progress::KIND, Type::TEXT), (&version.as_bytes(), Type::BYTEA)])
        .await?;
    transaction.commit().await?;
    bar.finish_and_clear();
    Ok(total.unsigned_abs())
}

fn value(row: &Row<'_>, column: usize, kind: &Type) -> Result<Box<dyn ToSql + Sync>> {
    Ok(match *kind {
        Type::INT8 => Box::new(row.get::<_, i64>(column)?),
        Type::TEXT => Box::new(row.get::<_, String>(column)?),
        Type::UUID => Box::new(row.get::<_, Option<[u8; 16]>>(column)?.map(Uuid::from_bytes)),
        Type::TIMESTAMPTZ => {
            Box::new(row.get::<_, Option<i64>>(column)?.and_then(DateTime::from_timestamp_micros))
        }
        _ => Box::new(row.get::<_, Vec<u8>>(column)?),
    })
}
