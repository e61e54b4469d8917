//! Copies the tables of the store in one transaction, with their versions and positions.

use std::{error::Error, iter::empty, pin::pin};

use futures_util::TryStreamExt;
use indicatif::ProgressBar;
use postrider::{operations::explain, sqlite::rusqlite::Connection};
use postrider_postgres::{Hosts, Url};
use tokio_postgres::{Transaction, binary_copy::BinaryCopyInWriter, types::Type};

use super::{
    marker::{self, Marker},
    rows::{Digest, NOT_OF_MOVE, TABLES, Table, Value, rebuilt_projections},
};
use crate::Result;

const NO_TIME_LIMITS: &str =
    "set local statement_timeout = 0; set local idle_in_transaction_session_timeout = 0";

/// The new store.
pub(super) struct Target(Url);

impl Target {
    pub(super) fn new(url: &str) -> Result<Self> {
        Ok(Self(Url::parse(url)?))
    }

    fn in_schema(&self, sql: &str) -> String {
        self.0.schema.rewrite(sql)
    }

    /// Keeps other moves out of this store until the result is dropped.
    pub(super) async fn lock(&self) -> Result<impl Sized + use<>> {
        let connection = Hosts::new(&self.0)?.connect().await;
        let connection = connection.map_err(|failure| explain(&failure.explain("connect")))?;
        // A lock of the session would outlive this command behind a pooler.
        connection.client.batch_execute(&format!("begin; {NO_TIME_LIMITS}")).await?;
        let sql = "select pg_try_advisory_xact_lock(hashtext('postrider move'), hashtext($1))";
        let schema = self.in_schema("postrider.items");
        let rows = connection.client.query_typed(sql, &[(&schema, Type::TEXT)]).await?;
        if !rows.first().ok_or("the store has returned no row")?.try_get::<_, bool>(0)? {
            return Err("another move is filling this store; wait until it has ended".into());
        }
        Ok(connection)
    }

    /// Each has a connection of its own, because the file can take long to read in between.
    async fn in_transaction<T>(
        &self,
        work: impl AsyncFnOnce(&Transaction<'_>) -> Result<T>,
    ) -> Result<T> {
        let connection = Hosts::new(&self.0)?.connect().await;
        let mut connection = connection.map_err(|failure| explain(&failure.explain("connect")))?;
        let done: Result<T> = async {
            let transaction = connection.client.transaction().await?;
            transaction.batch_execute(NO_TIME_LIMITS).await?;
            let result = work(&transaction).await?;
            transaction.commit().await?;
            Ok(result)
        }
        .await;
        // The text of such an error lacks its cause.
        done.map_err(|error| match error.downcast_ref::<tokio_postgres::Error>() {
            Some(it) => format!("store: {}", it.source().unwrap_or(it)).into(),
            None => error,
        })
    }

    pub(super) async fn contents(&self) -> Result<Digest> {
        self.in_transaction(async |transaction| self.digest(transaction).await).await
    }

    async fn digest(&self, transaction: &Transaction<'_>) -> Result<Digest> {
        let mut digest = Digest::default();
        for table in &TABLES {
            let sql = self.in_schema(&table.select("postrider."));
            let rows = transaction.query_typed_raw(&sql, empty::<(i32, Type)>()).await?;
            let mut rows = pin!(rows);
            while let Some(row) = rows.try_next().await? {
                digest.add(&table.read_postgres(&row)?);
            }
        }
        Ok(digest)
    }

    /// Replaces the rows that were `found` with those of the file and its marker. Returns the number of rows.
    pub(super) async fn replace(
        &self,
        found: &Digest,
        file: &Connection,
        marker: &Marker,
        bar: &ProgressBar,
    ) -> Result<u64> {
        bar.set_length(marker.rows.count());
        self.in_transaction(async |transaction| {
            for Table { name, .. } in &TABLES {
                transaction.batch_execute(&self.in_schema(&format!("lock table postrider.{name}"))).await?;
            }
            if self.digest(transaction).await? != *found {
                return Err("another process is writing to the new store; stop it, and repeat this command".into());
            }
            for table in &TABLES {
                let kept = if table.name == "items" { NOT_OF_MOVE } else { "true" };
                let sql = format!("delete from postrider.{} where {kept}", table.name);
                transaction.batch_execute(&self.in_schema(&sql)).await?;
                let copied = self.copy(transaction, file, table, bar).await;
                copied.map_err(|error| name_row(error, file, table))?;
            }
            let sql = self.in_schema(
                "insert into postrider.items as item (kind, key, version, data) values ($1, '', 1, $2)
                on conflict (kind, key) do update set version = item.version + 1, data = excluded.data",
            );
            let data = marker.encode()?;
            transaction.query_typed(&sql, &[(&marker::KIND, Type::TEXT), (&data, Type::BYTEA)]).await?;
            Ok(())
        })
        .await?;
        bar.finish_and_clear();
        Ok(marker.rows.count())
    }

    async fn copy(
        &self,
        transaction: &Transaction<'_>,
        file: &Connection,
        table: &Table,
        bar: &ProgressBar,
    ) -> Result<()> {
        let Table { name, columns, sequence } = table;
        let sql = format!("copy postrider.{name} ({}) from stdin binary", table.column_names());
        let sink = transaction.copy_in(&self.in_schema(&sql)).await?;
        let types: Vec<_> = columns.iter().map(|(_, kind)| kind.clone()).collect();
        let mut writer = pin!(BinaryCopyInWriter::new(sink, &types));
        let rebuilt = rebuilt_projections(file)?;
        let mut select = file.prepare(&table.select("postrider_store_"))?;
        let mut rows = select.query([])?;
        while let Some(row) = rows.next()? {
            let values = table.read_sqlite(row, &rebuilt)?;
            writer.as_mut().write_raw(values.iter().map(Value::as_sql)).await?;
            bar.inc(1);
        }
        writer.finish().await?;
        let Some(column) = sequence else { return Ok(()) };
        let sql = format!(
            "select ifnull(max(seq), 0) + 1 from sqlite_sequence where name = 'postrider_store_{name}'"
        );
        let next: i64 = file.query_row(&sql, [], |row| row.get(0))?;
        let sql = format!("alter table postrider.{name} alter {column} restart with {next}");
        Ok(transaction.batch_execute(&self.in_schema(&sql)).await?)
    }
}

/// Finds the row for an error about a value, or about a limit such as the size of an index entry.
fn name_row(error: Box<dyn Error>, file: &Connection, table: &Table) -> Box<dyn Error> {
    let named = || {
        let cause = error.downcast_ref::<tokio_postgres::Error>()?.as_db_error()?;
        ["22", "23", "54"].iter().find(|class| cause.code().code().starts_with(**class))?;
        // The context is "COPY items, line 7", in the language of the server.
        let mut numbers = cause.where_()?.split(|it: char| !it.is_ascii_digit());
        let line = numbers.find_map(|it| it.parse::<u64>().ok())?;
        let sql =
            format!("{} limit 1 offset {}", table.select("postrider_store_"), line.checked_sub(1)?);
        file.query_row(&sql, [], |row| Ok(table.refusal(row, &cause.message()))).ok()
    };
    named().map_or(error, Into::into)
}
