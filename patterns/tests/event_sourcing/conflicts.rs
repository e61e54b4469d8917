use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use futures_util::future::{FutureExt, join_all, try_join_all};
use postrider_core::{Env, Error, ErrorKind};
use postrider_patterns::{
    Changes, Entity, HandlerError, Repository,
    event_sourcing::ConcurrencyError,
    store::{Expected, InMemoryStore, ItemChange},
};

use crate::{
    event_sourcing::{Account, AccountEvent, deposit, in_memory, withdraw},
    support::{
        SECOND,
        test_store::{Point, test_store},
    },
};

fn new_account(id: &str, cents: u64) -> Entity<Account> {
    let mut account = Entity::<Account>::new(id);
    account.record(AccountEvent::Deposited(cents));
    account
}

#[tokio::test(start_paused = true)]
async fn concurrent_updates_are_all_kept() {
    let (_, accounts) = in_memory();
    let updates = (0..100).map(|_| accounts.update("7", |account| deposit(account, 1)));
    let mut balances = try_join_all(updates).await.unwrap();
    balances.sort_unstable();
    assert!(balances.into_iter().eq(1..=100));
    let account = accounts.load("7").await.unwrap();
    assert_eq!((account.balance, account.version()), (100, 100));
}

#[tokio::test(start_paused = true)]
async fn the_second_of_two_writers_fails_with_both_versions() {
    let (_, accounts) = in_memory();
    accounts.save(&mut new_account("7", 5)).await.unwrap();
    let mut late = accounts.load("7").await.unwrap();
    for _ in 0..2 {
        accounts.update("7", |account| withdraw(account, 1)).await.unwrap();
    }
    withdraw(&mut late, 5).unwrap();
    for _ in 0..2 {
        let error = accounts.save(&mut late).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Conflict);
        let versions = ConcurrencyError { expected: 1, actual: 3 };
        assert_eq!(ConcurrencyError::find(&error), Some(&versions));
    }
    assert_eq!(accounts.load("7").await.unwrap().balance, 3);
}

#[tokio::test(start_paused = true)]
async fn a_failed_decision_saves_nothing() {
    let (store, accounts) = in_memory();
    let result = accounts.update("7", |account| {
        deposit(account, 5)?;
        withdraw(account, 6)
    });
    assert_eq!(result.await.unwrap_err().code(), "NO_MONEY");
    let account = accounts.load("7").await.unwrap();
    assert_eq!((account.balance, account.version()), (0, 0));
    assert_eq!(accounts.position("7").await.unwrap(), 0);
    accounts.update("7", |_| Ok::<_, Error>(())).await.unwrap();
    assert!(store.events(&postrider_patterns::store::EventQuery::all(1)).await.unwrap().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_permanent_conflict_ends_an_update() {
    let (store, accounts) = in_memory();
    store.commit(Changes::new().item(ItemChange::put("limit", "7", ""))).await.unwrap();
    let accounts = accounts.with_changes(|_| {
        let limit = ItemChange::put("limit", "7", "").expect(Expected::Absent);
        Ok(Changes::new().item(limit))
    });
    let start = Env::system().now();
    let error = accounts.update("7", |account| deposit(account, 1)).await.unwrap_err();
    assert!(error.message().contains("limit"), "{error}");
    assert!((4 * SECOND..=5 * SECOND).contains(&start.elapsed()));
}

#[tokio::test(start_paused = true)]
async fn one_commit_changes_several_entities() {
    let (store, accounts) = in_memory();
    accounts.save(&mut new_account("ann", 5)).await.unwrap();
    let transfer = async |cents| {
        let (mut ann, mut bob) = (accounts.load("ann").await?, accounts.load("bob").await?);
        withdraw(&mut ann, cents)?;
        deposit(&mut bob, cents)?;
        store.commit(accounts.changes(&ann)?.and(accounts.changes(&bob)?)).await?;
        // Recognises the events.
        accounts.save(&mut ann).await?;
        withdraw(&mut ann, 1)?;
        accounts.save(&mut ann).await?;
        Ok::<_, HandlerError>((ann.balance, bob.balance))
    };
    assert_eq!(transfer(3).await.unwrap(), (1, 3));
    let balances = join_all(["ann", "bob"].map(|id| accounts.load(id))).await;
    assert!(balances.into_iter().map(|account| account.unwrap().balance).eq([1, 3]));
}

#[tokio::test(start_paused = true)]
async fn a_commit_can_depend_on_an_entity_that_it_does_not_change() {
    let (store, accounts) = in_memory();
    accounts.save(&mut new_account("ann", 5)).await.unwrap();
    let ann = accounts.load("ann").await.unwrap();
    let changes = accounts.changes(&ann).unwrap().item(ItemChange::put("credit", "bob", "5"));
    store.commit(changes.clone()).await.unwrap();
    accounts.update("ann", |account| withdraw(account, 5)).await.unwrap();
    assert_eq!(store.commit(changes).await.unwrap_err().kind(), ErrorKind::Conflict);
}

/// Loses the replies to some commits, by their numbers.
fn unreliable(lost: &'static [(usize, Point)]) -> Repository<Account> {
    let commits = AtomicUsize::new(0);
    let hook = move |point| {
        let number = match point {
            Point::BeforeCommit => commits.fetch_add(1, Ordering::Relaxed) + 1,
            _ => commits.load(Ordering::Relaxed),
        };
        let is_lost = lost.contains(&(number, point));
        let unknown = || Error::new(ErrorKind::Unknown, "commit", "the connection was lost");
        async move { if is_lost { Err(unknown()) } else { Ok(()) } }.boxed()
    };
    let inner = Arc::new(InMemoryStore::new(Env::simulated(1)));
    let store = test_store(inner, hook);
    Repository::new(&store)
}

#[tokio::test(start_paused = true)]
async fn events_are_saved_once_if_the_reply_of_the_store_is_lost() {
    use Point::{AfterCommit, BeforeCommit};
    for lost in [&[(1, BeforeCommit)], &[(1, AfterCommit)]] {
        let accounts = unreliable(lost);
        accounts.update("7", |account| deposit(account, 1)).await.unwrap();
        assert_eq!(accounts.load("7").await.unwrap().version(), 1, "{lost:?}");
    }
    let accounts = unreliable(&[(1, AfterCommit), (2, BeforeCommit)]);
    let mut account = new_account("7", 1);
    assert_eq!(accounts.save(&mut account).await.unwrap_err().kind(), ErrorKind::Unknown);
    assert_eq!(account.uncommitted().len(), 1);
    accounts.save(&mut account).await.unwrap();
    assert_eq!((account.uncommitted().len(), account.version()), (0, 1));
    assert_eq!(accounts.load("7").await.unwrap().version(), 1);
}

#[test]
fn an_update_without_a_conflict_needs_no_runtime() {
    let (_, accounts) = in_memory();
    let updated = accounts.update("7", |account| deposit(account, 5)).now_or_never();
    assert_eq!(updated.unwrap().unwrap(), 5);
}
