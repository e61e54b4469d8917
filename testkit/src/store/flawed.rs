//! Shows that the tests find typical races, with stores that each have one flaw.

use std::{
    collections::BTreeMap,
    mem,
    panic::AssertUnwindSafe,
    sync::{
        Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use futures_util::FutureExt;
use postrider_core::{Env, Error, ErrorKind, Result};
use postrider_patterns::store::{
    Changes, EventQuery, Expected, InMemoryStore, Item, ItemChange, ItemQuery, OutboxMessage,
    OutboxQuery, QueuedMessage, StoredEvent, Subscribers, Tenant, Topics, WakeUps, encode_envelope,
};
use tokio::{sync::watch, task::yield_now};
use uuid::Uuid;

use super::*;
use crate::{
    hooks::{Claim, HookedStore, Hooks},
    lock,
};

/// The position of the event that becomes visible late. Only the test of projections writes so many.
const LONG_GAP: u64 = 1_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Flaw {
    None,
    /// Each item is changed in a transaction of its own.
    SeparateTransactions,
    /// Versions are compared before the transaction.
    ComparesFirst,
    /// Changes of items do not expect a version.
    IgnoresVersions,
    /// Due items are read before the transaction that changes their owner.
    ClaimsInTwoSteps,
    /// Messages and events get their numbers before the transaction, as from a sequence of a database.
    NumbersFirst,
    /// Subscribers are notified before the transaction.
    NotifiesFirst,
}

#[derive(Debug)]
struct FlawedStore {
    flaw: Flaw,
    store: Arc<dyn Store>,
    last_id: AtomicU64,
    /// The highest position that a follower of the log has read.
    last_read: watch::Sender<u64>,
    has_long_gap: AtomicBool,
    outbox: Mutex<BTreeMap<u64, OutboxMessage>>,
    log: Mutex<BTreeMap<u64, StoredEvent>>,
    work: Subscribers,
}

impl FlawedStore {
    async fn commit_separately(&self, mut changes: Changes) -> Result<()> {
        let items = mem::take(&mut changes.items);
        self.store.commit(changes).await?;
        for item in items {
            self.store.commit(Changes::new().item(item)).await?;
            yield_now().await;
        }
        Ok(())
    }

    async fn compare_first(&self, mut changes: Changes) -> Result<()> {
        let mut is_expected = true;
        for append in &changes.appends {
            is_expected &= append.number == self.next_number(&append.journal).await?;
        }
        for change in &mut changes.items {
            let items = self.store.items(&ItemQuery::new(&change.kind, usize::MAX)).await?;
            let version = items.iter().find(|item| item.key == change.key).map(|item| item.version);
            is_expected &= match mem::replace(&mut change.expected, Expected::Any) {
                Expected::Any => true,
                Expected::Absent => version.is_none(),
                Expected::Version(expected) => version == Some(expected),
            };
        }
        if !is_expected {
            return Err(Error::new(ErrorKind::Conflict, "commit", "another version"));
        }
        yield_now().await;
        for append in &mut changes.appends {
            append.number = self.next_number(&append.journal).await?;
        }
        self.store.commit(changes).await
    }

    async fn next_number(&self, journal: &str) -> Result<u64> {
        Ok(self.store.journal(journal, 1, usize::MAX).await?.len() as u64 + 1)
    }

    async fn number_first(&self, mut changes: Changes) -> Result<()> {
        let messages = mem::take(&mut changes.messages).into_iter().map(|message| {
            let id = self.last_id.fetch_add(1, Ordering::Relaxed) + 1;
            let data = encode_envelope(&message.envelope).unwrap().into();
            (id, OutboxMessage { id, key: message.key, data })
        });
        let messages: Vec<_> = messages.collect();
        let events = changes.events.iter().map(|event| {
            let position = self.last_id.fetch_add(1, Ordering::Relaxed) + 1;
            (position, StoredEvent { position, record: event.clone() })
        });
        let events: Vec<_> = events.collect();
        for _ in 0..self.last_id.load(Ordering::Relaxed) % 5 {
            yield_now().await;
        }
        self.store.commit(changes).await?;
        // A follower that lags behind the writers would never see a short gap, so one lasts until it has been passed.
        if let Some((position, _)) = events.last().filter(|(position, _)| *position >= LONG_GAP)
            && !self.has_long_gap.swap(true, Ordering::Relaxed)
        {
            self.last_read.subscribe().wait_for(|read| read > position).await.unwrap();
        }
        lock(&self.log).extend(events);
        lock(&self.outbox).extend(messages);
        Ok(())
    }

    async fn claim_in_two_steps(
        &self,
        kind: &str,
        owner: Uuid,
        lease: Duration,
        max: usize,
    ) -> Result<Vec<Item>> {
        let mut items = self.store.items(&ItemQuery::new(kind, usize::MAX)).await?;
        let now = Env::system().timestamp();
        items.retain(|item| item.due.is_some_and(|due| due <= now));
        items.truncate(max);
        yield_now().await;
        let due = Env::system().timestamp_after(lease);
        let claim = |item: &Item| {
            ItemChange::put(kind, &*item.key, item.data.clone()).due_at(due).owned_by(owner)
        };
        let claims = items.iter().map(claim).fold(Changes::new(), Changes::item);
        self.store.commit(claims).await?;
        Ok(items)
    }
}

impl Hooks for FlawedStore {
    async fn commit(&self, _: Arc<dyn Store>, mut changes: Changes) -> Result<()> {
        match self.flaw {
            Flaw::SeparateTransactions => return self.commit_separately(changes).await,
            Flaw::ComparesFirst => return self.compare_first(changes).await,
            Flaw::NumbersFirst => return self.number_first(changes).await,
            Flaw::IgnoresVersions => {
                changes.items.iter_mut().for_each(|item| item.expected = Expected::Any);
            }
            Flaw::NotifiesFirst => {
                self.work.wake(Topics::ALL);
                yield_now().await;
            }
            Flaw::None | Flaw::ClaimsInTwoSteps => {}
        }
        self.store.commit(changes).await
    }

    async fn events(&self, _: Arc<dyn Store>, query: &EventQuery) -> Result<Vec<StoredEvent>> {
        match self.flaw {
            Flaw::NumbersFirst if query.stream.is_none() => {
                let log = lock(&self.log);
                let events = log.range(query.after + 1..).map(|(_, event)| event.clone());
                if query.newest_first {
                    return Ok(events.rev().take(query.max).collect());
                }
                let events: Vec<_> = events.take(query.max).collect();
                let last = events.last().map_or(0, |event| event.position);
                self.last_read.send_modify(|read| *read = last.max(*read));
                Ok(events)
            }
            _ => self.store.events(query).await,
        }
    }

    async fn claim(&self, store: Arc<dyn Store>, claim: Claim) -> Result<Vec<Item>> {
        match self.flaw {
            Flaw::ClaimsInTwoSteps => {
                self.claim_in_two_steps(&claim.kind, claim.owner, claim.lease, claim.max).await
            }
            _ => claim.on(&*store).await,
        }
    }

    async fn outbox(
        &self,
        store: Arc<dyn Store>,
        query: &OutboxQuery,
    ) -> Result<Vec<QueuedMessage>> {
        let queued =
            |message: &OutboxMessage| QueuedMessage::new(message.clone(), Tenant::default(), None);
        match self.flaw {
            Flaw::NumbersFirst => Ok(lock(&self.outbox).values().map(queued).collect()),
            _ => store.outbox(query).await,
        }
    }

    fn subscribe(&self, _: &dyn Store, topics: Topics) -> WakeUps {
        match self.flaw {
            Flaw::NotifiesFirst => self.work.subscribe(topics),
            _ => self.store.subscribe(topics),
        }
    }
}

struct FlawedDatabase(Arc<dyn Store>);

#[async_trait]
impl TestDatabase for FlawedDatabase {
    async fn open(&self) -> Arc<dyn Store> {
        self.0.clone()
    }
}

/// Runs a test on one thread, so that the result is the same each time.
fn passes(test: &Test, flaw: Flaw) -> bool {
    let store: Arc<dyn Store> = Arc::new(InMemoryStore::default());
    let flawed = FlawedStore {
        flaw,
        store: Arc::clone(&store),
        last_id: AtomicU64::new(0),
        last_read: watch::Sender::default(),
        has_long_gap: AtomicBool::new(false),
        outbox: Mutex::default(),
        log: Mutex::default(),
        work: Subscribers::default(),
    };
    let database = Arc::new(FlawedDatabase(HookedStore::new(&store, flawed)));
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(AssertUnwindSafe((test.run)(database)).catch_unwind()).is_ok()
}

#[test]
fn each_flaw_fails_the_tests_of_its_kind() {
    let flaws = [
        (Flaw::SeparateTransactions, "commits::applies_all_changes_or_none"),
        (Flaw::SeparateTransactions, "commits::concurrent_commits_do_not_mix"),
        (Flaw::SeparateTransactions, "commits::cancelled_commits_have_all_effects_or_none"),
        (Flaw::ComparesFirst, "commits::one_of_several_writers_appends_an_entry"),
        (Flaw::ComparesFirst, "commits::concurrent_increments_are_all_counted"),
        (
            Flaw::ComparesFirst,
            "claims::repeated_requests_are_not_handled_while_the_first_still_runs",
        ),
        (Flaw::IgnoresVersions, "claims::expired_claims_are_taken_over"),
        (Flaw::IgnoresVersions, "claims::items_are_completed_once_although_leases_expire"),
        (Flaw::ClaimsInTwoSteps, "claims::concurrent_callers_claim_different_items"),
        (Flaw::NumbersFirst, "outbox::messages_of_a_key_appear_in_order"),
        (Flaw::NumbersFirst, "events::followers_of_the_log_see_each_event_once_and_in_order"),
        (Flaw::NumbersFirst, "projections::projections_handle_each_event_once"),
        (Flaw::NotifiesFirst, "outbox::subscribers_are_notified_of_new_work"),
    ];
    for (flaw, name) in flaws {
        let test = tests().find(|test| test.name == name).expect(name);
        assert!(passes(&test, Flaw::None), "{name} fails without a flaw");
        assert!(!passes(&test, flaw), "{name} passes although the store has the flaw {flaw:?}");
    }
}
