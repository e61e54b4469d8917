//! The workloads of commands and rows.

use std::{env, future::pending, process::Stdio, sync::atomic::Ordering};

use postrider::{Entity, Projection, Recorded, ViewRow, prelude::*};
use postrider_benches::process::{once, resident_kib};
use serde::{Deserialize, Serialize};
use tokio::{io::AsyncReadExt, time::sleep};

use crate::{
    own::{Account, Accounts, NAME},
    workloads::{Bank, Booked, DECISIONS, HISTORY, Result, Run, verify},
};

/// The events of a commit that fills the log, and the rows of a page.
const BATCH: u64 = 1_000;

#[derive(Serialize, Deserialize, Command)]
#[command("book", entity = "account", reply = u64, kept)]
struct Book {
    cents: u64,
}

fn book(account: &mut Entity<Account>, command: &Book) -> std::result::Result<u64, HandlerError> {
    account.record(Booked::decide(command.cents));
    Ok(account.cents)
}

#[derive(Default, Serialize, Deserialize)]
struct Statement {
    cents: u64,
}

impl ViewRow for Statement {
    const NAME: &'static str = "statements";
    type Entity = Account;

    fn project(row: Option<Self>, booked: &Recorded<Booked>) -> Option<Self> {
        Some(Self { cents: row.unwrap_or_default().cents + booked.event.cents })
    }
}

/// An update is a command.
struct Commands(Accounts, Postrider);

impl Bank for Commands {
    async fn create(&self, id: &str, commits: u64, events: u64) -> Result {
        self.0.create(id, commits, events).await
    }

    async fn load(&self, id: &str) -> Result<u64> {
        self.0.load(id).await
    }

    async fn update(&self, id: &str, cents: u64) -> Result {
        Ok(self.1.send(id, &Book { cents }).await.map(drop)?)
    }
}

pub(crate) async fn run(run: &Run, post: Postrider) -> Result<Vec<f64>> {
    let accounts = run.count.div_ceil(HISTORY);
    match &*run.workload {
        "fill" => fill(&post, accounts).await.map(|()| Vec::new()),
        "rebuild" => rebuild(&post, accounts).await,
        "serve" => {
            let _service = post.service("bank").decide(book).start().await?;
            println!();
            pending().await
        }
        "commands-elsewhere" => {
            let mut service = once(env::current_exe()?, NAME);
            service.args(["serve", &run.url, "0"]).stdout(Stdio::piped()).kill_on_drop(true);
            let mut service = service.spawn()?;
            service.stdout.as_mut().ok_or("the service has no output")?.read_u8().await?;
            let mut figures = run.measure(Commands(Accounts(post.entities()?), post)).await?;
            service.kill().await?;
            // The other process has run the handler.
            figures.truncate(1);
            Ok(figures)
        }
        "line" => line(&post, run.count).await,
        _ => {
            let _service = post.service("bank").decide(book).start().await?;
            run.measure(Commands(Accounts(post.entities()?), post)).await
        }
    }
}

/// Returns commands a second, and the runs of the handler for each.
async fn line(post: &Postrider, count: u64) -> Result<Vec<f64>> {
    let _service = post.service("bank").decide(book).start().await?;
    post.result(&post.send_kept("warm", &Book { cents: 1 }).await?).await?;
    DECISIONS.store(0, Ordering::Relaxed);
    let began = post.store()?.env().now();
    for cents in 1..count {
        post.send_kept("1", &Book { cents }).await?;
    }
    let balance = post.result(&post.send_kept("1", &Book { cents: count }).await?).await?;
    let seconds = began.elapsed().as_secs_f64();
    verify(balance, (1..=count).sum())?;
    Ok(vec![count as f64 / seconds, DECISIONS.load(Ordering::Relaxed) as f64 / count as f64])
}

/// Writes the first event of each account, then the second, and so on. So a batch of the rebuild has no row twice.
async fn fill(post: &Postrider, accounts: u64) -> Result {
    let repository = post.entities::<Account>()?;
    for version in 0..HISTORY {
        for first in (0..accounts).step_by(BATCH as usize) {
            let mut changes = Changes::new();
            for id in first..accounts.min(first + BATCH) {
                let history = (0..version).map(|_| Booked::new(1));
                let mut account = Entity::<Account>::from_history(id.to_string(), history);
                account.record(Booked::new(1));
                changes = changes.and(repository.changes(&account)?);
            }
            post.store()?.commit(changes).await?;
        }
    }
    Ok(())
}

/// Computes the rows of a new view from a full log. Returns events a second, seconds, and the peak memory in MiB.
async fn rebuild(post: &Postrider, accounts: u64) -> Result<Vec<f64>> {
    let store = post.store()?;
    let began = store.env().now();
    let _service = post.service("bank").rows::<Statement>().start().await?;
    while Projection::status(store, "statements.v1").await?.is_none_or(|status| status.lag > 0) {
        sleep(Duration::from_millis(50)).await;
    }
    let seconds = (store.env().now() - began).as_secs_f64();
    let peak_mib = resident_kib("VmHWM") as f64 / 1024.0;
    // `get` would complete a row from the events, and so hide a gap.
    let rows = post.rows::<Statement>()?;
    let mut cents = 0;
    for page in 1..=accounts.div_ceil(BATCH) {
        cents += rows.page(page, BATCH).await?.items.iter().map(|(_, row)| row.cents).sum::<u64>();
    }
    verify(cents, accounts * HISTORY)?;
    Ok(vec![cents as f64 / seconds, seconds, peak_mib])
}
