//! A debounced task waits in the store as a [submission](super::dispatch) that is due after its quiet time.
//!
//! Each further submission replaces its message. The claim that publishes it changes its version, so a payload either
//! replaces the waiting one or begins the next task.
//!
//! Retries, crashes and limits can bring a task to a worker after the next one. The worker then skips it.

use std::time::Duration;

use chrono::{DateTime, Utc};
use postrider_core::{Envelope, ErrorKind, HeaderValue, Message, Result};
use serde::{Deserialize, Serialize};

use super::{
    SubmissionKey, Tasks,
    dispatch::{Messages, Submission, with_id},
    record::Record,
    records::Records,
    submission_key::RETENTION,
    unique_key::{Key, Verdict},
};
use crate::{
    message::headers,
    store::{
        Changes, Expected, ItemChange, Lane, Tenant, decode, encode, encode_envelope, is_ahead,
        kinds::{TASK_DISPATCH, TASK_KEY},
    },
    work_queue::expiry::set_ready_at,
};

/// The times of [`SubmitOptions::debounce`](crate::SubmitOptions::debounce).
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(in crate::work_queue) struct Debounce {
    pub(in crate::work_queue) quiet: Duration,
    pub(in crate::work_queue) max_wait: Duration,
}

/// A task whose payload can still be replaced.
struct Waiting<'a> {
    id: &'a str,
    version: u64,
    latest: DateTime<Utc>,
    priority: Option<u8>,
}

impl Debounce {
    /// Makes one attempt to store the task. Returns the ID of the waiting task whose payload it has replaced, if any.
    ///
    /// # Errors
    ///
    /// Those of the store, with `Conflict` if another submission or a claim was faster.
    pub(in crate::work_queue) async fn submit(
        self,
        tasks: &Tasks,
        lane: &Lane,
        key: &SubmissionKey<'_>,
        task: &Envelope,
    ) -> Result<Option<String>> {
        let record = Changes::new().item(self.record(task, &lane.tenant)?);
        self.submit_with(tasks, (lane, key), task, [record, Changes::new()]).await
    }

    /// Returns the change that creates the record. That must not show a payload which may be replaced.
    pub(super) fn record(self, task: &Envelope, tenant: &Tenant) -> Result<ItemChange> {
        let mut delayed = task.clone().after(self.quiet);
        delayed.message.body.clear();
        Submission(&delayed).record(tenant)
    }

    /// As [`submit`](Self::submit). It commits `if_new` with a task that begins to wait, and else `if_replacing`.
    pub(super) async fn submit_with(
        self,
        tasks: &Tasks,
        (lane, key): (&Lane, &SubmissionKey<'_>),
        task: &Envelope,
        [if_new, if_replacing]: [Changes; 2],
    ) -> Result<Option<String>> {
        let (waiting, now) = (waiting(tasks, key).await?, tasks.records().now());
        let mut task = task.clone();
        let (changes, expected, latest) =
            if let Some(Waiting { id, version, latest, priority }) = waiting {
                task = with_id(task, id);
                task.message.priority = task.message.priority.max(priority);
                task.message.headers.set(headers::DEBOUNCED, key.place(None));
                (if_replacing, Expected::Version(version), latest)
            } else {
                let sequence = Some(key.next_sequence());
                task.message.headers.set(headers::DEBOUNCED, key.place(sequence));
                let key = key.take(Submission(&task).id(), self.max_wait, sequence)?;
                (if_new.and(key), Expected::Absent, now + self.max_wait)
            };
        let (id, due) = (Submission(&task).id().to_owned(), latest.min(now + self.quiet));
        set_ready_at(&mut task.message, due);
        let envelopes = vec![encode_envelope(&task)?.into()];
        let data = encode(&Messages { time: now, envelopes, latest: Some(latest) })?;
        let copy = ItemChange::put(TASK_DISPATCH, &*id, data).expect(expected);
        tasks.records().store.commit(changes.item(copy.due_at(due).in_lane(lane.clone()))).await?;
        tasks.publish_at(&lane.name, due);
        Ok((expected != Expected::Absent).then_some(id))
    }
}

async fn waiting<'a>(tasks: &Tasks, key: &'a SubmissionKey<'_>) -> Result<Option<Waiting<'a>>> {
    let Some(id) = key.holder() else { return Ok(None) };
    let item = tasks.records().store.item(TASK_DISPATCH, id).await?;
    let Some(item) = item.filter(|item| item.owner.is_none()) else { return Ok(None) };
    let messages: Messages = decode(&item.data)?;
    let priority = messages.decode_envelopes()?.first().and_then(|it| it.message.priority);
    let (Messages { time, latest, .. }, now) = (messages, tasks.records().now());
    let corrected = |latest| if is_ahead(time, now) { now + (latest - time) } else { latest };
    Ok(latest.map(|latest| Waiting {
        id,
        version: item.version,
        latest: corrected(latest),
        priority,
    }))
}

/// Records that a task starts, if it is debounced. It is skipped if a later one with its key has started.
///
/// A later task that only waits does not count, or steady submissions would keep all of them from running.
pub(super) async fn take_turn(
    records: &Records,
    message: &Message,
    id: &str,
    task: &Record,
) -> Result<Verdict> {
    let place = message.headers.get(headers::DEBOUNCED).and_then(HeaderValue::as_text);
    let parse =
        |(key, number): (&str, &str)| Some((format!("{key}.started"), number.parse().ok()?));
    let Some((key, own)) = place.and_then(|it| it.split_once(':')).and_then(parse) else {
        return Ok(Verdict::Run);
    };
    loop {
        let item = records.store.item(TASK_KEY, &key).await?;
        let last: Key = item.as_ref().map(|it| decode(&it.data)).transpose()?.unwrap_or_default();
        if let Some(started) = last.sequence.filter(|started| *started >= own) {
            return Ok(if started == own { Verdict::Run } else { Verdict::Skip });
        }
        let expected = item.map_or(Expected::Absent, |item| Expected::Version(item.version));
        let started = Key { task: id.to_owned(), sequence: Some(own), ..Key::default() };
        let change = started.put_at_start(&key, task, records.now(), records.now() + RETENTION)?;
        match records.store.commit(Changes::new().item(change.expect(expected))).await {
            Err(error) if error.kind() == ErrorKind::Conflict => {}
            committed => return committed.map(|()| Verdict::Run),
        }
    }
}
