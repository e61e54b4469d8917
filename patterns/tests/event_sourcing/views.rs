use postrider_patterns::View;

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
