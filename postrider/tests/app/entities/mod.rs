//! Commands, rows and lines of entities, on virtual time.

mod commands;
mod effects;
mod erasure;
mod fields;
mod indexes;
mod lines;
mod owners;
mod rows;
mod shortcuts;
mod transfers;
#[cfg(feature = "sealed")]
mod unique;
mod watch;

use std::sync::Arc;

use postrider::{
    Aggregate, Entity, Recorded, Store, Transport, ViewRow,
    core::Env,
    inmemory::{Broker, InMemory},
    prelude::*,
    store::InMemoryStore,
};
use serde::{Deserialize, Serialize};

const SECOND: Duration = Duration::from_secs(1);

#[derive(Debug, Serialize, Deserialize, Event)]
#[event("account.booked", key)]
struct Booked(i64);

#[derive(Default)]
struct Account(i64);

impl Aggregate for Account {
    const TYPE: &'static str = "account";
    type Event = Booked;

    fn apply(&mut self, event: &Booked) {
        self.0 += event.0;
    }
}

#[derive(Serialize, Deserialize, Command)]
#[command("book", entity = "account", reply = i64, kept)]
struct Book(i64);

fn book(account: &mut Entity<Account>, command: &Book) -> Result<i64, HandlerError> {
    if account.0 + command.0 < 0 {
        return Err(HandlerError::rejected("NO_MONEY", "the balance is too low"));
    }
    account.record(Booked(command.0));
    Ok(account.0)
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Balance {
    cents: i64,
}

impl ViewRow for Balance {
    const NAME: &'static str = "balances";
    type Entity = Account;

    fn project(row: Option<Self>, booked: &Recorded<Booked>) -> Option<Self> {
        assert_ne!(booked.event.0, 13, "an unlucky amount");
        Some(Self { cents: row.map_or(0, |row| row.cents) + booked.event.0 })
            .filter(|row| row.cents != 0)
    }
}

/// The next release, with a new type of event.
mod next {
    use super::*;

    #[derive(Serialize, Deserialize, Event)]
    #[event("account.doubled")]
    pub(super) struct Doubled;

    #[derive(EventSet)]
    pub(super) enum Change {
        Booked(Booked),
        Doubled(Doubled),
    }

    #[derive(Default)]
    pub(super) struct Account(i64);

    impl Aggregate for Account {
        const TYPE: &'static str = "account";
        type Event = Change;

        fn apply(&mut self, change: &Change) {
            self.0 += if let Change::Booked(Booked(cents)) = change { *cents } else { self.0 };
        }
    }

    pub(super) fn book(account: &mut Entity<Account>, command: &Book) -> anyhow::Result<i64> {
        account.record(Change::Booked(Booked(command.0)));
        Ok(account.0)
    }

    pub(super) async fn double(post: &Postrider, id: &str) {
        let record = |account: &mut Entity<Account>| {
            account.record(Change::Doubled(Doubled));
            Ok::<_, HandlerError>(())
        };
        post.entities::<Account>().unwrap().update(id, record).await.unwrap();
    }

    #[derive(Serialize, Deserialize)]
    pub(super) struct Balance<const V: u32> {
        pub(super) cents: i64,
    }

    impl<const V: u32> ViewRow for Balance<V> {
        const NAME: &'static str = "balances";
        const VERSION: u32 = V;
        type Entity = Account;

        fn project(row: Option<Self>, change: &Recorded<Change>) -> Option<Self> {
            let mut account = Account(row.map_or(0, |row| row.cents));
            account.apply(&change.event);
            assert!(V != 3, "a faulty version");
            Some(Self { cents: account.0 })
        }
    }
}

pub(crate) fn connect() -> Postrider {
    let env = Env::simulated(1);
    let transport: Arc<dyn Transport> =
        Arc::new(InMemory::connect_to(&Broker::new(env.clone())).unwrap());
    let store: Arc<dyn Store> = Arc::new(InMemoryStore::new(env));
    Postrider::new(&transport).with_store(&store)
}

/// Saves an event without a service.
async fn save(post: &Postrider, id: &str, cents: i64) {
    post.entities::<Account>()
        .unwrap()
        .update(id, |account| book(account, &Book(cents)))
        .await
        .unwrap();
}

async fn balances(post: &Postrider) -> Vec<(String, i64)> {
    let rows = post.rows::<Balance>().unwrap().list("", 100).await.unwrap();
    rows.into_iter().map(|(id, row)| (id, row.cents)).collect()
}

async fn count(post: &Postrider, kind: &str) -> u64 {
    post.store().unwrap().count_items(kind).await.unwrap()
}
