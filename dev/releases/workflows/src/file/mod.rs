//! The tables of the SQLite broker.

mod messages;
mod topology;

use std::sync::Arc;

use postrider::{
    Transport,
    core::{Binding, Env, Queue, Topology},
    sqlite::rusqlite::Connection,
    transport_sqlite::{Options, Sqlite},
};
use postrider_compat_jobs::{
    broker,
    support::{DAY, TIMEOUT, wait_until},
};

/// Its clock starts on 2026-01-01.
async fn connect_in_the_past(path: &str, seed: u64) -> Arc<dyn Transport> {
    connect(&format!("sqlite:{path}"), Env::simulated(seed)).await
}

async fn connect(url: &str, env: Env) -> Arc<dyn Transport> {
    Arc::new(Sqlite::connect_with(url, Options::default().with_env(env)).await.unwrap())
}

/// In the copy, each open session has lost its process.
fn copy(from: &str, to: &str) {
    Connection::open(from).unwrap().execute("vacuum into ?1", [to]).unwrap();
}

fn temporary(name: &'static str) -> Topology {
    Topology::new().queue(Queue::exclusive(name)).bind(Binding::queue("direct", name, name))
}

/// Creates the file as it is while a program runs, and two others beside it.
///
/// # Panics
///
/// If an operation fails.
pub async fn write(url: &str) {
    let path = url.strip_prefix("sqlite:").expect("the URL of a file");
    let [first, second] = ["first", "second"].map(|name| format!("{path}.{name}"));
    broker::fill(connect_in_the_past(&first, 1).await).await;

    let transport = connect_in_the_past(&first, 2).await;
    topology::write(&transport).await;
    transport.declare(&temporary("lost")).await.unwrap();
    copy(&first, &second);
    transport.close(TIMEOUT).await.unwrap();

    // It ends the session in the copy, and saves the topology of that.
    let transport = connect_in_the_past(&second, 3).await;
    let is_ended = async || transport.queue_info("lost").await.unwrap().is_none();
    wait_until("the lost session has ended", is_ended).await;
    transport.declare(&temporary("replies")).await.unwrap();
    let held = messages::write(&transport).await;
    copy(&second, path);
    held.release();
    transport.close(TIMEOUT).await.unwrap();
}

/// Checks everything that [`write()`] has stored, and finishes the waiting work.
///
/// # Panics
///
/// If data is missing or has another meaning.
pub async fn resume(url: &str) {
    // The delays have then ended, and the longer times to live have not.
    let transport = connect(url, days_after_the_write(2)).await;
    topology::check(&transport).await;
    messages::resume_expiring(&transport).await;
    finish(transport).await;
}

/// As [`resume`], but after all times to live.
///
/// # Panics
///
/// If data is missing or has another meaning.
pub async fn resume_years_later(url: &str) {
    let transport = connect(url, days_after_the_write(5 * 365)).await;
    let has_expired = async || transport.queue_info("limited").await.unwrap().is_none();
    wait_until("the unused queue has expired", has_expired).await;
    finish(transport).await;
}

fn days_after_the_write(days: u32) -> Env {
    let past = Env::simulated(4);
    Env::system().with_clock(move || Some(past.timestamp_after(days * DAY)))
}

async fn finish(transport: Arc<dyn Transport>) {
    messages::resume_lasting(&transport).await;
    let is_free = async || transport.declare(&temporary("replies")).await.is_ok();
    wait_until("the exclusive queue is free", is_free).await;
    broker::resume(transport).await;
}
