//! One saga in a store in memory, with the real client. It answers the needs that only concern the store.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use chrono::{DateTime, Utc};
use postrider_core::{Env, Result};
use serde_json::Value;
use uuid::Uuid;

use crate::{
    saga::{
        JournalEntry, SagaClient, SagaFunction, SagaInfo, SagaStatus, StepId,
        engine::{CaughtUp, Encoder, Engine, Need, Resumed, Room, Surroundings, Terms, Trigger},
        format::{End, Route, UNFINISHED, unstarted},
    },
    store::{Changes, InMemoryStore, Item, ItemChange, Store, Tenant},
};

pub(super) const ID: &str = "saga";

pub(super) struct Bench {
    pub(super) env: Env,
    pub(super) client: SagaClient,
    store: Arc<dyn Store>,
    hold_time: Duration,
    /// The steps for which a commit has cancelled the child.
    pub(super) cancelled_children: BTreeSet<StepId>,
}

struct NoMessages;

impl Encoder for NoMessages {
    fn message(&self, _: &Route, _: String, _: &Value, _: &crate::Context) -> Result<Changes> {
        unreachable!("these sagas have no tasks or events")
    }

    fn status_event(&self, _: SagaStatus, _: &SagaInfo) -> Result<Changes> {
        Ok(Changes::new())
    }
}

impl Bench {
    /// Stores a saga that has the seed as its input.
    pub(super) async fn new(seed: u64, hold_time: Duration) -> Self {
        let env = Env::simulated(seed);
        let store: Arc<dyn Store> = Arc::new(InMemoryStore::new(env.clone()));
        let info = unstarted::of_client(ID, "program", seed.into(), Default::default(), &env);
        store.commit(unstarted::changes(&info, &Tenant::default(), env.timestamp())).await.unwrap();
        Self {
            env,
            client: SagaClient::new(&store),
            store,
            hold_time,
            cancelled_children: BTreeSet::new(),
        }
    }

    pub(super) fn now(&self) -> DateTime<Utc> {
        self.env.timestamp()
    }

    /// Returns `None` after the end of the saga.
    pub(super) async fn item(&self) -> Option<Item> {
        self.store.item(UNFINISHED, ID).await.unwrap()
    }

    pub(super) async fn info(&self) -> SagaInfo {
        self.client.status(ID).await.unwrap().unwrap()
    }

    pub(super) async fn journal(&self) -> Vec<JournalEntry> {
        self.client.history(ID).await.unwrap()
    }

    /// Claims the saga, whether it is due or not.
    pub(super) async fn load(&self, function: &SagaFunction) -> Resumed {
        let item = self.item().await.unwrap();
        let claim =
            ItemChange::put(UNFINISHED, ID, item.data).owned_by(Uuid::nil()).due_at(self.now());
        self.store.commit(Changes::new().item(claim)).await.unwrap();
        let journal = self.journal().await;
        Engine::resume(
            &self.info().await,
            item.version + 1,
            Some(function),
            &journal,
            self.hold_time,
            self.now(),
        )
    }

    pub(super) fn next(&self, saga: &mut Engine) -> Need {
        saga.next(&Surroundings {
            now: self.now(),
            room: Room { max: 10, used: 1, lent: 0 },
            is_stopping: false,
            waits: &BTreeMap::new(),
            check: &|_| Ok(()),
        })
    }

    pub(super) async fn commit(&mut self, saga: &Engine) -> Result<()> {
        let changes = saga.changes(&Terms {
            owner: Uuid::nil(),
            tenant: &Tenant::default(),
            env: &self.env,
            lease: Duration::from_secs(10),
            retention: Duration::from_secs(60),
            taken: &BTreeSet::new(),
            encoder: &NoMessages,
        })?;
        let keys = changes.items.iter().filter_map(|item| item.key.strip_prefix("recall/"));
        let cancelled: Vec<StepId> =
            keys.map(|key| key.split_once('/').unwrap().1.parse().unwrap()).collect();
        self.store.commit(changes).await?;
        self.cancelled_children.extend(cancelled);
        Ok(())
    }

    pub(super) async fn notify(&self, saga: &mut Engine) {
        let version = self.item().await.unwrap().version;
        saga.handle(Trigger::StateRead(Box::new(self.info().await), version), self.now());
    }

    /// Returns the need if it cannot answer it.
    pub(super) async fn answer(&mut self, saga: &mut Engine, need: Need) -> Option<Need> {
        let now = self.now();
        match need {
            Need::Commit { .. } | Need::ReportFailures => match self.commit(saga).await {
                Ok(()) => saga.handle(Trigger::Stored, now),
                Err(error) => saga.handle(Trigger::NotStored(&error), now),
            },
            Need::ReadState => self.notify(saga).await,
            Need::CatchUp(until, _) => {
                saga.handle(
                    Trigger::CaughtUp(CaughtUp { until: until.max(now), has_more_signals: false }),
                    now,
                );
                self.notify(saga).await;
            }
            Need::SearchOtherWait => saga.handle(Trigger::OtherWaitSearched(Some(false)), now),
            other => return Some(other),
        }
        None
    }

    /// Delivers the end of a child.
    pub(super) async fn deliver(&self, step: StepId, end: End) {
        let mut open = self.client.open(ID).await.unwrap().unwrap();
        open.info.add_end(step, end);
        self.client.save(open, Changes::new()).await.unwrap();
    }
}
