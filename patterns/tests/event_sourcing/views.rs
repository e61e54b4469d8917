use postrider_core::ErrorKind;
use postrider_patterns::{Changes, View};

use crate::event_sourcing::{deposit, in_memory, withdraw};

#[tokio::test(start_paused = true)]
async fn rows_of_a_view_change_together_with_the_events() {
    let (store, accounts) = in_memory();
    let balances = View::<u64>::new("balances", &store);
    let accounts = accounts
        .with_view(&balances, |_id, account| (account.balance > 0).then_some(account.balance));
    accounts.update("7", |account| deposit(account, 5)).await.unwrap();
    assert_eq!(balances.get("7").await.unwrap(), Some(5));
    accounts.update("7", |account| withdraw(account, 6)).await.unwrap_err();
    assert_eq!(balances.get("7").await.unwrap(), Some(5));
    accounts.update("7", |account| withdraw(account, 5)).await.unwrap();
    assert_eq!(balances.get("7").await.unwrap(), None);
}

#[tokio::test]
async fn only_one_of_two_concurrent_changes_of_a_row_commits() {
    let (store, _) = in_memory();
    let counts = View::<u8>::new("counts", &store);
    let add = async || {
        Changes::new().item(counts.change("a", |it| Ok(it.unwrap_or(0) + 1)).await.unwrap())
    };
    for expected in [1, 2] {
        let (first, second) = (add().await, add().await);
        store.commit(first).await.unwrap();
        assert_eq!(store.commit(second).await.unwrap_err().kind(), ErrorKind::Conflict);
        assert_eq!(counts.get("a").await.unwrap(), Some(expected));
    }
}
