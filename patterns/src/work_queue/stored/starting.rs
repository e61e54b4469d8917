//! Whether a delivered task starts, and what its record becomes. No I/O.

use chrono::{DateTime, Utc};
use postrider_core::Message;

use super::{
    StoredStatus, marks,
    record::{Holder, Record},
    step_task,
};
use crate::{
    error::{EarlierRuns, ErrorClass, HandlerError, codes},
    message::line_of,
};

/// A delivery of a stored task.
pub(super) struct Delivery<'a> {
    pub(super) id: &'a str,
    /// As the broker has delivered it.
    pub(super) message: &'a Message,
    /// The record that the message alone describes.
    pub(super) fresh: &'a Record,
    pub(super) holder: Holder,
    pub(super) attempt: u32,
    pub(super) failures: u32,
    pub(super) is_redelivered: bool,
    /// Whether it was submitted longer ago than a finished record is kept.
    pub(super) is_past_retention: bool,
    /// Whether it may have crashed a worker.
    pub(super) is_suspect: bool,
    /// Whether this worker has learned of a cancellation.
    pub(super) is_cancelled: bool,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Start {
    /// Unless its key makes it a duplicate.
    Run,
    /// The handler of another delivery is being cancelled.
    Wait,
    /// A newer message has taken its place.
    Outdated,
    /// A new message must take its place.
    Replace,
    /// It was redriven after its line had gone on, and must wait for its turn again.
    Rejoin,
    End(Ending),
}

/// Why a task does not run.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Ending {
    Done,
    Duplicate,
    Cancelled,
    DeadLetter(HandlerError),
}

impl Delivery<'_> {
    /// Returns the new record, if it changes, and what the worker does when that is stored.
    pub(super) fn start(
        &self,
        record: Option<&Record>,
        now: DateTime<Utc>,
    ) -> (Option<Record>, Start) {
        let (fresh, keeps_order) = (self.fresh, line_of(self.message).is_some());
        let Some(record) = record else {
            // The record of a failed task may have been deleted before its redrive. Any other delivery may be that of a
            // task that has ended.
            return match fresh.redrives > 0 && !self.is_redelivered && !self.is_cancelled {
                true if keeps_order => (None, Start::Rejoin),
                true => (Some(fresh.running(self.attempt, Some(self.holder), now)), Start::Run),
                false => (None, Start::End(self.ending(None))),
            };
        };
        if !record.status.is_final() && record.generation > fresh.generation {
            return (None, Start::Outdated);
        }
        // The handler of an earlier delivery may still run, and a saga undoes its task as soon as that has ended. If the
        // worker has vanished, the saga ends the task.
        let is_stopping = step_task::is_step(self.id)
            && record.status == StoredStatus::Running
            && record.has_cancellation;
        if let Some(holder) = record.holder.filter(|_| is_stopping) {
            return (None, if holder == self.holder { Start::Run } else { Start::Wait });
        }
        if record.status.is_final() || record.has_cancellation || self.is_cancelled {
            let ended = record.end(StoredStatus::Cancelled, now);
            let ending = self.ending(ended.as_ref().or(Some(record)));
            return (ended, Start::End(ending));
        }
        if self.failures_of_successor(record).is_some() {
            return (None, Start::Replace);
        }
        if record.is_dead() && self.is_repetition(record) {
            return (None, Start::End(self.ending(Some(record))));
        }
        if keeps_order && record.line.is_none() {
            // After a restore of the store, the broker can have the message of a command that waits in the store.
            return (None, if record.waits_in_line() { Start::Outdated } else { Start::Rejoin });
        }
        let running = record.running(self.attempt, Some(self.holder), now);
        let Record { tenant, queue, redrives, excerpt, generation, step, .. } = fresh.clone();
        let step = step.map(|runs| runs.after(self.earlier_runs(record)));
        let checkpoint = record.checkpoint_for(self.message);
        (
            Some(Record {
                tenant,
                queue,
                redrives,
                excerpt,
                generation,
                checkpoint,
                step,
                ..running
            }),
            Start::Run,
        )
    }

    fn earlier_runs(&self, record: &Record) -> EarlierRuns {
        match record.step {
            // The record was assumed, or this start was stored although its commit has failed.
            Some(runs)
                if record.started_at.is_none() && record == self.fresh
                    || record.holder == Some(self.holder) =>
            {
                runs.earlier()
            }
            Some(runs) => runs.all(),
            None if record.started_at.is_some() => EarlierRuns::Failed,
            None => EarlierRuns::None,
        }
    }

    /// Whether this is the message of a dead task once more, and no redrive of it.
    fn is_repetition(&self, dead: &Record) -> bool {
        // Not all tools count their redrives. Without a mark in the dead letter, such a redrive looks like a duplicate, and runs
        // unless that could break the order of a line.
        let looks_new = self.fresh.redrives == 0 && !marks::was_dead(self.message);
        (self.is_redelivered && dead.redrives == self.fresh.redrives)
            || (looks_new
                && (dead.is_letter_marked || dead.line.or(line_of(self.message)).is_some()))
    }

    /// For a record that is finished or missing.
    pub(super) fn ending(&self, record: Option<&Record>) -> Ending {
        match record.map(|record| (record.status, &record.error)) {
            Some((StoredStatus::Done, _)) => Ending::Done,
            Some((StoredStatus::Duplicate, _)) => Ending::Duplicate,
            // Not acknowledged, because this may be the only copy: one that another tool has redriven without counting that.
            Some((_, Some(error))) => Ending::DeadLetter(error.clone()),
            // It has ended long ago. As a dead letter, it could be redriven after its undo.
            None if step_task::is_step(self.id)
                && (self.is_redelivered || self.is_past_retention)
                && self.fresh.redrives == 0 =>
            {
                Ending::Duplicate
            }
            None if !self.is_cancelled => Ending::DeadLetter(not_stored()),
            Some((_, None)) | None => Ending::Cancelled,
        }
    }

    /// Returns the failures of the message that must take the place of the delivered one, if any.
    ///
    /// An edit may wait for it. Or a crash was counted although its attempt has moved the checkpoint, and only a new message has a
    /// new count.
    pub(super) fn failures_of_successor(&self, record: &Record) -> Option<u32> {
        let forgiven = record
            .failures_before_progress()
            .filter(|before| *before < self.failures || self.is_suspect);
        let failures = forgiven.or(record.edit.as_ref().map(|_| self.failures));
        failures.filter(|_| !record.has_cancellation)
    }
}

