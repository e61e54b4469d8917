//! Names the transactions of others that are in the way of a schema: by their locks, or by keeping its dead rows.
//!
//! The statements read only catalogues and columns that every user can see, so no lock of a table delays them.

use std::{collections::HashMap, time::Duration};

use postrider_core::{Env, Escaped};
use tokio::time::Instant;

use crate::{connection::Connection, error::Failure, schema::Schema};

/// Transactions that hold or await more than a reader's lock in the schema, and those for which they wait. The start of
/// another user's transaction is hidden.
const LOCKERS: &str = "with recursive locks as materialized (select * from pg_locks), chain as (
        select coalesce(pid, 0) as pid, mode !~ '^(Row|ShareUpdate)' as locks_all from locks
        where database = (select oid from pg_database where datname = current_database()) and case locktype
            when 'relation' then mode not in ('AccessShareLock', 'SIReadLock') and exists (
                select from pg_class join pg_namespace n on n.oid = relnamespace
                where pg_class.oid = relation and nspname = 'postrider'
            )
            when 'advisory' then granted and objsubid = 2 and classid = hashtext('postrider')::oid
        end
        union
        select unnest(pg_blocking_pids(pid)), locks_all from chain where pid <> 0
    )
    select case pid
        when 0 then 'a transaction in pg_prepared_xacts'
        else format('session %s of the user %L (%L%s)', pid, usename, application_name,
            case when pg_blocking_pids(pid) <> '{}' then ', waiting' end)
    end
    from (select pid, bool_or(locks_all) as locks_all from chain group by pid) found left join pg_stat_activity using (pid)
    where pid = 0 or usename is not null and coalesce(xact_start < now() - interval '2 seconds', state is null)
    order by locks_all desc, pg_blocking_pids(pid) <> '{}', age(backend_xid) desc, pid limit 4";

/// The dead rows of the schema and its changes so far, with all that can keep such rows. Readers count in this database,
/// and the others in the whole server. A session is identified by its transaction, because the age of its snapshot may be
/// the fault of another one.
const KEEPERS: &str = "select totals.*, keepers.* from (
        select coalesce(sum(pg_stat_get_dead_tuples(c.oid)), 0)::bigint,
            coalesce(sum(pg_stat_get_tuples_updated(c.oid) + pg_stat_get_tuples_deleted(c.oid)), 0)::bigint
        from pg_namespace n join pg_depend on refclassid = 'pg_namespace'::regclass and refobjid = n.oid
        join pg_class c on classid = 'pg_class'::regclass and c.oid = objid where nspname = 'postrider' and relkind = 'r'
    ) totals left join (
        select case when datid is null then 'standby' else 'transaction' end, pid, application_name, usename::text, datname::text,
            coalesce(virtualxid, backend_xmin::text)
        from pg_stat_activity left join (
            select pid, virtualxid from pg_locks where locktype = 'virtualxid' and virtualxid = virtualtransaction
        ) running using (pid)
        where pid <> pg_backend_pid() and usename is not null and pid not in (select pid from pg_stat_progress_vacuum)
            and (backend_xid is not null or backend_xmin is not null and coalesce(datname = current_database(), true))
        union all
        select 'slot', null, slot_name, null, null, xmin::text from pg_replication_slots where xmin is not null
        union all
        select 'prepared', null, gid, owner, database, transaction::text from pg_prepared_xacts
        union all
        select 'setting', null, 'vacuum_defer_cleanup_age', null, null, null
        where current_setting('vacuum_defer_cleanup_age', true) <> '0'
    ) keepers on true";

/// A delivered message leaves two.
const MANY_ROWS: i64 = 20_000;

const REPEAT_WARNING: Duration = Duration::from_secs(60);

/// Describes the transactions that have had locks in the schema for seconds, those that lock whole tables first.
///
/// # Errors
///
/// If the server does not answer.
pub async fn lockers(connection: &Connection, schema: &Schema) -> Result<Option<String>, Failure> {
    let rows = connection.query(schema, &schema.adopt(LOCKERS), &[]).await?;
    let names: Vec<&str> = rows.iter().map(|row| row.get(0)).collect();
    Ok((!names.is_empty())
        .then(|| format!("the schema '{}' has locks of {}", schema.name(), names.join(" and "))))
}

