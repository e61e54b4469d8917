//! The duty that publishes the next command of each line. Any number of relays can run it, for all tenants.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use chrono::TimeDelta;
use futures_util::future::join_all;
use postrider_core::{Address, Env, Envelope, Error, ErrorKind, Result};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::{HOLDING, Head, check_at, check_key, check_now, lined_envelope, place_of};
use crate::{
    background::Conflicts,
    store::{
        BATCH, Changes, Duty, Expected, Item, ItemChange, ItemQuery, Lane, Next, Store, Tenant,
        decode, decode_envelope, encode, encode_envelope,
        kinds::{LINE_CHECK, LINE_HEAD, LINED_COMMAND},
    },
    work_queue::stored::{
        StoredStatus,
        dispatch::Submission,
        marks,
        merger::rest_after,
        record::Record,
        records::{Records, Versioned},
    },
};

const LEASE: Duration = Duration::from_secs(10);

/// A head that takes this long is a problem, if it has started or others wait for it.
const PATIENCE: TimeDelta = TimeDelta::minutes(1);

/// The pauses between the checks of a head double within these limits. The checks find a head that is late, or whose end was not
/// reported.
const MIN_PAUSE: TimeDelta = TimeDelta::seconds(4);
const MAX_PAUSE: TimeDelta = TimeDelta::minutes(15);

/// A redriven command waits this long for earlier ones of the same redrive, which other workers may have received.
const GATHERING: TimeDelta = TimeDelta::seconds(2);

pub(crate) struct Lines {
    records: Records,
}

impl Lines {
    pub(crate) fn new(store: &Arc<dyn Store>, env: &Env) -> Self {
        Self { records: Records::new(store, env) }
    }

    fn store(&self) -> &dyn Store {
        &*self.records.store
    }

    /// Runs until it is dropped.
    pub(crate) async fn run(&self) {
        let duty = Duty::new(&self.records.store, LINE_CHECK).prompt();
        duty.run(&CancellationToken::new(), || self.round(&duty)).await;
    }

    async fn round(&self, duty: &Duty<'_>) -> Result<Next> {
        let env = self.store().env();
        let began = env.now();
        // Most programs have no lines, and a claim would be a write after each of their commits.
        if self.store().items(&ItemQuery::new(LINE_CHECK, 1)).await?.is_empty() {
            rest_after(began).await;
            return Ok(Next::Idle);
        }
        let due = duty.claim(None, env.new_id(), LEASE, BATCH).await?;
        let next = Next::now_if(due.len() == BATCH);
        let mut lines = BTreeMap::<Uuid, Vec<String>>::new();
        for check in due {
            let line = check.key.split('/').next().and_then(|line| line.parse().ok());
            let line = line
                .ok_or_else(|| Error::new(ErrorKind::Invalid, "decode", "the key names no line"));
            if let Some(line) = duty.readable(&check, line) {
                lines.entry(line).or_default().push(check.key);
            }
        }
        let advances = lines.iter().map(|(line, checks)| async move {
            match self.advance(*line, checks).await {
                // One line must not delay the others.
                Err(error) if error.kind() == ErrorKind::Invalid => {
                    checks.iter().for_each(|check| duty.unreadable(check, &error));
                    Ok(())
                }
                advanced => advanced,
            }
        });
        join_all(advances).await.into_iter().collect::<Result<()>>().map(|()| next)
    }

    /// Makes one step, and deletes the `checks` that have asked for it.
    async fn advance(&self, line: Uuid, checks: &[String]) -> Result<()> {
        let mut conflicts = Conflicts::new();
        loop {
            let changes = self.next_changes(line).await?;
            let is_unchanged = |key: &&String| changes.items.iter().all(|item| item.key != **key);
            let done =
                checks.iter().filter(is_unchanged).map(|key| ItemChange::delete(LINE_CHECK, key));
            let done = done.fold(Changes::new(), Changes::item);
            match self.store().commit(changes.and(done)).await {
                Err(error) if error.kind() == ErrorKind::Conflict => {
                    sleep(conflicts.next_delay(&self.store().env()).ok_or(error)?).await;
                }
                committed => return committed,
            }
        }
    }

