//! What the record of a task becomes when its message is settled. No I/O.

use std::time::Duration;

use bytes::Bytes;
use chrono::{DateTime, Utc};

use super::{
    StoredStatus,
    record::{Holder, Record},
};
use crate::{
    consumer::{Disposition, MAX_OUTAGE_DELAY},
    error::{EarlierRuns, HandlerError, codes},
};

/// How a run has ended.
pub(super) struct Attempt<'a> {
    pub(super) disposition: &'a Disposition,
    pub(super) holder: Holder,
    /// Those before this attempt.
    pub(super) failures: u32,
    pub(super) error: Option<HandlerError>,
    pub(super) is_duplicate: bool,
    /// Whether no handler has seen the task.
    pub(super) is_withdrawn: bool,
    /// Whether this worker has learned of a cancellation.
    pub(super) is_cancelled: bool,
    /// Returns a copy of the message with this number of failures, with which its delay can be changed.
    pub(super) copy: &'a dyn Fn(u32) -> Option<Bytes>,
}

/// What the record says about the task afterwards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Settled {
    /// The handler has failed after its commit, or another worker was faster. No attempt must follow.
    Completed,
    Cancelled,
    /// The disposition decides.
    Open,
}

impl Attempt<'_> {
    /// Returns the new record, if it changes. Dead letters are recorded after they are stored.
    pub(super) fn settle(
        &self,
        record: Option<&Record>,
        now: DateTime<Utc>,
    ) -> (Option<Record>, Settled) {
        let new =
            record.and_then(|record| self.change(record, now)).map(|new| self.with_end_of_run(new));
        let settled = match new.as_ref().or(record).map(|record| record.status) {
            Some(StoredStatus::Done | StoredStatus::Duplicate) => Settled::Completed,
            Some(StoredStatus::Cancelled) => Settled::Cancelled,
            _ => Settled::Open,
        };
        (new, settled)
    }

    fn change(&self, record: &Record, now: DateTime<Utc>) -> Option<Record> {
        let queued = || record.waiting(StoredStatus::Queued, now);
        match self.disposition {
            Disposition::Ack if self.is_duplicate => record.end(StoredStatus::Duplicate, now),
            Disposition::Ack => record.complete(&Ok(None), now),
            Disposition::Retry(_) | Disposition::DeadLetter(_)
                if record.has_cancellation || self.is_cancelled =>
            {
                record.end(StoredStatus::Cancelled, now)
            }
            Disposition::DeadLetter(_) => None,
            _ if record.holder != Some(self.holder) => None,
            Disposition::Retry(delay) => {
                let retrying = record.waiting(StoredStatus::Retrying, now).without_progress();
                let retrying = self.error.iter().fold(retrying, Record::with_failure);
                Some(self.delayed(retrying, *delay, self.failures.saturating_add(1)))
            }
            Disposition::Postpone(delay) => {
                // No handler has asked for this wait, so an operator needs its cause.
                let causes =
                    self.error.iter().filter(|error| error.code() == codes::UNREADABLE_ENTITY);
                Some(self.delayed(
                    causes.fold(queued(), Record::with_failure),
                    *delay,
                    self.failures,
                ))
            }
            Disposition::Outage(_) => Some(queued().expected_after(MAX_OUTAGE_DELAY)),
            _ if self.is_withdrawn => Some(Record { attempt: 0, started_at: None, ..queued() }),
            _ => Some(queued()),
        }
    }

    fn with_end_of_run(&self, record: Record) -> Record {
        let end = match &self.error {
            _ if self.is_withdrawn => EarlierRuns::None,
            Some(error) => EarlierRuns::including(error),
            None => EarlierRuns::Failed,
        };
        Record { step: record.step.map(|runs| runs.ended(end)), ..record }
    }

    fn delayed(&self, record: Record, delay: Duration, failures: u32) -> Record {
        let copy = if delay.is_zero() { None } else { (self.copy)(failures) };
        Record { copy, ..record.expected_after(delay) }
    }
}

/// Corrects a disposition if the store has failed since the attempt.
pub(super) fn after_outage(disposition: Disposition) -> Disposition {
    match disposition {
        // The outage is over. Some brokers would count a release.
        Disposition::Outage(_) => Disposition::Postpone(Duration::ZERO),
        // The outage is the likely cause of the failure.
        Disposition::Retry(_) => Disposition::Release,
        Disposition::DeadLetter(error) if error.class().is_retryable() => Disposition::Release,
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use postrider_core::Message;
    use uuid::Uuid;

    use super::*;
    use crate::store::Tenant;

    const NOW: DateTime<Utc> = DateTime::UNIX_EPOCH;
    const OWN: Holder = Holder { worker: Uuid::nil(), run: 1 };
    const OTHER: Holder = Holder { worker: Uuid::nil(), run: 2 };

    #[test]
    fn the_record_and_the_disposition_decide_the_end_of_a_run() {
        use Disposition::{Ack, DeadLetter, Postpone, Release, Retry};
        use StoredStatus::{Cancelled, Done, Queued, Retrying};

        let queued = Record::queued(&Message::new(""), &Tenant::default(), "jobs", NOW);
        let own = queued.running(1, Some(OWN), NOW);
        let taken = queued.running(2, Some(OTHER), NOW);
        let stopping = own.cancel(NOW).unwrap();
        let done = own.done(&Ok(None), NOW);
        let second = Duration::from_secs(1);
        let dead = || DeadLetter(HandlerError::invalid("no"));
        // The last column has the failures in the copy of the message.
        let table = [
            (&own, Ack, Some(Done), Settled::Completed, None),
            (&own, Retry(second), Some(Retrying), Settled::Open, Some("4")),
            (&own, Retry(Duration::ZERO), Some(Retrying), Settled::Open, None),
            (&own, Postpone(second), Some(Queued), Settled::Open, Some("3")),
            (&own, Release, Some(Queued), Settled::Open, None),
            (&own, dead(), None, Settled::Open, None),
            (&taken, Ack, Some(Done), Settled::Completed, None),
            (&taken, Retry(second), None, Settled::Open, None),
            (&stopping, Ack, Some(Done), Settled::Completed, None),
            (&stopping, Retry(second), Some(Cancelled), Settled::Cancelled, None),
            (&stopping, dead(), Some(Cancelled), Settled::Cancelled, None),
            (&stopping, Release, Some(Cancelled), Settled::Cancelled, None),
            (&done, Retry(second), None, Settled::Completed, None),
        ];
        for (row, (record, disposition, status, settled, copy)) in table.into_iter().enumerate() {
            let attempt = Attempt {
                disposition: &disposition,
                holder: OWN,
                failures: 3,
                error: None,
                is_duplicate: false,
                is_withdrawn: false,
                is_cancelled: false,
                copy: &|failures| Some(failures.to_string().into()),
            };
            let (new, decided) = attempt.settle(Some(record), NOW);
            assert_eq!(
                (new.as_ref().map(|record| record.status), decided),
                (status, settled),
                "row {row}"
            );
            assert_eq!(new.and_then(|record| record.copy), copy.map(Bytes::from), "row {row}");
        }
    }
}
