//! Events, snapshots, views and the checkpoint of a projection.

use std::sync::Arc;

use postrider::{
    Aggregate, Event, Projection, Recorded, Repository, Store, View, store::EventQuery,
};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::support::{TIMEOUT, assert_past, past};

#[derive(Serialize, Deserialize)]
struct Deposited {
    cents: u64,
}

impl Event for Deposited {
    const TYPE: &'static str = "account.deposited";
    const VERSION: u32 = 2;
}

#[derive(Default, PartialEq, Serialize, Deserialize)]
struct Account {
    balance: u64,
}

impl Aggregate for Account {
    const TYPE: &'static str = "account";
    const SNAPSHOT_VERSION: u32 = 7;
    type Event = Deposited;

    fn apply(&mut self, event: &Deposited) {
        self.balance += event.cents;
    }
}

pub(crate) async fn write(store: &Arc<dyn Store>) {
    let accounts = accounts(store).with_env(past());
    deposit(&accounts, "ann", 1).await;
    deposit(&accounts, "zoë", 20).await;
    deposit(&accounts, "ann", 300).await;
    assert_eq!(project_total(store).await, 321);
    deposit(&accounts, "ann", 4_000).await;
}

pub(crate) async fn resume(store: &Arc<dyn Store>) {
    let events = store.events(&EventQuery::all(10)).await.unwrap();
    let log: Vec<_> =
        events.iter().map(|it| (it.position, it.aggregate_id(), it.version)).collect();
    assert_eq!(log, [(1, "ann", 1), (2, "zoë", 1), (3, "ann", 2), (4, "ann", 3)]);
    for event in &events {
        assert_eq!((&*event.event_type, event.type_version), (Deposited::TYPE, 2));
        assert_eq!(event.id.get_version_num(), 7);
        assert_past(event.time);
    }

    let accounts = accounts(store);
    let ann = accounts.load("ann").await.unwrap();
    assert_eq!((ann.balance, ann.version()), (4_301, 3));
    assert_eq!(accounts.load_at("ann", 2).await.unwrap().balance, 301);
    assert_eq!(accounts.load("zoë").await.unwrap().balance, 20);
    assert_eq!(balances(store).page(1, 10).await.unwrap().items, [4_301, 20]);

    deposit(&accounts, "ann", 50_000).await;
    assert_eq!(
        project_total(store).await,
        54_321,
        "the projection must continue at its checkpoint"
    );
}

fn balances(store: &Arc<dyn Store>) -> View<u64> {
    View::new("balances", store)
}

fn accounts(store: &Arc<dyn Store>) -> Repository<Account> {
    Repository::<Account>::new(store)
        .with_snapshots(2)
        .with_view(&balances(store), |_, account| Some(account.balance))
}

async fn deposit(accounts: &Repository<Account>, id: &str, cents: u64) {
    let mut account = accounts.load(id).await.unwrap();
    account.record(Deposited { cents });
    accounts.save(&mut account).await.unwrap();
}

/// Runs a projection up to the last event, and returns the sum of all deposits.
async fn project_total(store: &Arc<dyn Store>) -> u64 {
    let totals = View::<u64>::new("totals", store);
    let state = (Arc::clone(store), totals.clone());
    let projection =
        Projection::new("totals", store).on(move |events: Vec<Recorded<Deposited>>, checkpoint| {
            let (store, totals) = state.clone();
            async move {
                let before = totals.get("all").await?.unwrap_or(0);
                let total = before + events.iter().map(|it| it.event.cents).sum::<u64>();
                Ok(store.commit(checkpoint.item(totals.put("all", &total)?)).await?)
            }
        });
    let running = projection.start().await.unwrap();
    let last = store.events(&EventQuery::all(1).newest_first()).await.unwrap();
    timeout(TIMEOUT, totals.at_least(last[0].position)).await.unwrap().unwrap();
    running.stop(TIMEOUT).await;
    totals.get("all").await.unwrap().unwrap()
}
