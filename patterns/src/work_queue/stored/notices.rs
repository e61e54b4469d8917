//! What happens to stored tasks outside of workers.
//!
//! The status queue of a task queue receives a copy of each dead letter that is a stored task, and a notice of each redrive. So no
//! process has to read the dead-letter queue. It can also hold the final reports of tasks that name it as their `reply_to`.

use std::{sync::Arc, time::Duration};

use chrono::{DateTime, Utc};
use postrider_core::{Binding, Delivery, Escaped, Exchange, Message, Overflow, Queue, Topology};

use super::{
    StoredStatus, marks,
    record::{Outcome, Record},
    records::Records,
    run::outcome,
    step_task,
};
use crate::{
    background::Backoff,
    codec::{Codec, Limits},
    dead_letters::{DISCARD_NOTICE, DeadMessage, DeadReason, REDRIVE_NOTICE},
    error::{ErrorClass, HandlerError, class_of, codes},
    message::{Naming, headers, status_queue},
    work_queue::{
        TaskStatus,
        report::{self, REPORT, ReceivedReport},
    },
};

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(5));

/// Returns the status queue of `queue` with its bindings.
pub(in crate::work_queue) fn topology(naming: &Naming, queue: &str) -> Topology {
    let (name, dead_letters) = (status_queue(queue), naming.dead_letter_exchange());
    // If it refused messages, dead letters would be refused too.
    let notices = Queue::durable(name.clone())
        .without_delivery_limit()
        .with_max_length_bytes(naming.dead_letter_max_bytes())
        .with_overflow(Overflow::DropHead);
    let stored = Binding::queue(name.clone(), name.clone(), "");
    Topology::new()
        .exchange(Exchange::direct(dead_letters.clone()))
        .exchange(Exchange::headers(name.clone()))
        .queue(notices)
        .bind(stored.with_argument(headers::STORED, marks::STORED))
        .bind(Binding::exchange(dead_letters, name, naming.dead_letter_queue(queue)))
}

#[derive(Debug)]
enum Notice {
    /// `attempts` counts deliveries. It is known only if the task is a step of a saga, and its handler has failed.
    Dead {
        error: HandlerError,
        redrives: u64,
        attempts: Option<u32>,
        is_marked: bool,
    },
    Redriven {
        redrives: u64,
    },
    /// Sent only for a command that keeps its order.
    Discarded {
        redrives: u64,
    },
    Completed(Outcome),
    Reported(TaskStatus),
}

/// Records a message of a status queue, and acknowledges it. Waits while the store fails.
pub(super) async fn record(records: &Records, delivery: Delivery, limits: Limits) {
    if let Some((id, notice)) = Notice::read(&delivery, limits) {
        let mut backoff = BACKOFF;
        // These have the headers of the task. A later message may have replaced theirs.
        let is_about_message = matches!(
            notice,
            Notice::Dead { .. } | Notice::Redriven { .. } | Notice::Discarded { .. }
        );
        let apply = |record: &Record, now| {
            notice
                .apply(record, now)
                .filter(|_| !(is_about_message && record.is_outdated(delivery.message())))
        };
        while let Err(error) = records.update(id, apply).await {
            tracing::warn!(task = %Escaped(&id), error = %Escaped(&error), "status of a task not recorded");
            if class_of(&error) == ErrorClass::Invalid {
                break;
            }
            backoff.wait().await;
        }
    } else if delivery.message().message_type.as_deref() != Some(REPORT) {
        let message_type = delivery.message().message_type.as_deref().unwrap_or_default();
        tracing::warn!(
            queue = &*delivery.info().queue, message_type = %Escaped(&message_type),
            "message dropped; it is no notice of a stored task"
        );
    }
    delivery.ack();
}

impl Notice {
    fn read(delivery: &Delivery, limits: Limits) -> Option<(&str, Self)> {
        let message = delivery.message();
        let redrives = marks::redrives(message);
        if let Some(id) = marks::stored_id(message) {
            let dead = DeadMessage::new(Arc::clone(delivery.envelope()));
            let attempts = dead
                .delivery_attempt()
                .filter(|_| step_task::is_step(id) && dead.reason() == DeadReason::Failed);
            let is_marked = marks::was_dead(message);
            return Some((id, Self::Dead { error: cause(&dead), redrives, attempts, is_marked }));
        }
        let notice = match message.message_type.as_deref()? {
            REDRIVE_NOTICE => Self::Redriven { redrives },
            DISCARD_NOTICE => Self::Discarded { redrives },
            REPORT => Self::of_report(message, limits)?,
            _ => return None,
        };
        Some((message.correlation_id.as_deref()?, notice))
    }

