//! Finds the next step of a line.

use std::{ops::ControlFlow, sync::Arc};

use chrono::TimeDelta;
use futures_util::future::OptionFuture;
use postrider_core::{Address, Envelope, Result, Transport};
use uuid::Uuid;

use super::{
    HOLDING, Head, check_at, check_key, check_now,
    handing::{Handover, News},
    lined_envelope, place_of,
};
use crate::{
    store::{
        Changes, Expected, Item, ItemChange, ItemQuery, Lane, Store, Tenant, decode,
        decode_envelope, encode, encode_envelope,
        kinds::{LINE_CHECK, LINE_HEAD, LINED_COMMAND},
    },
    work_queue::stored::{
        StoredStatus,
        dispatch::Submission,
        marks,
        record::Record,
        records::{Records, Versioned},
    },
};

/// A head that takes this long is a problem, if it has started or others wait for it.
const PATIENCE: TimeDelta = TimeDelta::minutes(1);

/// The pauses between the checks of a head double within these limits. The checks find a head that is late, or whose end was not
/// reported.
const MIN_PAUSE: TimeDelta = TimeDelta::seconds(4);
const MAX_PAUSE: TimeDelta = TimeDelta::minutes(15);

/// A redriven command waits this long for earlier ones of the same redrive, which other workers may have received.
const GATHERING: TimeDelta = TimeDelta::seconds(2);

pub(super) struct Steps {
    pub(super) records: Records,
    pub(super) transport: Arc<dyn Transport>,
}

/// The changes that move a line on, and the command that then starts in this process.
pub(super) struct Step(pub(super) Changes, pub(super) Option<Handover>);

impl From<Changes> for Step {
    fn from(changes: Changes) -> Self {
        Self(changes, None)
    }
}

/// The task ID and the state of the command that this relay has given to a local worker.
pub(super) type Followed<'a> = Option<(&'a str, News)>;

impl Steps {
    pub(super) fn store(&self) -> &dyn Store {
        &*self.records.store
    }

