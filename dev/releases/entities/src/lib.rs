//! Format 6 of the stores: origins of events, rows, notices of erasures, lines of commands, sent signals and expired events.
//!
//! A release has written each fixture with [`write()`], and today's code calls [`resume`] on it. See `dev/releases/README.md`.

mod bank;
mod clock;
mod joined;
mod lines;
mod restore;
mod sagas;
mod tables;
mod tasks;
mod trace;

use std::sync::Arc;

use postrider::{Postrider, Store, core::Env};
use postrider_compat_repairs::support::{connect, crash_after};

use self::tables::Tables;

/// The age of a fixture when it is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Age {
    /// All leases have ended, and no retention has.
    Minutes,
    /// All default retentions have ended.
    Years,
}

/// Fills an empty store.
///
/// # Panics
///
/// If an operation fails.
pub async fn write(url: &str) {
    crash_after(url, sagas::write).await;
    crash_after(url, trace::write).await;
    crash_after(url, tasks::write).await;
    crash_after(url, lines::hold_up).await;
    // Late, because they leave the lease of the relay, for which the line would wait.
    crash_with_tables(url, bank::write).await;
    crash_with_tables(url, joined::write).await;
    // No relay runs any more, so these commands stay in their lines.
    let store = postrider::store(url).await.unwrap();
    lines::send(&connect(&store, Env::system())).await;
    restore::write(&*store).await;
}

async fn crash_with_tables(
    url: &str,
    program: impl AsyncFnOnce(&Postrider, &Tables) + Send + 'static,
) {
    let own_url = url.to_owned();
    crash_after(url, async move |post| program(&post, &Tables::connect(&own_url).await).await)
        .await;
}

/// Checks everything that [`write()`] has stored in the database `url`, and finishes the waiting work. Needs a runtime with one
/// thread.
///
/// # Panics
///
/// If data is missing or has another meaning.
pub async fn resume(url: &str, store: &Arc<dyn Store>, env: &Env, age: Age) {
    let (post, tables) = (connect(store, env.clone()), Tables::connect(url).await);
    restore::resume(&**store).await;
    // First, because the relay of any service advances the lines.
    lines::resume(&post).await;
    tasks::resume(&post).await;
    bank::resume(&post, &tables, age).await;
    joined::resume(&post).await;
    sagas::resume(&post, age).await;
    trace::resume(&post).await;
    tables.close().await;
}