fn not_stored() -> HandlerError {
    let why = "the store of the worker has no record of this task: the task has ended and its retention is over, the \
               submitter has another store, or the store has lost data; redrive the task to run it anyway";
    HandlerError::new(ErrorClass::Rejected, why).with_code(codes::TASK_NOT_STORED)
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::{message::headers, store::Tenant};

    const NOW: DateTime<Utc> = DateTime::UNIX_EPOCH;
    const OWN: Holder = Holder { worker: Uuid::nil(), run: 1 };
    const OTHER: Holder = Holder { worker: Uuid::nil(), run: 2 };

    #[test]
    fn the_record_and_the_delivery_decide_the_start() {
        use Ending::{Cancelled, DeadLetter, Done, Duplicate};
        use Start::{End, Outdated, Replace, Run, Wait};
        use StoredStatus::Running;

        let message = Message::new("");
        let queued = Record::queued(&message, &Tenant::default(), "jobs", NOW);
        let redriven = Record { redrives: 1, ..queued.clone() };
        let step = step_task::id(Uuid::nil(), 0);
        let first = || Delivery {
            id: "task",
            message: &message,
            fresh: &queued,
            holder: OWN,
            attempt: 1,
            failures: 0,
            is_redelivered: false,
            is_past_retention: false,
            is_suspect: false,
            is_cancelled: false,
        };
        let again = || Delivery { is_redelivered: true, ..first() };
        let error = HandlerError::invalid("no");
        let failed = queued.fail(&error, 0, NOW);
        let marked = failed.clone().map(|it| it.with_marked_letter(true));
        let lined = failed.clone().map(|it| Record { line: Some(Uuid::nil()), ..it });
        let letter = Message::new("").with_header(headers::WAS_DEAD, true);
        let dead = || End(DeadLetter(error.clone()));
        let stopping = |holder| queued.running(1, Some(holder), NOW).cancel(NOW);
        let cancelled = Some(StoredStatus::Cancelled);
        let table = [
            (first(), Some(queued.clone()), Some(Running), Run),
            (again(), Some(queued.running(1, Some(OTHER), NOW)), Some(Running), Run),
            (again(), queued.lose(NOW), Some(Running), Run),
            (again(), failed.clone(), None, dead()),
            (first(), failed, Some(Running), Run),
            (first(), lined, None, dead()),
            (first(), marked.clone(), None, dead()),
            (first(), marked.clone().map(|it| Record { redrives: 1, ..it }), None, dead()),
            (Delivery { message: &letter, ..first() }, marked.clone(), Some(Running), Run),
            (Delivery { fresh: &redriven, ..first() }, marked, Some(Running), Run),
            (again(), Some(queued.done(&Ok(None), NOW)), None, End(Done)),
            (again(), queued.end(StoredStatus::Duplicate, NOW), None, End(Duplicate)),
            (first(), queued.cancel(NOW), cancelled, End(Cancelled)),
            (
                Delivery { is_cancelled: true, ..first() },
                Some(queued.clone()),
                cancelled,
                End(Cancelled),
            ),
            (again(), stopping(OTHER), cancelled, End(Cancelled)),
            (Delivery { id: &step, ..again() }, stopping(OTHER), None, Wait),
            (Delivery { id: &step, ..first() }, stopping(OWN), None, Run),
            (first(), Some(Record { generation: 1, ..queued.clone() }), None, Outdated),
            (first(), Some(Record { edit: Some(Box::default()), ..queued.clone() }), None, Replace),
            (first(), None, None, End(DeadLetter(not_stored()))),
            (Delivery { fresh: &redriven, ..first() }, None, Some(Running), Run),
            (Delivery { id: &step, ..again() }, None, None, End(Duplicate)),
            (
                Delivery { id: &step, is_past_retention: true, ..first() },
                None,
                None,
                End(Duplicate),
            ),
            (Delivery { id: &step, ..first() }, None, None, End(DeadLetter(not_stored()))),
            (Delivery { is_cancelled: true, ..first() }, None, None, End(Cancelled)),
        ];
        for (row, (delivery, record, status, start)) in table.into_iter().enumerate() {
            let (new, decided) = delivery.start(record.as_ref(), NOW);
            assert_eq!((new.map(|record| record.status), decided), (status, start), "row {row}");
        }
    }
}
