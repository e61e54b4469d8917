//! Reads that race with their projection.

use std::sync::Arc;

use postrider_core::Result;
use postrider_patterns::{
    Projection, Recorded, Store,
    event_sourcing::{Rows, ViewRow},
};
use postrider_testkit::hooks::{Call, HookedStore, Hooks};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::{Account, AccountEvent, deposit, in_memory, withdraw};
use crate::support::SECOND;

/// An empty account has none.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Balance(i64);

impl ViewRow for Balance {
    const NAME: &'static str = "balances";
    type Entity = Account;

    fn project(row: Option<Self>, changed: &Recorded<AccountEvent>) -> Option<Self> {
        let change = match changed.event {
            AccountEvent::Deposited(cents) => cents.cast_signed(),
            AccountEvent::Withdrawn(cents) => -cents.cast_signed(),
        };
        Some(Self(row.map_or(0, |row| row.0) + change)).filter(|row| row.0 != 0)
    }
}

#[derive(Debug)]
struct SlowRows;

impl Hooks for SlowRows {
    async fn before(&self, call: Call<'_>) -> Result<()> {
        if call.kind.starts_with("view/") {
            sleep(2 * SECOND).await;
        }
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn an_event_that_deletes_a_row_during_a_read_counts_once() {
    let (store, accounts) = in_memory();
    let _running = Projection::of_rows::<Balance>(&store).unwrap().start().await.unwrap();
    accounts.update("7", |account| deposit(account, 5)).await.unwrap();
    sleep(SECOND).await;

    let slow: Arc<dyn Store> = HookedStore::new(&store, SlowRows);
    let rows = Rows::<Balance>::new(&slow);
    let emptying = async {
        sleep(SECOND).await;
        accounts.update("7", |account| withdraw(account, 5)).await.unwrap();
    };
    assert_eq!(tokio::join!(rows.get("7"), emptying).0.unwrap(), None);
}
