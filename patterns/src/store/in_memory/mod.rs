mod items;
mod outbox;

use std::{
    any::Any,
    collections::{BTreeMap, HashMap},
    fmt, iter,
    ops::Bound,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use chrono::{DateTime, Utc};
use postrider_core::{Env, Result};
use tokio::sync::watch;
use uuid::Uuid;

use self::{items::Items, outbox::Outbox};
use super::{
    Backlog, Changes, EventQuery, Item, ItemChange, ItemQuery, ItemSearch, Lane, OutboxQuery,
    Outlook, OutlookQuery, QueuedMessage, SagaGroup, Store, StoredEvent, Tenant, check_stream,
    encode_envelope, kinds,
};

/// Keeps durable state in the memory of this process, for tests and simulations. It is lost when the process ends.
#[derive(Default)]
pub struct InMemoryStore {
    env: Env,
    state: Mutex<State>,
    work: watch::Sender<()>,
}

#[derive(Default)]
struct State {
    events: BTreeMap<u64, StoredEvent>,
    last_position: u64,
    /// The positions of the events of each stream.
    streams: HashMap<String, Vec<u64>>,
    journals: BTreeMap<String, Vec<Bytes>>,
    kinds: BTreeMap<String, Items>,
    outbox: Outbox,
}

impl InMemoryStore {
    /// Creates an empty store with the clock of `env`, for example that of a transport. Default: the system clock.
    #[must_use]
    pub fn new(env: Env) -> Self {
        Self { env, ..Self::default() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Without `lanes`, claims in all of them.
    fn claim_due(
        &self,
        kind: &str,
        lanes: Option<&[Lane]>,
        owner: Uuid,
        lease: Duration,
        max: usize,
    ) -> Vec<Item> {
        let (now, due) = (self.env.timestamp(), self.env.timestamp_after(lease));
        let mut state = self.state();
        let Some(items) = state.kinds.get_mut(kind) else { return Vec::new() };
        let claim = |item: &mut Item| {
            (item.owner, item.due) = (Some(owner), Some(due));
            item.version += 1;
        };
        let keys = items.due_keys(lanes, now, max);
        keys.iter().filter_map(|key| items.update(key, claim)).collect()
    }
}

#[async_trait]
impl Store for InMemoryStore {
    async fn commit(&self, changes: Changes) -> Result<()> {
        let mut changes = changes.into_prepared()?;
        // Future work, too, because it may be due before the end of a `poll_interval`.
        let creates_work = changes.creates_work(DateTime::<Utc>::MAX_UTC);
        let messages = changes.messages.drain(..).map(|message| {
            Ok((message.tenant, message.key, Bytes::from(encode_envelope(&message.envelope)?)))
        });
        let messages = messages.collect::<Result<Vec<_>>>()?;
        let mut state = self.state();
        state.check_streams(&changes)?;
        state.check_journals(&changes)?;
        state.check_items(&changes)?;
        state.apply(changes, messages);
        drop(state);
        if creates_work {
            self.work.send_replace(());
        }
        Ok(())
    }

    async fn events(&self, query: &EventQuery) -> Result<Vec<StoredEvent>> {
        let state = self.state();
        let Some(stream) = &query.stream else {
            let events = state.events.range((Bound::Excluded(query.after), Bound::Unbounded));
            return Ok(select(events, query).map(|(_, event)| event.clone()).collect());
        };
        let stream = state.streams.get(stream).map_or(&[][..], Vec::as_slice);
        let after = usize::try_from(query.after).unwrap_or(usize::MAX).min(stream.len());
        let positions = select(stream[after..].iter(), query);
        Ok(positions.map(|position| state.events[position].clone()).collect())
    }

    async fn journal(&self, name: &str, from: u64, max: usize) -> Result<Vec<Bytes>> {
        let skipped = usize::try_from(from.saturating_sub(1)).unwrap_or(usize::MAX);
        let state = self.state();
        let entries = state.journals.get(name).into_iter().flatten();
        Ok(entries.skip(skipped).take(max).cloned().collect())
    }

    async fn items(&self, query: &ItemQuery) -> Result<Vec<Item>> {
        let state = self.state();
        Ok(state.kinds.get(&query.kind).map(|items| items.select(query)).unwrap_or_default())
    }

    async fn item(&self, kind: &str, key: &str) -> Result<Option<Item>> {
        // The key sorts before longer ones that begin with it.
        let first = self.items(&ItemQuery::new(kind, 1).with_prefix(key)).await?.pop();
        Ok(first.filter(|item| item.key == key))
    }

    async fn count_items(&self, kind: &str) -> Result<u64> {
        Ok(self.state().kinds.get(kind).map_or(0, |items| items.len() as u64))
    }

    async fn renew(&self, kind: &str, owner: Uuid, lease: Duration) -> Result<()> {
        let due = self.env.timestamp_after(lease);
        let mut state = self.state();
        let Some(items) = state.kinds.get_mut(kind) else { return Ok(()) };
        items.renew(owner, due);
        if lease.is_zero() {
            self.work.send_replace(());
        }
        Ok(())
    }

    fn subscribe(&self) -> watch::Receiver<()> {
        self.work.subscribe()
    }

    /// The exact time, so that tests on virtual time do not poll for weeks.
    fn poll_interval(&self, kind: &str) -> Duration {
        let now = self.env.timestamp();
        let next = self.state().kinds.get(kind).and_then(|items| items.next_due(now));
        next.map_or(Duration::MAX, |due| (due - now).to_std().unwrap_or_default())
    }

    async fn outlook(&self, queries: &[OutlookQuery]) -> Result<Vec<Outlook>> {
        let (state, now) = (self.state(), self.env.timestamp());
        let answer = |query: &OutlookQuery| {
            let has_messages =
                query.kind == kinds::OUTBOX && state.outbox.tenants().next().is_some();
            let items = state.kinds.get(&query.kind);
            Outlook::new(
                has_messages || items.is_some_and(|it| it.len() > 0),
                has_messages || items.is_some_and(|it| it.has_due(now)),
                query.sums_versions.then(|| items.map_or(0, Items::versions)),
            )
        };
        Ok(queries.iter().map(answer).collect())
    }

    fn env(&self) -> Env {
        self.env.clone()
    }

    fn timestamp(&self) -> DateTime<Utc> {
        self.env.timestamp()
    }

    fn clock(&self) -> Option<DateTime<Utc>> {
        None
    }

    fn last_disk_full(&self) -> Option<DateTime<Utc>> {
        None
    }

    fn obstacle(&self) -> Option<String> {
        None
    }

    fn refusal_timeout(&self) -> Option<Duration> {
        None
    }

    fn stalled_for(&self, _recovery: Duration) -> Duration {
        Duration::ZERO
    }

    fn backend(&self) -> Option<&dyn Any> {
        None
    }

    async fn outbox(&self, query: &OutboxQuery) -> Result<Vec<QueuedMessage>> {
        Ok(self.state().outbox.select(query))
    }

    async fn claim_in(
        &self,
        kind: &str,
        lanes: Option<&[Lane]>,
        owner: Uuid,
        lease: Duration,
        max: usize,
    ) -> Result<Vec<Item>> {
        Ok(self.claim_due(kind, lanes, owner, lease, max))
    }

    async fn lane(&self, kind: &str, key: &str) -> Result<Lane> {
        Ok(self.state().kinds.get(kind).and_then(|items| items.lane(key)).unwrap_or_default())
    }

    async fn backlog(&self, kind: &str) -> Result<Vec<Backlog>> {
        let state = self.state();
        let lanes: Vec<Lane> = if kind == kinds::OUTBOX {
            state.outbox.tenants().map(|tenant| Lane::new(tenant.clone(), "")).collect()
        } else {
            state.kinds.get(kind).into_iter().flat_map(Items::lanes).cloned().collect()
        };
        Ok(count(lanes.iter()))
    }

    async fn backlog_up_to(&self, kind: &str, max: u64) -> Result<Vec<Backlog>> {
        let lanes = self.backlog(kind).await?.into_iter();
        Ok(lanes.map(|it| Backlog::new(it.lane, it.count.min(max))).collect())
    }

    async fn search(&self, search: &ItemSearch) -> Result<Option<Vec<Item>>> {
        Ok(Some(
            self.state().kinds.get(search.kind).map(|it| it.search(search)).unwrap_or_default(),
        ))
    }

    async fn count_sagas(&self, kind: &str, group: SagaGroup) -> Result<Vec<Backlog>> {
        Ok(count(self.state().kinds.get(kind).into_iter().flat_map(|items| items.lanes_in(group))))
    }

    async fn reassign(&self, from: &Tenant, to: &Tenant) -> Result<u64> {
        let mut state = self.state();
        let kinds = state.kinds.iter_mut();
        let kinds = kinds.filter(|(kind, _)| !from.is_none() || *kind == kinds::SAGA);
        let items: u64 = kinds.map(|(_, items)| items.reassign(from, to)).sum();
        let messages = state.outbox.reassign(from, to);
        drop(state);
        self.work.send_replace(());
        Ok(items + messages)
    }
}

fn count<'a>(lanes: impl Iterator<Item = &'a Lane>) -> Vec<Backlog> {
    let mut counts = BTreeMap::<&Lane, u64>::new();
    for lane in lanes {
        *counts.entry(lane).or_default() += 1;
    }
    counts.into_iter().map(|(lane, count)| Backlog::new(lane.clone(), count)).collect()
}

/// Returns the selected number of events, from the selected end.
fn select<T>(
    mut events: impl DoubleEndedIterator<Item = T>,
    query: &EventQuery,
) -> impl Iterator<Item = T> {
    let newest_first = query.newest_first;
    iter::from_fn(move || if newest_first { events.next_back() } else { events.next() })
        .take(query.max)
}

impl State {
    fn check_streams(&self, changes: &Changes) -> Result<()> {
        let version = |stream: &str| self.streams.get(stream).map_or(0, Vec::len) as u64;
        for (stream, expected) in &changes.expected_streams {
            check_stream(stream, Some(*expected), version(stream))?;
        }
        let mut last = HashMap::new();
        for event in &changes.events {
            let last = last.entry(&event.stream).or_insert_with(|| version(&event.stream));
            event.check_version(*last)?;
            *last += 1;
        }
        Ok(())
    }

    fn check_journals(&self, changes: &Changes) -> Result<()> {
        let mut next = BTreeMap::new();
        for append in &changes.appends {
            let journal = append.journal.as_str();
            let next = next.entry(journal).or_insert_with(|| {
                self.journals.get(journal).map_or(1, |entries| entries.len() as u64 + 1)
            });
            append.check_number(*next)?;
            *next += 1;
        }
        Ok(())
    }

    fn check_items(&self, changes: &Changes) -> Result<()> {
        let mut versions = BTreeMap::new();
        for change in &changes.items {
            let ItemChange { kind, key, data, .. } = change;
            let version =
                versions.entry((kind, key)).or_insert_with(|| self.kinds.get(kind)?.version(key));
            change.check_version(*version)?;
            *version = data.is_some().then(|| version.unwrap_or(0) + 1);
        }
        Ok(())
    }

    /// The changes must have been checked. `messages` are their tenants, keys and encoded messages.
    fn apply(&mut self, changes: Changes, messages: Vec<(Tenant, String, Bytes)>) {
        for record in changes.events {
            self.last_position += 1;
            let position = self.last_position;
            self.streams.entry(record.stream.clone()).or_default().push(position);
            self.events.insert(position, StoredEvent { position, record });
        }
        for stream in changes.erased_streams {
            for position in self.streams.remove(&stream).unwrap_or_default() {
                self.events.remove(&position);
            }
        }
        for append in changes.appends {
            self.journals.entry(append.journal).or_default().push(append.data);
        }
        for journal in changes.deleted_journals {
            self.journals.remove(&journal);
        }
        for change in changes.items {
            self.kinds.entry(change.kind.clone()).or_default().apply(change);
        }
        for (tenant, key, data) in messages {
            self.outbox.push(tenant, key, data);
        }
        for id in changes.published {
            self.outbox.remove(id);
        }
    }
}

impl fmt::Debug for InMemoryStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("InMemoryStore").field("env", &self.env).finish_non_exhaustive()
    }
}
