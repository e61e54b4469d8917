//! Postrider's part, with default options and one database as its broker and its store.

use postrider::{Aggregate, Entity, Projection, Recorded, Repository, ViewRow, prelude::*};
use postrider_benches::process::resident_kib;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::workloads::{Bank, Booked, HISTORY, Result, Run, verify};

pub(crate) const NAME: &str = "Postrider";

/// The events of a commit that fills the log, and the rows of a page.
const BATCH: u64 = 1_000;

impl Event for Booked {
    const TYPE: &'static str = "account.booked";
}

#[derive(Default)]
struct Account {
    cents: u64,
}

impl Aggregate for Account {
    const TYPE: &'static str = "account";
    type Event = Booked;

    fn apply(&mut self, event: &Booked) {
        self.cents += event.cents;
    }
}

#[derive(Serialize, Deserialize, Command)]
#[command("book", entity = "account", reply = u64)]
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

struct Accounts {
    repository: Repository<Account>,
    /// With it, an update is a command through the broker.
    sender: Option<Postrider>,
}

impl Bank for Accounts {
    async fn create(&self, id: &str, commits: u64, events: u64) -> Result {
        let mut account = Entity::<Account>::new(id);
        for _ in 0..commits {
            (0..events).for_each(|_| account.record(Booked::new(1)));
            self.repository.save(&mut account).await?;
        }
        Ok(())
    }

    async fn load(&self, id: &str) -> Result<u64> {
        Ok(self.repository.load(id).await?.cents)
    }

    async fn update(&self, id: &str, cents: u64) -> Result {
        if let Some(post) = &self.sender {
            return Ok(post.send(id, &Book { cents }).await.map(drop)?);
        }
        let decide = |account: &mut Entity<Account>| {
            account.record(Booked::decide(cents));
            Ok(())
        };
        self.repository.update(id, decide).await
    }
}

pub(crate) async fn run(run: &Run) -> Result<Vec<f64>> {
    if run.contestant != NAME {
        return Err(format!("there is no contestant `{}`", run.contestant).into());
    }
    let post = Postrider::open(&run.url).await?;
    let repository = post.entities::<Account>()?;
    let accounts = run.count.div_ceil(HISTORY);
    match &*run.workload {
        "fill" => fill(&post, accounts).await.map(|()| Vec::new()),
        "rebuild" => rebuild(&post, accounts).await,
        "commands" | "commands-to-one" => {
            let _service = post.service("bank").decide(book).start().await?;
            run.measure(Accounts { repository, sender: Some(post.clone()) }).await
        }
        _ => run.measure(Accounts { repository, sender: None }).await,
    }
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
