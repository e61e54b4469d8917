use postrider_patterns::{
    Aggregate, Changes, Repository,
    store::{ItemChange, ItemQuery},
};
use serde::{Deserialize, Serialize};

use crate::event_sourcing::{Account, AccountEvent, deposit, in_memory};

/// An account with another meaning of its events.
#[derive(Default, PartialEq, Serialize, Deserialize)]
struct Deposits {
    balance: u64,
}

impl Aggregate for Deposits {
    const TYPE: &'static str = Account::TYPE;
    const SNAPSHOT_VERSION: u32 = 2;
    type Event = AccountEvent;

    fn apply(&mut self, _: &AccountEvent) {
        self.balance += 1;
    }
}

#[tokio::test(start_paused = true)]
async fn snapshots_replace_earlier_events() {
    let (store, accounts) = in_memory();
    let accounts = accounts.with_snapshots(3);
    let snapshot = async |stream| {
        let items = store.items(&ItemQuery::new("snapshot", 1).with_prefix(stream)).await.unwrap();
        items.into_iter().next()
    };
    for expected in [None, None, Some(1), Some(1), Some(1), Some(2)] {
        accounts.update("7", |account| deposit(account, 1)).await.unwrap();
        assert_eq!(snapshot("account/7").await.map(|item| item.version), expected);
    }
    let three_deposits = |account: &mut _| (0..3).try_for_each(|_| deposit(account, 10).map(drop));
    accounts.update("70", three_deposits).await.unwrap();

    // Another balance shows that the snapshot is used.
    let mut changed = snapshot("account/7").await.unwrap().data.to_vec();
    let balance = changed.windows(7).position(|name| name == b"balance").unwrap() + 7;
    changed[balance] = 30;
    store
        .commit(Changes::new().item(ItemChange::put("snapshot", "account/7", changed)))
        .await
        .unwrap();
    let account = accounts.load("7").await.unwrap();
    assert_eq!((account.balance, account.version()), (30, 6));
    assert_eq!(accounts.load_at("7", 4).await.unwrap().balance, 4);

    // The first snapshot with this prefix belongs to another account.
    store.commit(Changes::new().item(ItemChange::delete("snapshot", "account/7"))).await.unwrap();
    assert_eq!(accounts.load("7").await.unwrap().balance, 6);
}

#[tokio::test(start_paused = true)]
async fn outdated_and_unreadable_snapshots_are_ignored() {
    let (store, accounts) = in_memory();
    let accounts = accounts.with_snapshots(1);
    accounts.update("7", |account| deposit(account, 5)).await.unwrap();
    let deposits = Repository::<Deposits>::new(&store).with_snapshots(1);
    assert_eq!(deposits.load("7").await.unwrap().balance, 1);
    for unreadable in ["", "{}", "\u{1}"] {
        let snapshot = ItemChange::put("snapshot", "account/7", unreadable);
        store.commit(Changes::new().item(snapshot)).await.unwrap();
        assert_eq!(accounts.load("7").await.unwrap().balance, 5);
    }
}

#[tokio::test]
async fn loads_several_pages_of_events_after_a_snapshot() {
    let (_, accounts) = in_memory();
    let with_snapshots = accounts.clone().with_snapshots(1);
    with_snapshots.update("7", |account| deposit(account, 1)).await.unwrap();
    let many = |account: &mut _| (0..2_100).try_for_each(|_| deposit(account, 1).map(drop));
    accounts.update("7", many).await.unwrap();
    assert_eq!(with_snapshots.load("7").await.unwrap().balance, 2_101);
}
