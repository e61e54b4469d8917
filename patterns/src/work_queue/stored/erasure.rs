//! Cancels and blanks the kept commands of an erased entity, and discards their dead letters.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use chrono::{DateTime, TimeDelta, Utc};
use postrider_core::{Error, ErrorKind, Result, Transport};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{
    StoredStatus,
    dispatch::Submission,
    indexes::BY_TAG,
    line::{Head, lined_envelope},
    record::Record,
    records::{Records, Versioned},
};
use crate::{
    background::repeat_on_conflict,
    dead_letters::{DeadLetterFilter, DeadLetters},
    error::{HandlerError, codes},
    message::{entity_hash, entity_of, entity_tag, normal_tag},
    store::{
        BATCH, Changes, Duty, Expected, IndexKey, Item, ItemChange, ItemQuery, Lane, Next, Range,
        Scan, Store, Tenant, change_all, decode, encode,
        kinds::{ERASED_LETTERS, ERASURE, LINE_HEAD, LINED_COMMAND, TASK, TASK_QUEUE},
    },
};

/// Lets a worker store the dead letter of a command that has just failed.
const DISCARD_DELAY: TimeDelta = TimeDelta::seconds(10);

const LEASE: Duration = Duration::from_secs(30);

/// The stored form of an item of the kind [`ERASED_LETTERS`].
#[derive(Serialize, Deserialize)]
struct Erased {
    entity: Uuid,
    at: DateTime<Utc>,
}

impl Record {
    /// Cancels the task unless it has succeeded. A running handler then cannot commit.
    fn erased(&self, now: DateTime<Utc>) -> Self {
        let ended = match self.status {
            StoredStatus::Done | StoredStatus::Duplicate | StoredStatus::Cancelled => self.clone(),
            _ => Self {
                holder: self.holder,
                has_cancellation: !self.status.is_finished(),
                ..self.with_status(StoredStatus::Cancelled, now)
            },
        };
        Self { is_erased: true, ..ended }.blanked()
    }

    pub(super) fn blanked(&self) -> Self {
        let gone = || HandlerError::rejected(codes::ERASED, "the entity of the command was erased");
        Self {
            error: (self.status == StoredStatus::Done).then(gone),
            result: None,
            excerpt: None,
            spare: None,
            copy: None,
            edit: None,
            failures: Vec::new(),
            checkpoint: None,
            tag: None,
            entity: None,
            ..self.clone()
        }
    }
}

/// The erasure of the kept commands of one entity.
pub(crate) struct CommandErasure<'a> {
    records: Records,
    entity: Uuid,
    tag: String,
    /// The ID of the task that asks for the erasure. It must be able to finish.
    caller: Option<&'a str>,
    /// The queues in which its commands may have failed.
    queues: BTreeSet<Lane>,
}

impl<'a> CommandErasure<'a> {
    pub(crate) fn new(
        store: &Arc<dyn Store>,
        entity_type: &str,
        id: &str,
        caller: Option<&'a str>,
    ) -> Self {
        Self {
            records: Records { store: Arc::clone(store), env: None },
            entity: entity_hash(entity_type, id),
            tag: entity_tag(entity_type, id),
            caller,
            queues: BTreeSet::new(),
        }
    }

    /// Cancels and blanks the commands that are stored now. Not cancellation safe, but idempotent.
    pub(crate) async fn run(&mut self) -> Result<()> {
        // The head is last, because its end would start the next one.
        while repeat_on_conflict(|| self.erase_waiting()).await? {}
        repeat_on_conflict(|| self.erase_head()).await?;
        let Self { records, entity, tag, caller, queues } = self;
        let range = Range::new(TASK, BY_TAG, IndexKey::new().name(&normal_tag(tag)));
        let mut erase = |item: &Item| {
            let Versioned { record, version } = Versioned::decode(item)?;
            if record.entity != Some(*entity) || *caller == Some(&*item.key) {
                return Ok(Changes::new());
            }
            if record.status != StoredStatus::Done {
                queues.insert(Lane::new(record.tenant.clone(), &*record.queue));
            }
            record.erased(records.now()).changes(&item.key, Some(version))
        };
        change_all(&*records.store, range.search(BATCH), &mut erase).await
    }