/// Something that keeps dead rows. It becomes another one when it lets go of them.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Keeper {
    kind: String,
    pid: Option<i32>,
    name: Option<String>,
    user: Option<String>,
    database: Option<String>,
    position: Option<String>,
}

#[derive(Debug, Clone, Copy)]
struct Suspicion {
    changes_before: i64,
    report_at: Instant,
    is_reported: bool,
}

/// Warns of everything that keeps the vacuum from removing many rows of a schema.
#[derive(Debug)]
pub struct VacuumWatch {
    slowed: &'static str,
    patience: Duration,
    changes: i64,
    suspects: HashMap<Keeper, Suspicion>,
}

impl VacuumWatch {
    /// Creates a watch that reports what lasts longer than `patience`. Its warnings say that this slows `slowed`.
    #[must_use]
    pub fn new(slowed: &'static str, patience: Duration) -> Self {
        Self { slowed, patience, changes: 0, suspects: HashMap::new() }
    }

    /// Looks once, and logs the warnings that are due. Returns whether something that it has reported is still there.
    ///
    /// # Errors
    ///
    /// If the server does not answer.
    pub async fn check(
        &mut self,
        connection: &Connection,
        schema: &Schema,
    ) -> Result<bool, Failure> {
        let rows = connection.query(schema, &schema.adopt(KEEPERS), &[]).await?;
        let (dead, changes): (i64, i64) = rows.first().map_or((0, 0), |it| (it.get(0), it.get(1)));
        let now = Env::system().now();
        let new = Suspicion {
            // The statistics can be reset.
            changes_before: self.changes.min(changes),
            report_at: now + self.patience,
            is_reported: false,
        };
        let mut suspects = HashMap::new();
        for row in &rows {
            let Some(kind) = row.get(2) else { continue };
            let [name, user, database, position] = [4, 5, 6, 7].map(|column| row.get(column));
            let keeper = Keeper { kind, pid: row.get(3), name, user, database, position };
            let mut suspicion = self.suspects.get(&keeper).copied().unwrap_or(new);
            if now >= suspicion.report_at
                && dead.min(changes - suspicion.changes_before) >= MANY_ROWS
            {
                (suspicion.report_at, suspicion.is_reported) = (now + REPEAT_WARNING, true);
                keeper.warn(self.slowed);
            }
            suspects.insert(keeper, suspicion);
        }
        (self.changes, self.suspects) = (changes, suspects);
        // The setting only postpones the removal, so vacuums stay useful.
        Ok(self.suspects.iter().any(|(keeper, it)| it.is_reported && keeper.kind != "setting"))
    }
}

impl Keeper {
    fn warn(&self, slowed: &str) {
        const FEEDBACK: &str = "end its long queries, or turn off its hot_standby_feedback";
        let texts =
            [&self.name, &self.user, &self.database].map(|it| it.as_deref().unwrap_or_default());
        let ([name, user, database], pid) = (texts.each_ref().map(Escaped), self.pid);
        match &*self.kind {
            "standby" => {
                tracing::warn!(pid, application = %name, "a standby slows {slowed}; {FEEDBACK}");
            }
            "slot" => tracing::warn!(
                slot = %name, "the standby of a replication slot slows {slowed}; {FEEDBACK}. If it is gone, drop the slot"
            ),
            "prepared" => tracing::warn!(
                gid = %name, %user, %database, "a prepared transaction slows {slowed}; commit it or roll it back"
            ),
            "setting" => {
                tracing::warn!(setting = %name, "a setting keeps dead rows, which slows {slowed}; set it to 0");
            }
            _ => tracing::warn!(
                pid, application = %name, %user, %database, "a long transaction slows {slowed}; end it"
            ),
        }
    }
}
