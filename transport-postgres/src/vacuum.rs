//! Keeps claims fast: frees the rows of settled messages, and names what prevents it.

use std::{sync::atomic::Ordering, time::Duration};

use postrider_core::Escaped;
use postrider_postgres::{Failure, VacuumWatch};
use tokio::time::sleep;

use crate::session::{Lane, Session, explain};

const CHECK: Duration = Duration::from_secs(1);

/// Autovacuum comes once a minute at most, and claims would pass over the remains of all messages since.
const VACUUM_AFTER_CLAIMS: u64 = 10_000;

/// Vacuums take at most one part in so many of the time, however long the queues are. Under full load they need a tenth of it,
/// and with no more than that, each would come later than the one before.
const VACUUM_SHARE: u32 = 3;

/// What keeps dead rows for so long is reported.
const LONG: Duration = Duration::from_secs(5);

/// While few messages pass, it looks less often.
const MANY_CLAIMS: u64 = 100;

/// It keeps looking for so long after those, because the statistics of the server can be 10 seconds late.
const AFTERMATH: Duration = Duration::from_secs(15);

/// Never returns.
pub(crate) async fn run(session: &Session) {
    let mut watch = VacuumWatch::new("the delivery of messages", LONG);
    let (mut noticed, mut vacuumed) = (0, 0);
    let (mut next_vacuum, mut watch_until) = (session.env.now(), session.env.now());
    loop {
        sleep(CHECK).await;
        let (claimed, began) = (session.claimed.load(Ordering::Relaxed), session.env.now());
        if claimed - noticed >= MANY_CLAIMS {
            (noticed, watch_until) = (claimed, began + AFTERMATH);
        }
        if began > watch_until && !session.is_hindered.load(Ordering::Relaxed) {
            continue;
        }
        let checked = watch.check(session.connection(Lane::Administration), &session.schema).await;
        let is_hindered = matches!(checked, Ok(true));
        session.is_hindered.store(is_hindered, Ordering::Relaxed);
        let mut result = checked.map(drop);
        if claimed - vacuumed >= VACUUM_AFTER_CLAIMS && began >= next_vacuum && !is_hindered {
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
