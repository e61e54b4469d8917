//! Gives a waiting task the higher priority or the earlier time of its duplicate.
//!
//! No broker can change a message, and the store has none of a task that is due. So the message of the duplicate becomes the next
//! [generation](super::edit) of the task.

use std::{sync::Arc, time::Duration};

use postrider_core::{Envelope, HeaderValue, Publisher, Result};

use super::{
    StoredStatus, Tasks,
    dispatch::with_id,
    edit::{Edit, NewPayload},
    record::Record,
    records::Versioned,
    republisher::republish,
    unique_key::Key,
};
use crate::{message::headers, store::Changes, work_queue::unique::SAME_TIME};

/// Where a duplicate comes from.
pub(in crate::work_queue) enum Source<'a> {
    /// It has not passed the middleware of this publisher yet.
    Submitter { publisher: &'a Arc<dyn Publisher>, has_middleware: bool },
    /// It has a record of its own. `end` finishes that in the same commit, or another process could still run it as a task.
    Commit { end: &'a Changes },
}

/// Returns the new key, or `None` if the duplicate is no more urgent than the task.
///
/// # Errors
///
/// Those of the store, with `Conflict` if the task has changed.
pub(super) async fn raise(
    tasks: &Tasks,
    (key, Versioned { record, version }): (&Key, &Versioned),
    duplicate: &Envelope,
    source: Source<'_>,
) -> Result<Option<Key>> {
    let (publisher, has_middleware, along) = match source {
        Source::Submitter { publisher, has_middleware } => {
            (Some(publisher), has_middleware, Changes::new())
        }
        Source::Commit { end } => (None, true, end.clone()),
    };
    let now = tasks.records().now();
    let (wanted, planned) = (now + duplicate.delay, record.next_run_at().unwrap_or(now));
    let is_higher = key.priority.is_some() && duplicate.message.priority > key.priority;
    let is_waiting = record.status == StoredStatus::Queued && record.started_at.is_none();
    if !is_waiting || !(is_higher || wanted + SAME_TIME < planned) {
        return Ok(None);
    }
    let mut task = with_id(duplicate.clone(), &key.task);
    task.message.priority = task.message.priority.max(key.priority);
    // The first submission must not expire because of its duplicate.
    let end_of = |task: &Envelope| {
        task.message.headers.get(headers::EXPIRES_AT).and_then(HeaderValue::as_int)
    };
    match (key.expires_at, end_of(&task)) {
        (None, _) => {
            task.message.ttl = None;
            task.message.headers.remove(headers::EXPIRES_AT);
        }
        (Some(first), Some(own)) if own < first => {
            task.message.ttl = Some(Duration::from_millis(first.abs_diff(now.timestamp_millis())));
            task.message.headers.set(headers::EXPIRES_AT, first);
        }
        _ => {}
    }
    // Middleware may have changed the body in the record, or added headers that describe the body of the duplicate.
    let payload = payload_of(record).filter(|_| !has_middleware);
    if payload.is_some() {
        task.message.message_type = Some(record.task_type.clone().into());
    }
    let edit = Edit { run_at: Some(wanted.min(planned)), payload };
    let (mut next, task) = record.with_generation(task, &edit, now);
    let expires_at = end_of(&task);
    let key = Key { priority: task.message.priority, expires_at, ..key.clone() };
    let own = tasks.republisher().zip(publisher).map(|(it, publisher)| it.through(publisher));
    // A later change would publish the copy without the middleware.
    next.copy.take_if(|_| own.is_some());
    let republisher = own.as_ref().or(tasks.republisher());
    republish(tasks.records(), republisher, (&next, *version), task, along).await?;
    Ok(Some(key))
}

/// Returns the payload of a task, if its record has all of it.
fn payload_of(record: &Record) -> Option<NewPayload> {
    record.edit.as_ref().and_then(|edit| edit.payload.clone()).or_else(|| {
        let whole = record.excerpt.as_ref()?.whole_body()?;
        let (content_type, version) = (whole.content_type?, Some(record.type_version?));
        Some(NewPayload { content_type, body: whole.bytes, version })
    })
}
