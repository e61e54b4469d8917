//! Cached answers, snapshots and rows that must not outlive their events, and the waits for rows.

use std::{
    collections::HashSet,
    future::ready,
    sync::atomic::{AtomicBool, Ordering::SeqCst},
    time::Duration,
};

use postrider_core::{Env, Error, ErrorKind};
use postrider_patterns::{
    Aggregate, CallOptions, Entity, Event, HandlerError, Projection, QueryBus, QueryCache,
    Repository, RpcServer, Store, View,
    store::{Subscribers, Topics, WakeUps},
};
use postrider_testkit::hooks::{Call, HookedStore, Hooks};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::{AccountEvent, GetBalance, cached_balance, in_memory, pay_in, sum_deposits};
use crate::support::{Log, SECOND, record_warnings};

/// The store as another process sees it: without notifications.
#[derive(Debug, Default)]
struct Remote {
    is_down: AtomicBool,
    latency: Duration,
}

impl Hooks for Remote {
    async fn before(&self, _: Call<'_>) -> Result<(), Error> {
        if !self.latency.is_zero() {
            sleep(self.latency).await;
        }
        match self.is_down.load(SeqCst) {
            true => Err(Error::new(ErrorKind::Unavailable, "read", "down")),
            false => Ok(()),
        }
    }

    fn subscribe(&self, _: &dyn Store, topics: Topics) -> WakeUps {
        Subscribers::default().subscribe(topics)
    }
}

#[tokio::test(start_paused = true)]
async fn a_cache_shows_the_commits_of_other_processes_and_fails_during_an_outage() {
    let (store, accounts) = in_memory();
    let link = HookedStore::new(&store, Remote::default());
    let cache = QueryCache::new(&(link.clone() as _)).await.unwrap();
    let lenient = cache.clone().allow_stale();
    for balance in 1..=2 {
        pay_in(&accounts, "7", 1).await;
        assert_eq!(cached_balance(&cache, &accounts, "7").await, balance);

        link.is_down.store(true, SeqCst);
        let query = GetBalance("7".into());
        let load = |_| ready(Err(HandlerError::transient("not loaded")));
        assert!(cache.get(&query, ["account/7"], load).await.unwrap_err().is_outage());
        assert_eq!(lenient.get(&query, ["account/7"], load).await.unwrap(), balance);
        link.is_down.store(false, SeqCst);
    }
}

