//! Counts the pages of SQLite that this process reads and writes, or the rows and index entries of PostgreSQL.

use std::{fs, time::Duration};

use postrider_benches::postgres::{Result, connect};
use tokio::time::sleep;
use tokio_postgres::Client;

const PAGE_BYTES: u64 = 4_096;

const ROWS: &str = "select
    ((select sum(seq_tup_read) from pg_stat_user_tables) + (select sum(idx_tup_read) from pg_stat_user_indexes))::bigint,
    (select sum(n_tup_ins + n_tup_upd + n_tup_del) from pg_stat_user_tables)::bigint";
const OTHERS: &str = "select from pg_stat_activity
    where datname = current_database() and pid <> pg_backend_pid() and backend_type = 'client backend'";

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Usage {
    pub(crate) read: u64,
    pub(crate) written: u64,
}

pub(crate) struct Meter {
    server: Option<Client>,
    last: Usage,
    usages: Vec<(String, Usage)>,
}

impl Meter {
    pub(crate) async fn new(url: &str) -> Result<Self> {
        let server = if url.starts_with("postgres") { Some(connect(url).await?) } else { None };
        let mut meter = Self { server, last: Usage::default(), usages: Vec::new() };
        meter.note_closed("").await?;
        meter.usages.clear();
        Ok(meter)
    }

    /// Records the usage since the last call. A session of PostgreSQL reports its part up to 10 seconds late.
    pub(crate) async fn note(&mut self, name: &str) -> Result {
        let total = self.total().await?;
        let used =
            Usage { read: total.read - self.last.read, written: total.written - self.last.written };
        self.usages.push((name.to_owned(), used));
        self.last = total;
        Ok(())
    }

    /// As [`note`](Self::note), after the other sessions have ended and reported all.
    pub(crate) async fn note_closed(&mut self, name: &str) -> Result {
        if let Some(server) = &self.server {
            server
                .batch_execute(&OTHERS.replacen("select", "select pg_terminate_backend(pid)", 1))
                .await?;
            while !server.query(OTHERS, &[]).await?.is_empty() {
                sleep(Duration::from_millis(20)).await;
            }
        }
        sleep(Duration::from_millis(200)).await;
        self.note(name).await
    }

    pub(crate) fn into_usages(self) -> Vec<(String, Usage)> {
        self.usages
    }

    async fn total(&self) -> Result<Usage> {
        if let Some(server) = &self.server {
            let row = server.query_one(ROWS, &[]).await?;
            let [read, written] = [0, 1].map(|it| row.get::<_, i64>(it).unsigned_abs());
            return Ok(Usage { read, written });
        }
        let io = fs::read_to_string("/proc/self/io")?;
        let pages = |field: &str| {
            let bytes =
                io.lines().find_map(|line| line.strip_prefix(field)?.trim().parse::<u64>().ok());
            bytes
                .map(|bytes| bytes / PAGE_BYTES)
                .ok_or("the kernel does not count reads and writes")
        };
        Ok(Usage { read: pages("rchar:")?, written: pages("wchar:")? })
    }
}
