//! Gives each kind of item its duty and its end, and says whether it holds the messages of tasks.

use self::{
    End::{Completed, Expires, Kept, With},
    Runner::{Duty, Lease, Nothing},
};
use crate::store::kinds::*;

/// What claims the due items of a kind.
#[derive(Debug, Clone, Copy)]
enum Runner {
    /// A [duty](super::Duty), with the text of its failure.
    Duty(&'static str),
    /// The one item is a [lease](crate::store::Lease).
    Lease,
    Nothing,
}

/// What deletes an item.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    /// Its duty, when it is due.
    Expires,
    /// The commit that completes its work.
    Completed,
    /// The commit that deletes or changes an item of this kind.
    With(&'static str),
    /// A program or an operator. Their number grows at most with the entities and their events.
    Kept,
}

/// An item in which the message of a stored task waits. The search for lost tasks reads these in this order, and takes a task
/// for lost if its message is in any other item.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum TaskPlace {
    Dispatch,
    Parked,
    Resumed,
    Merge,
    Line,
}

const TABLE: &[(&str, Runner, End, Option<TaskPlace>)] = &[
    (SAGA, Duty("sagas not claimed"), Completed, None),
    (SAGA_MAIL, Duty("mail of sagas not delivered"), Completed, None),
    (FINISHED_SAGA, Duty("finished sagas not deleted"), Expires, None),
    (SAGA_RECEIPT, Duty("receipts of sagas not deleted"), Expires, None),
    (FAILED_ATTEMPTS, Duty("failed attempts of sagas not deleted"), Expires, None),
    (FAILING_SAGA, Duty("marks of failing sagas not deleted"), Expires, None),
    (STEP_RESULT, Duty("results of local steps not deleted"), Expires, None),
    (SENT_SIGNAL, Duty("records of sent signals not deleted"), Expires, None),
    (EXPIRED_EVENT, Duty("expired events of sagas not deleted"), Expires, None),
    (IDEMPOTENCY_KEY, Duty("old idempotency keys not deleted"), Expires, None),
    (TASK, Duty("finished tasks not deleted"), Expires, None),
    (
        TASK_DISPATCH,
        Duty("debounced, changed or interrupted tasks not published"),
        Completed,
        Some(TaskPlace::Dispatch),
    ),
    (TASK_MERGE, Duty("keys of committed tasks not checked"), Completed, Some(TaskPlace::Merge)),
    (LINE_CHECK, Duty("kept commands of entities not published"), Completed, None),
    (LINE_HEAD, Nothing, With(LINE_CHECK), None),
    (LINED_COMMAND, Nothing, With(LINE_HEAD), Some(TaskPlace::Line)),
    (TASK_KEY, Duty("old keys of tasks not deleted"), Expires, None),
    (TASK_SPARE, Duty("spare messages of tasks not deleted"), Expires, None),
    (TASK_WORKER, Duty("records of stopped workers not deleted"), Expires, None),
    (TASK_ANSWER, Duty("answers of workers not deleted"), Expires, None),
    (TASK_QUEUE, Nothing, Kept, None),
    (TASK_SEARCH, Nothing, Completed, None),
    (TASK_HANDLERS, Nothing, Kept, None),
    (TALLY, Nothing, Kept, None),
    (LIMIT_LINE, Duty("parked tasks not resumed"), Completed, None),
    (
        RESUMED_TASK,
        Duty("tasks of crashed workers not parked again"),
        Completed,
        Some(TaskPlace::Resumed),
    ),
    (LIMIT_BUCKET, Duty("unused keys of limits not deleted"), Expires, None),
    (LIMIT_GUARD, Nothing, With(LIMIT_BUCKET), None),
    (PARKED_TASK, Nothing, With(RESUMED_TASK), Some(TaskPlace::Parked)),
    (RUN_TIME_SCHEDULE, Duty("run-time schedules not run"), Kept, None),
    (SCHEDULE, Nothing, Kept, None),
    (SCHEDULE_SERVICES, Nothing, With(SCHEDULE), None),
    (SCHEDULER, Nothing, With(SCHEDULER), None),
    (OUTBOX_RELAY, Lease, Kept, None),
    (TENANT_RELAY, Lease, Kept, None),
    (UNPUBLISHED_MESSAGE, Nothing, Kept, None),
    (PROJECTION, Nothing, Kept, None),
    (PROJECTION_FAILURE, Nothing, With(PROJECTION), None),
    (PROJECTION_PAUSE, Nothing, Completed, None),
    (PROJECTION_INSTANCE, Nothing, With(PROJECTION_INSTANCE), None),
    (PROJECTION_HISTORY, Nothing, With(PROJECTION), None),
    (PROJECTION_DEFINITION, Nothing, With(PROJECTION), None),
    (ERASURE_NOTICE, Nothing, With(PROJECTION), None),
    (CONTRIBUTION, Nothing, With(ERASURE_NOTICE), None),
    (UPGRADE, Nothing, Completed, None),
    (REBUILD, Nothing, Completed, None),
    (LAST_REBUILD, Nothing, Kept, None),
    (VIEW, Nothing, Kept, None),
    (UNIQUE_VALUE, Nothing, Kept, None),
    (UNIQUE_GUARD, Nothing, With(UNIQUE_VALUE), None),
    (SNAPSHOT, Nothing, Kept, None),
    (UNCHECKED_EVENTS, Nothing, Kept, None),
    (COMMAND_OWNER, Nothing, Kept, None),
    (ERASED_LETTERS, Duty("dead letters of erased entities not discarded"), Completed, None),
    (ERASED_STEP, Nothing, Kept, None),
    (PRESENCE, Nothing, Kept, None),
    (ROSTER, Nothing, Kept, None),
    (MEMBER, Nothing, With(ROSTER), None),
    (SUCCESSOR, Nothing, Kept, None),
    (PROBE, Nothing, Kept, None),
    (RESTORE, Nothing, Kept, None),
    (SUBJECT_KEY, Nothing, Kept, None),
    (CHANGE, Duty("old records of changes not deleted"), Expires, None),
];

pub(super) fn failure(kind: &str) -> &'static str {
    match TABLE.iter().find(|row| row.0 == kind) {
        Some((_, Duty(failure), ..)) => failure,
        _ => unreachable!("the table gives '{kind}' no duty"),
    }
}

/// Returns the kinds that have a duty or are a lease. Some are only the beginning of a kind.
pub fn claimed_kinds() -> impl Iterator<Item = &'static str> {
    TABLE.iter().filter(|row| !matches!(row.1, Nothing)).map(|row| row.0)
}

/// Returns the places of tasks in their order, each with its kind.
pub(crate) fn task_places() -> Vec<(TaskPlace, &'static str)> {
    let mut places: Vec<_> = TABLE.iter().filter_map(|row| Some((row.3?, row.0))).collect();
    places.sort_unstable();
    places
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_has_a_row_and_an_end() {
        let constants = include_str!("../kinds.rs").split(": &str = \"").skip(1);
        let mut kinds: Vec<_> = constants.filter_map(|rest| rest.split('"').next()).collect();
        kinds.retain(|kind| ![OUTBOX, ERASURE].contains(kind));
        let mut rows: Vec<_> = TABLE.iter().map(|row| row.0).collect();
        kinds.sort_unstable();
        rows.sort_unstable();
        assert_eq!(rows, kinds);
        for (kind, runner, end, _) in TABLE {
            match end {
                Expires => assert!(matches!(runner, Duty(_)), "nothing deletes '{kind}'"),
                With(other) => assert!(rows.contains(other), "{kind}"),
                Completed | Kept => {}
            }
        }
    }
}