    /// It leaves a check unless the line is empty.
    ///
    /// The version of the head begins again in each life of a line. So each change also expects the version of an item with a key
    /// that is never used again: the check of the head, or the first command.
    pub(super) async fn next(&self, line: Uuid, followed: Followed<'_>) -> Result<Step> {
        let key = line.simple().to_string();
        let first = ItemQuery::new(LINED_COMMAND, 1).with_prefix(format!("{key}/"));
        let (head, mut first) =
            tokio::try_join!(self.store().item(LINE_HEAD, &key), self.store().items(&first))?;
        let has_followers = !first.is_empty();
        // An undecodable follower must not keep the head from being watched.
        let ended = head.as_ref().map(|it| self.leave(line, it, has_followers, followed));
        let next = first.pop().map(|first| self.read_waiting(first));
        let (ended, next) = tokio::join!(OptionFuture::from(ended), OptionFuture::from(next));
        let mut changes = match ended.transpose()? {
            Some(ControlFlow::Break(waiting)) => return Ok(waiting),
            Some(ControlFlow::Continue(changes)) => changes,
            // An erasure has deleted the head, so its commit fails.
            None if matches!(followed, Some((_, News::Ending))) => return Ok(Changes::new().into()),
            None => Changes::new(),
        };
        let free = ItemChange::delete(LINE_HEAD, key).expect(expected(head.as_ref()));
        let Some((first, task, current, lane)) = next.transpose()? else {
            return Ok(changes.item(free).into());
        };
        let id = Submission(&task).id().to_owned();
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
            return Ok(first.item(free).item(check_at(line, &id, end)).into());
        }
        changes = changes
            .item(ItemChange::delete(LINED_COMMAND, &*first.key).expect(expected(Some(&first))));
        let check_next = check_now(line, &id, now);
        let Some(Versioned { record, version }) = current else {
            return Ok(changes.item(free).item(check_next).into());
        };
        if record.has_cancellation || record.status.is_final() {
            let ended = record
                .end(StoredStatus::Cancelled, now)
                .map(|ended| ended.put(&id, Some(version)))
                .transpose()?;
            return Ok(ended
                .into_iter()
                .fold(changes.item(free).item(check_next), Changes::item)
                .into());
        }
        let task = moved(task, &record.tenant, &lane.tenant);
        let record = Record { place: place_of(&first), ..record };
        let Step(publishing, handover) =
            self.publish(line, free, Versioned { record, version }, task, &lane.tenant)?;
        Ok(Step(changes.and(publishing), handover))
    }

    async fn read_waiting(&self, item: Item) -> Result<(Item, Envelope, Option<Versioned>, Lane)> {
        let task = lined_envelope(&item)?;
        let submission = Submission(&task);
        let (current, lane) = tokio::try_join!(
            self.records.read(submission.id()),
            self.store().lane(LINED_COMMAND, &item.key)
        )?;
        Ok((item, task, current, lane))
    }

    /// Returns the changes with which an ended head leaves its line. For any other, it breaks with the step that goes on waiting.
    async fn leave(
        &self,
        line: Uuid,
        item: &Item,
        has_followers: bool,
        followed: Followed<'_>,
    ) -> Result<ControlFlow<Step, Changes>> {
        let head: Head = decode(&item.data)?;
        // Before the record, because the end of the task changes both.
        let check_key = check_key(line, &head.task);
        let check = expected(self.store().item(LINE_CHECK, &check_key).await?.as_ref());
        let mut changes = Changes::new();
        let is_ending =
            followed == Some((&*head.task, News::Ending)) && head.handed_until.is_some();
        let current = match followed {
            _ if is_ending => None,
            // Another relay has taken over.
            Some((_, News::Ending)) => return Ok(ControlFlow::Break(Changes::new().into())),
            _ => self.records.read(&head.task).await?,
        };
        if let Some(current) = current.filter(|it| it.record.line.is_some()) {
            let record = &current.record;
            if !record.status.is_finished() || record.holds_line() {
                if let Some(moved) = self.follow_tenant(line, (&head, item), &current).await? {
                    return Ok(ControlFlow::Break(moved));
                }
                let (head, publishing) = self.keep_handed(head, record, followed)?;
                let waiting = self.wait(line, (&head, item), check, record, has_followers)?;
                return Ok(ControlFlow::Break(waiting.and(publishing).into()));
            }
            if record.status == StoredStatus::Failed {
                // A redrive either conflicts with this change, or finds that it must wait for its turn.
                let left = Record { line: None, ..current.record };
                changes = changes.item(left.put(&head.task, Some(current.version))?);
            }
        }
        Ok(ControlFlow::Continue(
            changes.item(ItemChange::delete(LINE_CHECK, check_key).expect(check)),
        ))
    }

    /// Renews or ends the lease of a handed head. Also returns the changes that publish it, if no worker or queue has it.
    fn keep_handed(
        &self,
        mut head: Head,
        record: &Record,
        followed: Followed<'_>,
    ) -> Result<(Head, Changes)> {
        let now = self.records.now();
        let Some(until) = head.handed_until.take() else { return Ok((head, Changes::new())) };
        let mut changes = Changes::new();
        match followed.filter(|(id, _)| *id == head.task).map(|(_, news)| news) {
            Some(News::Running) => head.handed_until = Some(now + MIN_PAUSE),
            // A later end is that of a clock that was ahead.
            None if now < until && until <= now + MIN_PAUSE * 2 => head.handed_until = Some(until),
            Some(News::Acknowledged | News::Continued) => {}
            // It is a dead letter.
            _ if record.status.is_finished() => {}
            _ => {
                let task = decode_envelope(head.envelope.as_deref().unwrap_or_default())?;
                changes = changes.publish(&*head.task, task).for_tenant(&head.tenant);
            }
        }
        Ok((head, changes))
    }

    /// Makes a task the head, and hands it over or publishes it. `free` would delete the earlier head.
    fn publish(
        &self,
        line: Uuid,
        free: ItemChange,
        current: Versioned,
        task: Envelope,
        tenant: &Tenant,
    ) -> Result<Step> {
        let Versioned { record, version } = current;
        let now = self.records.now();
        let id = Submission(&task).id().to_owned();
        let record = Record {
            line: Some(line),
            tenant: tenant.clone(),
            queue: task.address.routing_key().to_owned(),
            redrives: marks::redrives(&task.message),
            edit: record.edit.clone(),
            ..record.renewed(now)
        };
        let changes = Changes::new().item(record.put(&id, Some(version))?);
        let handover =
            Handover::of(&self.transport, &task, &Versioned { record, version: version + 1 });
        let head = Head {
            task: id.clone(),
            since: now,
            envelope: Some(encode_envelope(&task)?.into()),
            tenant: tenant.clone(),
            handed_until: handover.is_some().then_some(now + MIN_PAUSE),
        };
        let put = ItemChange { data: Some(encode(&head)?.into()), ..free };
        let changes = changes
            .item(put.in_lane(Lane::new(tenant.clone(), "")))
            .item(head.check(line, now + MIN_PAUSE));
        Ok(match handover {
            Some(_) => Step(changes, handover),
            None => changes.publish(id, task).for_tenant(tenant).into(),
        })
    }

    /// Publishes the head again, if an operator has given it to another tenant since its publication.
    async fn follow_tenant(
        &self,
        line: Uuid,
        (head, item): (&Head, &Item),
        current: &Versioned,
    ) -> Result<Option<Step>> {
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
    ) -> Result<Changes> {
        let now = self.records.now();
        let age = now - head.since;
        let pause = age.clamp(if has_followers { MIN_PAUSE } else { PATIENCE }, MAX_PAUSE);
        let changes = Changes::new().item(head.check(line, now + pause).expect(check));
        let is_late = age >= PATIENCE && (has_followers || record.started_at.is_some());
        let owner = item.owner.or((is_late || record.holds_line()).then_some(HOLDING));
        let data = encode(head)?;
        if owner == item.owner && data == item.data {
            return Ok(changes);
        }
        let put = ItemChange::put(LINE_HEAD, &*item.key, data).expect(expected(Some(item)));
        Ok(changes.item(ItemChange { owner, ..put }))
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
