//! Entities whose state is computed from their events.

mod batches;
mod conflicts;
mod deploys;
mod derived;
mod erasure;
mod evolution;
mod failover;
mod operations;
mod projections;
mod publishing;
mod requests;
mod rows;
mod skipping;
mod snapshots;
mod unreadable;
mod views;

use std::sync::Arc;

use postrider_patterns::{
    Aggregate, Changes, Entity, Event, HandlerError, Projection, QueryCache, Recorded, Repository,
    Request, Store, View, store::InMemoryStore,
};
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
enum AccountEvent {
    Deposited(u64),
    Withdrawn(u64),
}

impl Event for AccountEvent {
    const TYPE: &'static str = "account.changed";
}

#[derive(Default, PartialEq, Serialize, Deserialize)]
struct Account {
    balance: u64,
}

impl Aggregate for Account {
    const TYPE: &'static str = "account";
    type Event = AccountEvent;

    fn apply(&mut self, event: &AccountEvent) {
        match event {
            AccountEvent::Deposited(cents) => self.balance += cents,
            AccountEvent::Withdrawn(cents) => self.balance -= cents,
        }
    }
}

fn deposit(account: &mut Entity<Account>, cents: u64) -> Result<u64, HandlerError> {
    account.record(AccountEvent::Deposited(cents));
    Ok(account.balance)
}

fn withdraw(account: &mut Entity<Account>, cents: u64) -> Result<u64, HandlerError> {
    if account.balance < cents {
        return Err(HandlerError::rejected("NO_MONEY", "the balance is too low"));
    }
    account.record(AccountEvent::Withdrawn(cents));
    Ok(account.balance)
}

fn in_memory() -> (Arc<dyn Store>, Repository<Account>) {
    let store: Arc<dyn Store> = Arc::new(InMemoryStore::default());
    let accounts = Repository::new(&store);
    (store, accounts)
}

/// A projection that keeps the sum of the deposits of each account in the view `deposits`. It awaits `before_commit` for each
/// of them.
fn sum_deposits<F>(
    store: &Arc<dyn Store>,
    before_commit: impl Fn(u64) -> F + Clone + Send + Sync + 'static,
) -> (Projection, View<u64>)
where
    F: Future<Output = Result<(), HandlerError>> + Send,
{
    let view = View::<u64>::new("deposits", store);
    let state = (Arc::clone(store), view.clone(), before_commit);
    let handle = move |events: Vec<Recorded<AccountEvent>>, checkpoint: Changes| {
        let (store, view, before_commit) = state.clone();
        async move {
            let mut sums = std::collections::BTreeMap::new();
            for event in &events {
                let AccountEvent::Deposited(cents) = event.event else { continue };
                let stored = view.get(event.aggregate_id()).await?.unwrap_or(0);
                *sums.entry(event.aggregate_id()).or_insert(stored) += cents;
                before_commit(cents).await?;
            }
            let rows = sums.into_iter().map(|(id, sum)| view.put(id, &sum).unwrap());
            Ok(store.commit(rows.fold(checkpoint, Changes::item)).await?)
        }
    };
    (Projection::new("deposits", store).on(handle), view)
}

async fn pay_in(accounts: &Repository<Account>, id: &str, cents: u64) {
    accounts.update(id, |account| deposit(account, cents)).await.unwrap();
}

#[derive(Serialize, Deserialize)]
struct GetBalance(String);

impl Request for GetBalance {
    const METHOD: &'static str = "get_balance";
    type Reply = u64;
}

async fn cached_balance(cache: &QueryCache, accounts: &Repository<Account>, id: &str) -> u64 {
    let load = |_| async { Ok(accounts.load(id).await?.balance) };
    cache.get(&GetBalance(id.to_owned()), [Account::stream(id)], load).await.unwrap()
}
