//! Lets only the tenants and brokers use a durable store that its [`Roster`] lists.
//!
//! The first tenant enters itself, and the first program of each tenant enters its broker. Only an operator adds or replaces one, because a
//! staging program runs the code of production.

mod applicant;
mod binding;
mod guarded;
mod marker;
mod operators;
mod recognition;
mod roster;

use std::{sync::Arc, time::Duration};

use postrider_core::{ErrorKind, Result, Transport};
use tokio::time::timeout;

use self::applicant::Applicant;
pub(super) use self::roster::Roster;
pub use self::{guarded::GuardedStore, operators::TenantScope};
use super::Store;

/// A slower store does not delay the start of a part.
const STORE_TIMEOUT: Duration = Duration::from_secs(2);

/// How often a program that writes is checked again. A relay writes more often, to keep or take its lease.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// How a program is about to use the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Use {
    /// The check writes nothing either, because the program may hold the lock of an SQLite file.
    Read = 1,
    Write = 2,
}

/// Checks a part of a program before it starts. While the store is down, the part starts anyway.
///
/// # Errors
///
/// [`ErrorKind::Mismatch`] for another tenant or broker, and [`ErrorKind::Invalid`] for a broker in memory.
pub(crate) async fn admit(
    store: &Arc<dyn Store>,
    transport: &Arc<dyn Transport>,
    usage: Use,
) -> Result<()> {
    let store = GuardedStore::around(store, transport, false);
    let Some(guard) = store.guard() else { return Ok(()) };
    let applicant = guard.applicant()?;
    if timeout(STORE_TIMEOUT, Roster::stored(&**guard.inner())).await.is_err() {
        return Ok(());
    }
    let checked = applicant.check(usage).await;
    checked.or_else(|error| if error.kind() == ErrorKind::Mismatch { Err(error) } else { Ok(()) })
}
