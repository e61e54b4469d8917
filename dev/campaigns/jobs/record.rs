//! What has really happened, in tables that Postrider does not know.

use postrider::{
    Changes, Context, HandlerError,
    postgres::to_json,
    reexports::chrono::{DateTime, Utc},
};
use tokio_postgres::{Client, NoTls, Row, types::ToSql};

use crate::jobs::job::Job;

#[derive(Debug)]
pub(crate) struct Record(Client);

#[derive(Debug, Clone, Copy)]
pub(crate) struct Run {
    pub(crate) number: i64,
    /// The number of runs of the same task before this one.
    pub(crate) earlier: i64,
}

impl Record {
    pub(crate) async fn create(database: &str) {
        postrider::store(database).await.expect("the tables of the store");
        let record = Self::connect(database).await;
        record.0.batch_execute(include_str!("record.sql")).await.expect("tables");
    }

    pub(crate) async fn connect(database: &str) -> Self {
        let (client, connection) =
            tokio_postgres::connect(database, NoTls).await.expect("a database");
        tokio::spawn(connection);
        Self(client)
    }

    pub(crate) async fn query(&self, sql: &str, values: &[&(dyn ToSql + Sync)]) -> Vec<Row> {
        self.0.query(sql, values).await.unwrap_or_else(|error| panic!("{sql}: {error:?}"))
    }

    /// Records the start of a handler in a process of `program`, which has existed `since` a time.
    pub(crate) async fn start(
        &self,
        program: i32,
        since: DateTime<Utc>,
        job: &Job,
        context: &Context,
    ) -> Run {
        let sql = "insert into runs (task, queue, key, program, program_of_task, not_before, started)
            values ($1, $2, $3, $4, $5, $6, $7) returning number, (select count(*) from runs where task = $1)";
        let (task, queue, now) = (context.message_id(), context.queue(), context.env().timestamp());
        let not_before = job.not_before.max(since).min(now);
        let rows = self
            .query(sql, &[&task, &queue, &job.key, &program, &job.program, &not_before, &now])
            .await;
        Run { number: rows[0].get(0), earlier: rows[0].get(1) }
    }

    pub(crate) async fn end(&self, run: Run, now: DateTime<Utc>) {
        self.query("update runs set ended = $2 where number = $1", &[&run.number, &now]).await;
    }

    /// Commits the effect of a run together with the changes that store its result.
    pub(crate) async fn commit(&self, run: Run, result: &Changes) -> Result<(), HandlerError> {
        let sql = "with effect as (insert into effects values ($1)) select postrider.commit($2::text::jsonb)";
        match self.0.execute(sql, &[&run.number, &to_json(result)?.to_string()]).await {
            Ok(_) => Ok(()),
            Err(error) if error.code().is_some_and(|code| code.code() == "PR409") => {
                Err(HandlerError::conflict("the task has changed"))
            }
            Err(error) => Err(error.into()),
        }
    }
}