#[tokio::test(start_paused = true)]
async fn a_cache_takes_no_backlog_of_events_for_an_outage() {
    let (store, accounts) = in_memory();
    let link = HookedStore::new(&store, Remote { latency: SECOND * 3 / 4, ..Remote::default() });
    let cache = QueryCache::new(&(link as _)).await.unwrap();
    assert_eq!(cached_balance(&cache, &accounts, "7").await, 0);
    let mut other = accounts.load("8").await.unwrap();
    (0..10_000).for_each(|_| other.record(AccountEvent::Deposited(1)));
    accounts.save(&mut other).await.unwrap();
    pay_in(&accounts, "7", 1).await;
    let start = Env::system().now();
    assert_eq!(cached_balance(&cache, &accounts, "7").await, 1);
    assert!(start.elapsed() < 6 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn a_rebuild_drops_the_cached_answers() {
    let (store, accounts) = in_memory();
    let (projection, deposits) = sum_deposits(&store, async |_| Ok(()));
    let (_running, cache) =
        (projection.start().await.unwrap(), QueryCache::new(&store).await.unwrap());
    pay_in(&accounts, "7", 5).await;
    deposits.at_least(1).await.unwrap();
    let wrong = postrider_patterns::Changes::new().item(deposits.put("7", &0).unwrap());
    store.commit(wrong).await.unwrap();
    let load = async |position| {
        deposits.at_least(position).await?;
        Ok(deposits.get("7").await?.unwrap())
    };
    let query = GetBalance("7".into());
    assert_eq!(cache.get(&query, ["account/7"], load).await.unwrap(), 0);
    Projection::rebuild(&store, "deposits", &[]).await.unwrap();
    sleep(SECOND).await;
    assert_eq!(cache.get(&query, ["account/7"], load).await.unwrap(), 5);
}

/// A later state of the account, whose author has forgotten `SNAPSHOT_VERSION`.
#[derive(Default, PartialEq, Serialize, Deserialize)]
struct Counted {
    balance: u64,
    #[serde(default)]
    amounts: HashSet<u64>,
}

impl Aggregate for Counted {
    const TYPE: &'static str = "account";
    type Event = AccountEvent;

    fn apply(&mut self, event: &AccountEvent) {
        let AccountEvent::Deposited(cents) = *event else { return };
        self.balance += cents;
        self.amounts.insert(cents);
    }
}

fn record<A: Aggregate>(
    event: impl Fn() -> A::Event,
) -> impl Fn(&mut Entity<A>) -> Result<(), Error> {
    move |entity| {
        entity.record(event());
        Ok(())
    }
}

#[tokio::test]
async fn a_snapshot_of_another_type_is_ignored_and_replaced() {
    let (store, accounts) = in_memory();
    let old = accounts.with_snapshots(20);
    for cents in 1..=20 {
        pay_in(&old, "7", cents).await;
    }
    let new = Repository::<Counted>::new(&store).with_snapshots(20);
    assert_eq!(new.load("7").await.unwrap().amounts.len(), 20);
    new.update("7", record(|| AccountEvent::Deposited(21))).await.unwrap();
    assert_eq!(new.load("7").await.unwrap().amounts.len(), 21);
    assert_eq!(store.item("snapshot", "account/7").await.unwrap().unwrap().version, 2);
}

/// The next version of [`AccountEvent`], in a unit that the old release does not know.
#[derive(Serialize, Deserialize)]
enum InEuros {
    Deposited(u64),
    Frozen,
}

impl Event for InEuros {
    const TYPE: &'static str = "account.changed";
    const VERSION: u32 = 2;
}

#[derive(Default, PartialEq, Serialize, Deserialize)]
struct Converting {
    balance: u64,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_frozen: bool,
}

impl Aggregate for Converting {
    const TYPE: &'static str = "account";
    type Event = InEuros;

    fn apply(&mut self, event: &InEuros) {
        match event {
            InEuros::Deposited(euros) => self.balance += euros * 100,
            InEuros::Frozen => self.is_frozen = true,
        }
    }
}

#[tokio::test]
async fn a_snapshot_lacks_a_new_field_although_that_is_not_written_while_empty() {
    #[derive(Default, PartialEq, Serialize, Deserialize)]
    struct Sparse {
        balance: u64,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        large: Vec<u64>,
        #[serde(skip)]
        applied: u64,
    }

    impl Aggregate for Sparse {
        const TYPE: &'static str = "account";
        type Event = AccountEvent;

        fn apply(&mut self, event: &AccountEvent) {
            self.large.extend(matches!(event, AccountEvent::Deposited(100)).then_some(100));
            self.applied += 1;
        }
    }

    let (store, accounts) = in_memory();
    pay_in(&accounts.with_snapshots(1), "old", 100).await;
    let new = Repository::<Sparse>::new(&store).with_snapshots(1);
    assert_eq!(new.load("old").await.unwrap().large, [100]);
    new.update("new", record(|| AccountEvent::Deposited(1))).await.unwrap();
    assert_eq!(new.load("new").await.unwrap().applied, 1, "a snapshot has lost the skipped field");
}

#[tokio::test]
async fn a_state_from_an_unknown_version_is_no_snapshot() {
    let (store, accounts) = in_memory();
    let new = Repository::<Converting>::new(&store).with_snapshots(2);
    new.update("7", record(|| InEuros::Deposited(1))).await.unwrap();
    pay_in(&accounts.strict_versions(false).with_snapshots(2), "7", 0).await;
    assert_eq!(new.strict_versions(false).load("7").await.unwrap().balance, 100);
}

#[tokio::test]
async fn a_snapshot_of_another_type_excuses_no_unreadable_event() {
    let (store, accounts) = in_memory();
    let new = Repository::<Converting>::new(&store).with_snapshots(2);
    new.update("7", record(|| InEuros::Deposited(1))).await.unwrap();
    new.update("7", record(|| InEuros::Frozen)).await.unwrap();
    let error = accounts.with_snapshots(2).load("7").await.unwrap_err();
    assert!(error.to_string().contains("cannot be decoded"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn an_erasure_lets_projections_see_the_last_events_or_names_them() {
    for (delay, is_seen) in [(SECOND, true), (30 * SECOND, false)] {
        let (store, accounts) = in_memory();
        let slow = move |_| futures_util::FutureExt::map(sleep(delay), Ok);
        let (projection, deposits) = sum_deposits(&store, slow);
        let _running = projection.start().await.unwrap();
        pay_in(&accounts, "7", 1).await;
        sleep(SECOND / 2).await;
        pay_in(&accounts, "7", 2).await;
        let (warnings, _guard) = record_warnings();
        accounts.erase("7", postrider_patterns::Changes::new()).await.unwrap();
        deposits.at_least(3).await.unwrap();
        assert_eq!(deposits.get("7").await.unwrap() == Some(3), is_seen);
        assert_eq!(warnings.items().concat().contains("deposits"), !is_seen, "{warnings:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_query_stops_waiting_for_a_projection_at_its_deadline() {
    let (store, accounts) = in_memory();
    let (projection, deposits) = sum_deposits(&store, async |_| Err(HandlerError::internal("bad")));
    let _running = projection.start().await.unwrap();
    pay_in(&accounts, "7", 1).await;
    let (cache, ended) = (QueryCache::new(&store).await.unwrap(), Log::default());
    let state = (deposits, cache, ended.clone());
    let handler = move |query: GetBalance, _| {
        let (deposits, cache, ended): (View<u64>, _, _) = state.clone();
        async move {
            let start = Env::system().now();
            let load = async |position| Ok(deposits.at_least(position).await.map(|()| 1)?);
            let answer = cache.get(&query, ["account/7"], load).await;
            ended.push((start.elapsed() + SECOND / 2).as_secs());
            answer
        }
    };
    let transport = postrider::connect("memory://").await.unwrap();
    let queries = RpcServer::queries("bank").method(handler.clone());
    let starts = [queries, RpcServer::commands("bank").method(handler)]
        .map(|server| server.start(&transport));
    let _servers = futures_util::future::try_join_all(starts).await.unwrap();
    let within = |seconds| CallOptions::default().with_timeout(Duration::from_secs(seconds));
    let (bus, query) = (QueryBus::new(&transport).await.unwrap(), GetBalance("7".into()));
    let ask = |seconds| bus.ask_with(&query, within(seconds));
    futures_util::future::join_all([ask(10), ask(20), ask(5)]).await;
    let commands = postrider_patterns::CommandBus::new(&transport).await.unwrap();
    commands.send_with("7", &query, &(), within(1)).await.unwrap_err();
    sleep(60 * SECOND).await;
    assert_eq!(ended.items(), [5, 10, 20]);
}
