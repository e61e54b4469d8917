//! Entities with several types and versions of events, and a projection in each condition. Each sums up the deposits.
//!
//! | projection | what the store has |
//! |---|---|
//! | `failing` | the event on which it fails |
//! | `paused` | the mark of its pause, and events that it has not handled |
//! | `rebuilding` | a rebuild that has yet to delete the rows of two views |

use std::sync::Arc;

use postrider::{
    Aggregate, Projection, Recorded, Repository, Service, Store, operations::Fleet, prelude::*,
    store::EventQuery,
};
use postrider_compat_jobs::support::{DAY, TIMEOUT, wait_until};
use serde::{Deserialize, Serialize};

use crate::{
    stalled::Stalled,
    support::{bug, soon},
};

const PROJECTIONS: [&str; 3] = ["failing", "paused", "rebuilding"];

#[derive(Serialize, Deserialize, Event)]
#[event("account.opened")]
struct Opened {
    owner: String,
}

#[derive(Serialize, Deserialize, Event)]
#[event("account.credited")]
struct Credited {
    euros: u64,
}

#[derive(Serialize, Deserialize, Event)]
#[event(
    "account.deposited",
    version = 2,
    earlier = |old: Credited| Self { cents: old.euros * 100 },
    formerly = "account.credited"
)]
struct Deposited {
    cents: u64,
}

#[derive(EventSet)]
enum AccountEvent {
    Opened(Opened),
    Deposited(Deposited),
}

/// The account of an earlier deploy.
#[derive(Default, PartialEq, Serialize, Deserialize)]
struct FirstAccount {
    owner: String,
    balance: u64,
}

impl Aggregate for FirstAccount {
    const TYPE: &'static str = "account";
    type Event = Credited;

    fn apply(&mut self, event: &Credited) {
        self.balance += event.euros;
    }
}

#[derive(Default, PartialEq, Serialize, Deserialize)]
struct Account {
    owner: String,
    balance: u64,
}

impl Aggregate for Account {
    const TYPE: &'static str = "account";
    const SNAPSHOT_VERSION: u32 = 2;
    type Event = AccountEvent;

    fn apply(&mut self, event: &AccountEvent) {
        match event {
            AccountEvent::Opened(opened) => self.owner.clone_from(&opened.owner),
            AccountEvent::Deposited(deposit) => self.balance += deposit.cents,
        }
    }
}

fn accounts(store: &Arc<dyn Store>) -> Repository<Account> {
    let balances = View::new("balances", store);
    Repository::<Account>::new(store)
        .with_snapshots(2)
        .with_view(&balances, |_, account| Some(account.balance))
}

async fn save<A: Aggregate>(repository: &Repository<A>, id: &str, event: A::Event) {
    let mut entity = repository.load(id).await.unwrap();
    entity.record(event);
    repository.save(&mut entity).await.unwrap();
}

/// Adds up the deposits in the view with its name, and fails on that of `fails_on` cents.
fn projection(store: &Arc<dyn Store>, name: &str, fails_on: Option<u64>) -> Projection {
    let state = (Arc::clone(store), View::<u64>::new(name, store));
    Projection::new(name, store).on(move |events: Vec<Recorded<Deposited>>, checkpoint| {
        let (store, view) = state.clone();
        async move {
            if events.iter().any(|it| Some(it.event.cents) == fails_on) {
                return Err(bug());
            }
            let sum: u64 = events.iter().map(|it| it.event.cents).sum();
            let row = view.change("all", |total| Ok(total.unwrap_or(0) + sum)).await?;
            Ok(store.commit(checkpoint.item(row)).await?)
        }
    })
}

async fn wait_for(store: &Arc<dyn Store>, name: &str, state: &str, position: u64) {
    wait_until(&format!("'{name}' is {state} at {position}"), async || {
        let status = Projection::status(store, name).await.unwrap();
        status.is_some_and(|it| (it.state(), it.position) == (state, position))
    })
    .await;
}

