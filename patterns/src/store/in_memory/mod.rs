mod items;
mod outbox;

use std::{
    any::Any,
    collections::{BTreeMap, BTreeSet, HashMap},
    fmt, iter,
    ops::Bound,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use chrono::{DateTime, Utc};
use postrider_core::{Env, Result};
use uuid::Uuid;

use self::{items::Items, outbox::Outbox};
use super::{
    Backlog, Changes, EventQuery, Indexed, Item, ItemChange, ItemQuery, ItemSearch, Lane, Mark,
    OutboxQuery, Outlook, OutlookQuery, QueuedMessage, Store, StoredEvent, Subscribers, Tenant,
    Topics, WakeUps, category_of, check_stream, encode_envelope, kinds, within_bytes,
};

/// Keeps durable state in the memory of this process, for tests and simulations. It is lost when the process ends.
#[derive(Default)]
pub struct InMemoryStore {
    env: Env,
    state: Mutex<State>,
    subscribers: Subscribers,
}

#[derive(Default)]
struct State {
    events: BTreeMap<u64, StoredEvent>,
    last_position: u64,
    /// The positions of the events of each stream.
    streams: HashMap<String, Vec<u64>>,
    /// The same for each category.
    categories: HashMap<String, BTreeSet<u64>>,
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
        let mut topics = Topics::of(&changes, DateTime::<Utc>::MAX_UTC);
        // Nothing polls this store, so a duty also needs a wake-up if its work depends on another kind.
        if topics.meets(Topics::WORK | Topics::EVENTS) {
            topics |= Topics::WORK;
        }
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
        self.subscribers.wake(topics);
        Ok(())
    }

    async fn events(&self, query: &EventQuery) -> Result<Vec<StoredEvent>> {
        let state = self.state();
        let later = (Bound::Excluded(query.after), Bound::Unbounded);
        let positions: Vec<_> = match &query.stream {
            Some(stream) => {
                let stream = state.streams.get(stream).map_or(&[][..], Vec::as_slice);
                let after = usize::try_from(query.after).unwrap_or(usize::MAX).min(stream.len());
                select(stream[after..].iter(), query).collect()
            }
            None if query.categories.is_empty() => {
                select(state.events.range(later).map(|(position, _)| position), query).collect()
            }
            None => {
                let categories = query.categories.iter().filter_map(|it| state.categories.get(it));
                let all: BTreeSet<_> =
                    categories.flat_map(|it| select(it.range(later), query)).collect();
                select(all.into_iter(), query).collect()
            }
        };
        let mut fits = within_bytes(query.max_bytes);
        let events = positions.into_iter().map(|position| state.events[position].clone());
        let mut events: Vec<_> = events.take_while(|event| fits(event.data.len())).collect();
        if !query.needs_origins {
            events.iter_mut().for_each(|event| event.record.origin = None);
        }
        Ok(events)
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
            self.subscribers.wake(Topics::WORK);
        }
        Ok(())
    }

    fn subscribe(&self, topics: Topics) -> WakeUps {
        self.subscribers.subscribe(topics)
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
                query.mark.as_ref().map(|mark| state.mark(&query.kind, mark).unwrap_or(0)),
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

    async fn search(&self, search: &ItemSearch) -> Result<Vec<Indexed>> {
        let state = self.state();
        let mut fits = within_bytes(if search.needs_data { search.max_bytes } else { usize::MAX });
        let found = state.kinds.get(&search.kind).into_iter().flat_map(|it| it.search(search));
        let found = found.map(|(key, stored)| Indexed::new(key.to_vec(), stored.item.clone()));
        Ok(found.take_while(|found| fits(found.item.data.len())).collect())
    }

    async fn count_range(&self, search: &ItemSearch) -> Result<Vec<Backlog>> {
        let state = self.state();
        let found = state.kinds.get(&search.kind).into_iter().flat_map(|it| it.search(search));
        Ok(count(found.map(|(_, stored)| &stored.lane)))
    }

    async fn reassign(&self, from: &Tenant, to: &Tenant) -> Result<u64> {
        let mut state = self.state();
        let kinds = state.kinds.iter_mut();
        let kinds = kinds.filter(|(kind, _)| !from.is_none() || *kind == kinds::SAGA);
        let items: u64 = kinds.map(|(_, items)| items.reassign(from, to)).sum();
        let messages = state.outbox.reassign(from, to);
        drop(state);
        self.subscribers.wake(Topics::WORK);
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
    fn mark(&self, kind: &str, mark: &Mark) -> Option<u64> {
        match mark {
            Mark::Versions => self.kinds.get(kind).map(Items::versions),
            Mark::Item(key) => self.kinds.get(kind)?.version(key),
            Mark::NewestEvent if kind.is_empty() => self.events.keys().next_back().copied(),
            Mark::NewestEvent => self.categories.get(kind)?.last().copied(),
        }
    }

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
        for item in &changes.expected_items {
            item.check_version(
                self.kinds.get(&item.kind).and_then(|items| items.version(&item.key)),
            )?;
        }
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
            self.categories.entry(category_of(&record.stream).into()).or_default().insert(position);
            self.events.insert(position, StoredEvent { position, record });
        }
        for stream in changes.erased_streams {
            for position in self.streams.remove(&stream).unwrap_or_default() {
                self.events.remove(&position);
                self.categories.entry(category_of(&stream).into()).or_default().remove(&position);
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