    fn of_report(message: &Message, limits: Limits) -> Option<Self> {
        let ReceivedReport::Status(_, status) = report::decode(message, limits).ok()? else {
            return None;
        };
        Some(match status {
            TaskStatus::Done => {
                let codec = Codec::of(message.content_type.as_deref(), &message.body).ok()?;
                Self::Completed(outcome(codec, &message.body, usize::MAX))
            }
            TaskStatus::Failed(error) if error.code() == codes::RESULT_UNSENDABLE => {
                Self::Completed(Err(error))
            }
            status => Self::Reported(status),
        })
    }

    /// Notices can be late, repeated and out of order.
    fn apply(&self, record: &Record, now: DateTime<Utc>) -> Option<Record> {
        let status = match self {
            // Its worker died before it acknowledged the task, which runs again. The saga must not undo it during that attempt.
            Self::Dead { redrives, attempts: Some(attempts), .. }
                if record.status == StoredStatus::Running
                    && record.holder.is_some()
                    && record.redrives == *redrives
                    && record.attempt > *attempts =>
            {
                // Only the record keeps a redrive of that dead letter from running the task after its undo.
                let retention_seconds = marks::MAX_RETENTION.as_secs();
                return Some(Record { retention_seconds, ..record.clone() });
            }
            Self::Dead { error, redrives, is_marked, .. } => {
                return Some(record.fail(error, *redrives, now)?.with_marked_letter(*is_marked));
            }
            Self::Redriven { redrives } => return record.redrive(*redrives, now),
            Self::Discarded { redrives } => {
                return record
                    .cancel(now)
                    .filter(|_| record.holds_line() && *redrives >= record.redrives);
            }
            // Even if it was cancelled, because the worker did not know that.
            Self::Completed(outcome) => {
                return (record.status != StoredStatus::Done).then(|| record.done(outcome, now));
            }
            Self::Reported(status) => status,
        };
        match status {
            // Otherwise it may be older than the redrive.
            TaskStatus::Failed(error) if record.redrives == 0 || record.attempt > 0 => {
                record.fail(error, record.redrives, now)
            }
            TaskStatus::Cancelled => record.end(StoredStatus::Cancelled, now),
            TaskStatus::Duplicate => record.end(StoredStatus::Duplicate, now),
            _ => None,
        }
    }
}

fn cause(dead: &DeadMessage) -> HandlerError {
    let (class, code, why) = match dead.reason() {
        DeadReason::Failed => (
            dead.class().unwrap_or(ErrorClass::Internal),
            dead.code().unwrap_or_default(),
            dead.error().unwrap_or_default(),
        ),
        DeadReason::Expired => (
            ErrorClass::DeadlineExceeded,
            codes::EXPIRED,
            "the task has expired before a worker started it",
        ),
        DeadReason::DeliveryLimit => (
            ErrorClass::Internal,
            codes::DELIVERY_LIMIT,
            "the task has reached the delivery limit of its queue; it may crash its worker",
        ),
        DeadReason::MaxLength => {
            (ErrorClass::Throttled, codes::DEAD_LETTERED, "the queue of the task was full")
        }
        DeadReason::Rejected | DeadReason::Unknown => {
            (ErrorClass::Rejected, codes::DEAD_LETTERED, "a consumer has rejected the task")
        }
    };
    HandlerError::new(class, why.to_owned()).with_code(code.to_owned())
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::{super::record::Holder, *};
    use crate::store::Tenant;

    #[test]
    fn a_dead_letter_does_not_end_a_later_attempt() {
        let now = DateTime::UNIX_EPOCH;
        let holder = Holder { worker: Uuid::nil(), run: 1 };
        let queued = Record::queued(&Message::new(""), &Tenant::default(), "jobs", now);
        let error = HandlerError::invalid("no");
        let dead = Notice::Dead { error, redrives: 0, attempts: Some(2), is_marked: true };
        for (attempt, status) in [(2, StoredStatus::Failed), (3, StoredStatus::Running)] {
            let running = queued.running(attempt, Some(holder), now);
            assert_eq!(dead.apply(&running, now).unwrap().status, status);
        }
    }
}