pub(crate) async fn write(post: Postrider) {
    let store = post.store().unwrap();
    let (first, accounts) =
        (Repository::<FirstAccount>::new(store).with_snapshots(1), accounts(store));
    let deposit = |cents| AccountEvent::Deposited(Deposited { cents });
    save(&first, "ann", Credited { euros: 1 }).await;
    save(&first, "bob", Credited { euros: 2 }).await;
    save(&accounts, "ann", AccountEvent::Opened(Opened { owner: "Ann".to_owned() })).await;
    save(&accounts, "erased", deposit(50_000)).await;
    accounts.erase("erased", Changes::new()).await.unwrap();
    save(&accounts, "ann", deposit(30)).await;

    let rebuilding = projection(store, "rebuilding", None).start().await.unwrap();
    wait_for(store, "rebuilding", "running", 6).await;
    rebuilding.stop(TIMEOUT).await;
    let row = View::new("extra", store).put("all", &1).unwrap();
    store.commit(Changes::new().item(row)).await.unwrap();
    let views = ["extra".to_owned()];
    Projection::rebuild(&Stalled::around(store), "rebuilding", &views).await.unwrap_err();

    let service = Service::new("bank", post.transport())
        .projection(projection(store, "failing", Some(30)))
        .projection(projection(store, "paused", None));
    let _running = service.start().await.unwrap();
    wait_for(store, "paused", "running", 6).await;
    Fleet::new(post.transport()).pause("bank", "projection paused").await.unwrap();
    wait_for(store, "paused", "paused", 6).await;
    save(&accounts, "carl", deposit(4)).await;
    wait_for(store, "failing", "failing", 5).await;
}

pub(crate) async fn resume(store: &Arc<dyn Store>) {
    assert_entities(store).await;

    // A pause lasts as long as the lease of the process that has marked it.
    const LEASE: &str = "projection_lease/paused";
    let owner = store.item(LEASE, "").await.unwrap().and_then(|it| it.owner).expect("a lease");
    store.renew(LEASE, owner, DAY).await.unwrap();
    let listed = Projection::list(store).await.unwrap();
    store.renew(LEASE, owner, Duration::ZERO).await.unwrap();
    let states: Vec<_> = listed.iter().map(|it| (it.state(), it.position, it.lag)).collect();
    assert_eq!(states, [("failing", 5, 2), ("paused", 6, 1), ("rebuilding", 0, 7)]);
    let failure = listed[0].failure.as_ref().unwrap();
    assert_eq!((failure.position, &*failure.stream, failure.version), (6, "account/ann", 3));
    assert!(failure.attempts > 0 && failure.error.contains("the deploy is bad"), "{failure:?}");

    Projection::skip_failing(store, "failing").await.unwrap();
    for (name, total) in PROJECTIONS.into_iter().zip([304, 334, 334]) {
        let running = projection(store, name, None).start().await.unwrap();
        let view = View::<u64>::new(name, store);
        soon(name, view.at_least(7)).await.unwrap();
        assert_eq!(view.get("all").await.unwrap(), Some(total), "{name}");
        running.stop(TIMEOUT).await;
    }
    assert_eq!(View::<u64>::new("extra", store).get("all").await.unwrap(), None);
}

async fn assert_entities(store: &Arc<dyn Store>) {
    let events = store.events(&EventQuery::all(10)).await.unwrap();
    let log: Vec<_> =
        events.iter().map(|it| (it.position, &*it.event_type, it.type_version)).collect();
    let expected = [
        (1, "account.credited", 1),
        (2, "account.credited", 1),
        (3, "account.opened", 1),
        (5, "postrider.erased", 1),
        (6, "account.deposited", 2),
        (7, "account.deposited", 2),
    ];
    assert_eq!(log, expected);

    // The snapshot of `bob` is that of the earlier deploy, which has counted euros.
    let accounts = accounts(store);
    for (id, state) in [("ann", ("Ann", 130)), ("bob", ("", 200)), ("erased", ("", 0))] {
        let account = accounts.load(id).await.unwrap();
        assert_eq!((&*account.owner, account.balance), state, "{id}");
    }
    assert_eq!(accounts.load_at("ann", 1).await.unwrap().balance, 100);
    assert_eq!(accounts.position("ann").await.unwrap(), 6);
    assert_eq!(View::<u64>::new("balances", store).page(1, 10).await.unwrap().items, [130, 4]);
}
