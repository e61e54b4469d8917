//! Entities whose state is computed from their events.

mod conflicts;
mod evolution;
mod projections;
mod publishing;
mod requests;
mod snapshots;
mod views;

use std::sync::Arc;

use postrider_patterns::{
    Aggregate, Entity, Event, HandlerError, Repository, Store, store::InMemoryStore,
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

#[derive(Default, Serialize, Deserialize)]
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
