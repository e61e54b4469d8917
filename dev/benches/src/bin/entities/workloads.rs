//! The workloads and their timing. The program `entities-rivals` includes this file, so that all contestants do the same.

#![allow(clippy::disallowed_methods, reason = "the rivals have no `Env`")]

use std::{
    error::Error,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Instant,
};

use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

pub(crate) type Result<T = ()> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

pub(crate) const CALLERS: u32 = 16;

/// The number of events of an ordinary account.
pub(crate) const HISTORY: u64 = 10;

pub(crate) static DECISIONS: AtomicU64 = AtomicU64::new(0);

/// About 200 bytes of JSON.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Booked {
    pub(crate) cents: u64,
    note: String,
}

impl Booked {
    pub(crate) fn new(cents: u64) -> Self {
        Self { cents, note: "x".repeat(180) }
    }

    /// The whole work of a command's handler.
    pub(crate) fn decide(cents: u64) -> Self {
        DECISIONS.fetch_add(1, Ordering::Relaxed);
        Self::new(cents)
    }
}

/// The accounts of a contestant.
pub(crate) trait Bank: Send + Sync + 'static {
    /// Creates an account without a load, in `commits` commits of `events` bookings of one cent.
    fn create(&self, id: &str, commits: u64, events: u64) -> impl Future<Output = Result> + Send;

    /// Loads an account from its events, and returns its balance.
    fn load(&self, id: &str) -> impl Future<Output = Result<u64>> + Send;

    /// Loads an account, [decides](Booked::decide) and saves, until there is no conflict.
    fn update(&self, id: &str, cents: u64) -> impl Future<Output = Result> + Send;
}

/// One measurement, in a process and a database of its own.
pub(crate) struct Run {
    pub(crate) contestant: String,
    pub(crate) workload: String,
    pub(crate) url: String,
    pub(crate) count: u64,
}

impl Run {
    pub(crate) fn parse(arguments: Vec<String>) -> Result<Self> {
        let [contestant, workload, url, count] =
            <[String; 4]>::try_from(arguments).or(Err("expected CONTESTANT WORKLOAD URL COUNT"))?;
        Ok(Self { contestant, workload, url, count: count.parse()? })
    }

    /// Returns operations a second, and for updates and commands also the runs of the handler for each.
    pub(crate) async fn measure(&self, bank: impl Bank) -> Result<Vec<f64>> {
        let bank = Arc::new(bank);
        // Opens the connections and prepares the statements.
        let warm_up =
            |bank: Arc<_>, n| async move { Bank::update(&*bank, &format!("warm-{n}"), 1).await };
        callers(&bank, CALLERS, u64::from(CALLERS) * 4, warm_up).await?;
        match &*self.workload {
            "appends" => appends(&bank, self.count.div_ceil(HISTORY)).await,
            "loads" => loads(&bank, self.count).await,
            "updates" | "commands" | "commands-elsewhere" => {
                updates(&bank, CALLERS, self.count, self.count.div_ceil(HISTORY)).await
            }
            "commands-in-turn" => updates(&bank, 1, self.count, self.count.div_ceil(HISTORY)).await,
            "updates-of-one" | "commands-to-one" => updates(&bank, CALLERS, self.count, 1).await,
            other => Err(format!("there is no workload `{other}`").into()),
        }
    }
}

async fn appends(bank: &Arc<impl Bank>, accounts: u64) -> Result<Vec<f64>> {
    let rate = create(bank, accounts, HISTORY, 1).await?;
    verify(total(&**bank, accounts).await?, accounts * HISTORY)?;
    Ok(vec![rate * HISTORY as f64])
}

async fn loads(bank: &Arc<impl Bank>, count: u64) -> Result<Vec<f64>> {
    const EVENTS: u64 = 100;
    let accounts = count.div_ceil(50);
    create(bank, accounts, 1, EVENTS).await?;
    let rate = callers(bank, CALLERS, count, move |bank, n| async move {
        verify(bank.load(&(n % accounts).to_string()).await?, EVENTS)
    });
    Ok(vec![rate.await?])
}

async fn updates(
    bank: &Arc<impl Bank>,
    at_once: u32,
    count: u64,
    accounts: u64,
) -> Result<Vec<f64>> {
    create(bank, accounts, 1, HISTORY).await?;
    DECISIONS.store(0, Ordering::Relaxed);
    // With different amounts, a repeated update does not hide a lost one.
    let rate = callers(bank, at_once, count, move |bank, n| async move {
        bank.update(&(n % accounts).to_string(), n + 1).await
    });
    let rate = rate.await?;
    verify(total(&**bank, accounts).await?, accounts * HISTORY + (1..=count).sum::<u64>())?;
    Ok(vec![rate, DECISIONS.load(Ordering::Relaxed) as f64 / count as f64])
}

async fn create(bank: &Arc<impl Bank>, accounts: u64, commits: u64, events: u64) -> Result<f64> {
    callers(bank, CALLERS, accounts, move |bank, n| async move {
        bank.create(&n.to_string(), commits, events).await
    })
    .await
}

async fn total(bank: &impl Bank, accounts: u64) -> Result<u64> {
    let mut cents = 0;
    for account in 0..accounts {
        cents += bank.load(&account.to_string()).await?;
    }
    Ok(cents)
}

pub(crate) fn verify(cents: u64, expected: u64) -> Result {
    match cents == expected {
        true => Ok(()),
        false => Err(format!("found {cents} cents instead of {expected}").into()),
    }
}

/// Runs `operation` for each number below `count`, and returns operations a second. Each caller is a task, as in a server.
async fn callers<B: Bank, F: Future<Output = Result> + Send>(
    bank: &Arc<B>,
    at_once: u32,
    count: u64,
    operation: impl Fn(Arc<B>, u64) -> F + Copy + Send + 'static,
) -> Result<f64> {
    let next = Arc::new(AtomicU64::new(0));
    let began = Instant::now();
    let mut tasks = JoinSet::new();
    for _ in 0..at_once {
        let bank = Arc::clone(bank);
        let next = Arc::clone(&next);
        tasks.spawn(async move {
            loop {
                match next.fetch_add(1, Ordering::Relaxed) {
                    number if number < count => operation(Arc::clone(&bank), number).await?,
                    _ => return Ok(()),
                }
            }
        });
    }
    tasks.join_all().await.into_iter().collect::<Result>()?;
    Ok(count as f64 / began.elapsed().as_secs_f64())
}
