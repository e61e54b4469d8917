//! Keeps claims fast: frees the rows of settled messages, and names a transaction that prevents it.

use std::{sync::atomic::Ordering, time::Duration};

use postrider_core::Escaped;
use postrider_postgres::Failure;
use tokio::time::{Instant, sleep};

use crate::session::{Lane, Session, explain};

const CHECK: Duration = Duration::from_secs(1);

/// Autovacuum comes once a minute at most, and claims would pass over the remains of all messages since.
const VACUUM_AFTER_CLAIMS: u64 = 10_000;

/// Vacuums take at most one part in so many of the time, however long the queues are.
const VACUUM_SHARE: u32 = 10;

/// A transaction is reported when it has stayed the oldest for so long, and for so many claims.
const LONG: Duration = Duration::from_secs(5);
const MANY_CLAIMS: u64 = 10_000;
const REPEAT_WARNING: Duration = Duration::from_secs(60);

/// Readers count in this database, writers and standbys in all. Any user can see these columns.
const OLDEST: &str = "select pid, coalesce(backend_xid, backend_xmin)::text, coalesce(application_name, ''),
        usename::text, coalesce(datname::text, '')
    from pg_stat_activity
    where pid <> pg_backend_pid() and usename is not null
        and (backend_xid is not null or backend_xmin is not null and coalesce(datname = current_database(), true))
        and pid not in (select pid from pg_stat_progress_vacuum)
    order by greatest(age(backend_xid), case when coalesce(datname = current_database(), true) then age(backend_xmin) end) desc,
        backend_xid is null, pid
    limit 1";

#[derive(Debug)]
struct Suspect {
    /// Its process and its transaction.
    identity: (i32, String),
    claimed_before: u64,
    report_at: Instant,
}

/// Never returns.
pub(crate) async fn run(session: &Session) {
    let (mut checked, mut vacuumed, mut suspect) = (0, 0, None);
    let mut next_vacuum = session.env.now();
    loop {
        sleep(CHECK).await;
        let claimed = session.claimed.load(Ordering::Relaxed);
        if claimed == checked && suspect.is_none() {
            continue;
        }
        let mut result = watch_oldest(session, &mut suspect, checked, claimed).await;
        checked = claimed;
        let began = session.env.now();
        let is_useful = !session.is_hindered.load(Ordering::Relaxed);
        if claimed - vacuumed >= VACUUM_AFTER_CLAIMS && began >= next_vacuum && is_useful {
            result = result.and(vacuum(session).await);
            vacuumed = claimed;
            next_vacuum = began + (session.env.now() - began) * VACUUM_SHARE;
        }
        if let Err(failure @ Failure::Rejected(..)) = result {
            tracing::warn!(error = %Escaped(&explain(&failure, "vacuum")), "cannot vacuum the messages");
        }
    }
}

/// The server skips tables that the user does not own.
async fn vacuum(session: &Session) -> Result<(), Failure> {
    let sql = "vacuum (skip_locked) postrider_broker.messages, postrider_broker.usage, postrider_broker.consumers";
    let client = &session.connection(Lane::Administration).client;
    Ok(client.batch_execute(&session.schema.rewrite(sql)).await?)
}

async fn watch_oldest(
    session: &Session,
    suspect: &mut Option<Suspect>,
    claimed_before: u64,
    claimed: u64,
) -> Result<(), Failure> {
    let rows = session.query(Lane::Administration, OLDEST, &[]).await?;
    let now = session.env.now();
    let identity = rows.first().map(|row| (row.get(0), row.get(1)));
    if identity.as_ref() != suspect.as_ref().map(|suspect| &suspect.identity) {
        session.is_hindered.store(false, Ordering::Relaxed);
        *suspect =
            identity.map(|identity| Suspect { identity, claimed_before, report_at: now + LONG });
    }
    if let (Some(suspect), Some(row)) = (suspect, rows.first())
        && now >= suspect.report_at
        && claimed - suspect.claimed_before >= MANY_CLAIMS
    {
        suspect.report_at = now + REPEAT_WARNING;
        session.is_hindered.store(true, Ordering::Relaxed);
        let text = |column: usize| row.get::<_, &str>(column);
        tracing::warn!(
            pid = suspect.identity.0, application = %Escaped(&text(2)), user = %Escaped(&text(3)),
            database = %Escaped(&text(4)), "a long transaction slows the delivery of messages; end it"
        );
    }
    Ok(())
}