    /// They leave a check unless the line is empty.
    ///
    /// The version of the head begins again in each life of a line. So each change also expects the version of an item with a key
    /// that is never used again: the check of the head, or the first command.
    async fn next_changes(&self, line: Uuid) -> Result<Changes> {
        let key = line.simple().to_string();
        let first = ItemQuery::new(LINED_COMMAND, 1).with_prefix(format!("{key}/"));
        let (head, mut first) =
            tokio::try_join!(self.store().item(LINE_HEAD, &key), self.store().items(&first))?;
        let mut changes = Changes::new();
        if let Some(item) = &head {
            let head: Head = decode(&item.data)?;
            // Before the record, because the end of the task changes both.
            let check_key = check_key(line, &head.task);
            let check = expected(self.store().item(LINE_CHECK, &check_key).await?.as_ref());
            let current = self.records.read(&head.task).await?;
            if let Some(current) = current.filter(|it| it.record.line.is_some()) {
                let record = &current.record;
                if !record.status.is_finished() || record.holds_line() {
                    let moved = self.follow_tenant(line, (&head, item), &current).await?;
                    return Ok(moved.unwrap_or_else(|| {
                        self.wait(line, (&head, item), check, record, !first.is_empty())
                    }));
                }
                if record.status == StoredStatus::Failed {
                    // A redrive either conflicts with this change, or finds that it must wait for its turn.
                    let left = Record { line: None, ..current.record };
                    changes = changes.item(left.put(&head.task, Some(current.version))?);
                }
            }
            changes = changes.item(ItemChange::delete(LINE_CHECK, check_key).expect(check));
        }
        let free = ItemChange::delete(LINE_HEAD, key).expect(expected(head.as_ref()));
        let Some(first) = first.pop() else { return Ok(changes.item(free)) };

        let task = lined_envelope(&first)?;
        let id = Submission(&task).id().to_owned();
        let (current, lane) =
            tokio::try_join!(self.records.read(&id), self.store().lane(LINED_COMMAND, &first.key))?;
        let now = self.records.now();
        let redriven = current
            .as_ref()
            .map(|it| &it.record)
            .filter(|it| it.place.is_some() && !it.status.is_final());
        if let Some(end) = redriven
            .map(|it| it.updated_at + GATHERING)
            .filter(|end| now < *end && *end <= now + GATHERING)
        {
            let first = changes.expect_item(LINED_COMMAND, &*first.key, first.version);
            return Ok(first.item(free).item(check_at(line, &id, end)));
        }
        changes = changes
            .item(ItemChange::delete(LINED_COMMAND, &*first.key).expect(expected(Some(&first))));
        let check_next = check_now(line, &id, now);
        let Some(Versioned { record, version }) = current else {
            return Ok(changes.item(free).item(check_next));
        };
        if record.has_cancellation || record.status.is_final() {
            let ended = record
                .end(StoredStatus::Cancelled, now)
                .map(|ended| ended.put(&id, Some(version)))
                .transpose()?;
            return Ok(ended.into_iter().fold(changes.item(free).item(check_next), Changes::item));
        }
        let task = moved(task, &record.tenant, &lane.tenant);
        let record = Record { place: place_of(&first), ..record };
        Ok(changes.and(self.publish(
            line,
            free,
            Versioned { record, version },
            task,
            &lane.tenant,
        )?))
    }

    /// Returns the changes that make a task the head, and publish it. `free` would delete the earlier head.
    fn publish(
        &self,
        line: Uuid,
        free: ItemChange,
        current: Versioned,
        task: Envelope,
        tenant: &Tenant,
    ) -> Result<Changes> {
        let Versioned { record, version } = current;
        let now = self.records.now();
        let id = Submission(&task).id().to_owned();
        let envelope = Some(encode_envelope(&task)?.into());
        let head = Head { task: id.clone(), since: now, envelope, tenant: tenant.clone() };
        let head = ItemChange { data: Some(encode(&head)?.into()), ..free };
        let record = Record {
            line: Some(line),
            tenant: tenant.clone(),
            queue: task.address.routing_key().to_owned(),
            redrives: marks::redrives(&task.message),
            edit: record.edit.clone(),
            ..record.renewed(now)
        };
        let changes = Changes::new()
            .item(head.in_lane(Lane::new(tenant.clone(), "")))
            .item(check_at(line, &id, now + MIN_PAUSE))
            .item(record.put(&id, Some(version))?);
        Ok(changes.publish(id, task).for_tenant(tenant))
    }

    /// Returns the changes that publish the head again, if an operator has given it to another tenant since its publication.
    async fn follow_tenant(
        &self,
        line: Uuid,
        (head, item): (&Head, &Item),
        current: &Versioned,
    ) -> Result<Option<Changes>> {
        let record = &current.record;
        let Some(copy) = head.copy(record).filter(|_| !record.status.is_finished()) else {
            return Ok(None);
        };
        let tenant = self.store().lane(LINE_HEAD, &item.key).await?.tenant;
        if tenant == head.tenant || tenant == record.tenant {
            return Ok(None);
        }
        let task = moved(decode_envelope(copy)?, &head.tenant, &tenant);
        let free = ItemChange::delete(LINE_HEAD, &*item.key).expect(expected(Some(item)));
        self.publish(line, free, current.clone(), task, &tenant).map(Some)
    }

    /// Returns the changes that check an unfinished head again later.
    fn wait(
        &self,
        line: Uuid,
        (head, item): (&Head, &Item),
        check: Expected,
        record: &Record,
        has_followers: bool,
    ) -> Changes {
        let now = self.records.now();
        let age = now - head.since;
        let pause = age.clamp(if has_followers { MIN_PAUSE } else { PATIENCE }, MAX_PAUSE);
        let mut changes =
            Changes::new().item(check_at(line, &head.task, now + pause).expect(check));
        let is_late = age >= PATIENCE && (has_followers || record.started_at.is_some());
        if item.owner.is_none() && (is_late || record.holds_line()) {
            let holding =
                ItemChange::put(LINE_HEAD, &*item.key, item.data.clone()).owned_by(HOLDING);
            changes = changes.item(holding.expect(expected(Some(item))));
        }
        changes
    }
}

/// Gives the queue of a task the prefix of its new tenant.
fn moved(mut task: Envelope, from: &Tenant, to: &Tenant) -> Envelope {
    if from.prefix() != to.prefix()
        && task.address.exchange_name().is_empty()
        && let Some(name) = task.address.routing_key().strip_prefix(from.prefix())
    {
        task.address = Address::queue(format!("{}{name}", to.prefix()));
    }
    task
}

fn expected(item: Option<&Item>) -> Expected {
    item.map_or(Expected::Absent, |item| Expected::Version(item.version))
}