    /// Erases a page of the commands in the line. Returns whether more may follow.
    async fn erase_waiting(&self) -> Result<bool> {
        let store = &*self.records.store;
        let query =
            ItemQuery::new(LINED_COMMAND, BATCH).with_prefix(format!("{}/", self.entity.simple()));
        let mut scan = Scan::new(query, BATCH);
        let page = scan.next(store).await?.unwrap_or_default();
        let mut changes = Changes::new();
        for item in &page {
            let task = lined_envelope(item)?;
            let id = Submission(&task).id().to_owned();
            changes.items.push(
                ItemChange::delete(LINED_COMMAND, &*item.key)
                    .expect(Expected::Version(item.version)),
            );
            if let Some(Versioned { record, version }) = self.records.read(&id).await? {
                // No queue has its message.
                let erased =
                    Record { has_cancellation: false, ..record.erased(self.records.now()) };
                changes = changes.and(erased.changes(&id, Some(version))?);
            }
        }
        if page.is_empty() {
            return Ok(false);
        }
        store.commit(changes).await.map(|()| !scan.has_ended())
    }

    async fn erase_head(&self) -> Result<()> {
        let (store, key) = (&*self.records.store, self.entity.simple().to_string());
        let Some(item) = store.item(LINE_HEAD, &key).await? else { return Ok(()) };
        let Head { task, .. } = decode(&item.data)?;
        if self.caller == Some(&*task) {
            return Ok(());
        }
        let mut changes = Changes::new()
            .item(ItemChange::delete(LINE_HEAD, key).expect(Expected::Version(item.version)));
        if let Some(Versioned { record, version }) = self.records.read(&task).await? {
            changes = changes.and(record.erased(self.records.now()).changes(&task, Some(version))?);
        }
        store.commit(changes).await
    }

    /// Returns the changes that let the keepers discard the dead letters. `commands` are the names of the commands of its type.
    pub(crate) async fn discards(&self, commands: &BTreeSet<String>) -> Result<Changes> {
        let (store, at) = (&*self.records.store, self.records.now());
        let mut queues = self.queues.clone();
        // A dead letter outlasts its record. The queue of a kept command is named after it.
        if !commands.is_empty() {
            for item in store.items(&ItemQuery::new(TASK_QUEUE, usize::MAX)).await? {
                let (tenant, queue) = Tenant::split_item_key(&item.key);
                if commands.iter().any(|name| queue.contains(name.as_str())) {
                    queues.insert(Lane::new(tenant, queue));
                }
            }
        }
        let data = encode(&Erased { entity: self.entity, at })?;
        let discard = |lane| {
            let put =
                ItemChange::put(ERASED_LETTERS, store.env().new_id().to_string(), data.clone());
            put.in_lane(lane).due_at(at + DISCARD_DELAY)
        };
        Ok(queues.into_iter().map(discard).fold(Changes::new(), Changes::item))
    }
}

/// One round that discards the dead letters of all erased entities, with one pass of the dead letters of `queue`.
pub(super) async fn discard_letters(
    duty: &Duty<'_>,
    transport: &Arc<dyn Transport>,
    queue: &str,
) -> Result<Next> {
    let lanes = [Lane::new(Tenant::of(transport), queue)];
    let due = duty.claim(Some(&lanes), transport.env().new_id(), LEASE, 10 * BATCH).await?;
    if due.is_empty() {
        return Ok(Next::Idle);
    }
    let mut times = BTreeMap::new();
    for Erased { entity, at } in
        due.iter().filter_map(|item| duty.readable(item, decode(&item.data)))
    {
        times
            .entry(entity)
            .and_modify(|last: &mut DateTime<Utc>| *last = at.max(*last))
            .or_insert(at);
    }
    let filter = DeadLetterFilter::all().matching(move |dead| {
        let erased_at = entity_of(dead.message()).and_then(|entity| times.get(&entity));
        // A later command belongs to a new entity with the same ID.
        erased_at.is_some_and(|at| dead.message().timestamp.is_none_or(|sent| sent <= *at))
    });
    let letters = DeadLetters::of(transport, queue);
    for letters in [letters.clone(), letters.originals()] {
        match letters.discard(&filter).await {
            Ok(report) if report.coverage.is_complete() => {}
            Ok(report) => {
                return Err(Error::new(
                    ErrorKind::Unavailable,
                    "discard",
                    report.coverage.to_string(),
                ));
            }
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Unsupported) => {}
            Err(error) => return Err(error),
        }
    }
    let done = due.iter().map(|item| ItemChange::delete(ERASED_LETTERS, &*item.key));
    // No stream has this name. SQLite then empties its log, which has the letters too.
    duty.store()
        .commit(done.fold(Changes::new().erase_stream(ERASURE), Changes::item))
        .await
        .map(|()| Next::Now)
}
