//! Keeps a transport on a copy of the tables, such as a restored dump, from disturbing the original.

use postrider_core::{Error, ErrorKind, Result};
use postrider_postgres::{Connection, Failure, Schema};

use crate::session::{Lane, Session};

/// The number of the migration after which `disconnect` spares the processes of the original by itself.
pub(crate) const SAFE_MIGRATION: usize = 2;

/// Empties `backends` unless they work on these tables, by the rule of that migration. `disconnect` then ends no process.
///
/// Only the sessions that `reap` would end are examined, unless `$2` is set: reading the server's processes is costly. A
/// pooled session must keep its null until then, because `reap` would expect it to hold a lock.
const FORGET_FOREIGN_PROCESSES: &str = r#"update postrider_broker.sessions s set backends = '{}'
    where id <> $1 and backends is distinct from '{}' and case
        when not (
            lease_ends < postrider_broker.clock()
            or not exists (select from postrider_broker.intact_sessions where id = s.id)
            or backends is not null and ($2 or pg_try_advisory_xact_lock_shared(id))
        ) then false
        when backends is null then not exists (
            select from pg_locks join pg_stat_activity using (pid)
            where locktype = 'advisory' and objsubid = 1 and (classid::bigint << 32 | objid::bigint) = s.id
                and datname = current_database() and query ~ (' "?' || 'postrider_broker' || '"?[.]')
        )
        else (
            select not bool_or(datname = current_database() and query ~ (' "?' || 'postrider_broker' || '"?[.]'))
            from pg_stat_activity where pid = any(s.backends) and backend_start <= s.started
        )
    end"#;

/// The other schema on whose channel this one reports deleted queues.
const FOREIGN_CHANNEL: &str = "select other.nspname::text
    from pg_proc join pg_namespace own on own.oid = pronamespace, pg_namespace other
    where proname = 'after_queue_deleted' and own.nspname = 'postrider_broker' and other.oid <> own.oid
        and strpos(prosrc, 'pg_notify(' || quote_literal(other.nspname)) > 0";

/// The sessions that [`spare_original`] examines.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    All,
    Ended,
}

/// Must precede each statement that calls `reap`. Does nothing on tables that have the [`SAFE_MIGRATION`].
pub(crate) async fn spare_original(session: &Session, scope: Scope) -> Result<(), Failure> {
    if session.migration < SAFE_MIGRATION {
        let is_all = scope == Scope::All;
        session.query(Lane::Control, FORGET_FOREIGN_PROCESSES, &[&session.id, &is_all]).await?;
    }
    Ok(())
}

/// Refuses a copy in which only the qualified names were replaced. Its queues have the IDs of the original's, so deleting
/// one would cancel the consumers there.
pub(crate) async fn check_channel(connection: &Connection, schema: &Schema) -> Result<()> {
    let rows = connection.query(schema, FOREIGN_CHANNEL, &[]).await;
    let rows = rows.map_err(|failure| failure.explain("connect"))?;
    let Some(original) = rows.first().map(|row| row.get::<_, &str>(0)) else { return Ok(()) };
    let why = format!(
        "this copy of the schema '{original}' would notify the consumers of the original; restore it into another database"
    );
    Err(Error::new(ErrorKind::Unsupported, "connect", why))
}
