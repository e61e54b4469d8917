//! Gives each kind of item its duty and its end.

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

const TABLE: &[(&str, Runner, End)] = &[
    (SAGA, Duty("sagas not claimed"), Completed),
    (SAGA_MAIL, Duty("mail of sagas not delivered"), Completed),
    (FINISHED_SAGA, Duty("finished sagas not deleted"), Expires),
    (SAGA_RECEIPT, Duty("receipts of sagas not deleted"), Expires),
    (SAGA_TRACE, Duty("traces of sagas not deleted"), Expires),
    (FAILED_ATTEMPTS, Duty("failed attempts of sagas not deleted"), Expires),
    (FAILING_SAGA, Duty("marks of failing sagas not deleted"), Expires),
    (STEP_RESULT, Duty("results of local steps not deleted"), Expires),
    (IDEMPOTENCY_KEY, Duty("old idempotency keys not deleted"), Expires),
    (TASK, Duty("finished tasks not deleted"), Expires),
    (TASK_DISPATCH, Duty("debounced, changed or interrupted tasks not published"), Completed),
    (TASK_MERGE, Duty("keys of committed tasks not checked"), Completed),
    (LINE_CHECK, Duty("kept commands of entities not published"), Completed),
    (LINE_HEAD, Nothing, With(LINE_CHECK)),
    (LINED_COMMAND, Nothing, With(LINE_HEAD)),
    (TASK_KEY, Duty("old keys of tasks not deleted"), Expires),
    (TASK_KEY_END, Duty("unused keys of tasks not deleted"), Expires),
    (TASK_WORKER, Duty("records of stopped workers not deleted"), Expires),
    (TASK_ANSWER, Duty("answers of workers not deleted"), Expires),
    (TASK_QUEUE, Nothing, Kept),
    (TASK_SEARCH, Nothing, Completed),
    (TASK_HANDLERS, Nothing, Kept),
    (TALLY, Nothing, Kept),
    (LIMIT_LINE, Duty("parked tasks not resumed"), Completed),
    (RESUMED_TASK, Duty("tasks of crashed workers not parked again"), Completed),
    (LIMIT_BUCKET, Duty("unused keys of limits not deleted"), Expires),
    (LIMIT_GUARD, Nothing, With(LIMIT_BUCKET)),
    (PARKED_TASK, Nothing, With(RESUMED_TASK)),
    (RUN_TIME_SCHEDULE, Duty("run-time schedules not run"), Kept),
    (SCHEDULE, Nothing, Kept),
    (SCHEDULE_SERVICES, Nothing, With(SCHEDULE)),
    (SCHEDULER, Nothing, With(SCHEDULER)),
    (OUTBOX_RELAY, Lease, Kept),
    (TENANT_RELAY, Lease, Kept),
    (UNPUBLISHED_MESSAGE, Nothing, Kept),
    (PROJECTION, Nothing, Kept),
    (PROJECTION_FAILURE, Nothing, With(PROJECTION)),
    (PROJECTION_PAUSE, Nothing, Completed),
    (PROJECTION_INSTANCE, Nothing, With(PROJECTION_INSTANCE)),
    (PROJECTION_HISTORY, Nothing, With(PROJECTION)),
    (PROJECTION_DEFINITION, Nothing, With(PROJECTION)),
    (ERASURE_NOTICE, Nothing, With(PROJECTION)),
    (CONTRIBUTION, Nothing, With(ERASURE_NOTICE)),
    (EVENT_ORIGIN, Nothing, Kept),
    (REBUILD, Nothing, Completed),
    (LAST_REBUILD, Nothing, Kept),
    (VIEW, Nothing, Kept),
    (SNAPSHOT, Nothing, Kept),
    (PRESENCE, Nothing, Kept),
    (MEMBER, Nothing, With(MEMBER)),
    (SUCCESSOR, Nothing, Kept),
    (PROBE, Nothing, Kept),
    (RESTORE, Nothing, Kept),
    (SUBJECT_KEY, Nothing, Kept),
    (CHANGE, Duty("old records of changes not deleted"), Expires),
];

pub(super) fn failure(kind: &str) -> &'static str {
    match TABLE.iter().find(|row| row.0 == kind) {
        Some((_, Duty(failure), _)) => failure,
        _ => unreachable!("the table gives '{kind}' no duty"),
    }
}

/// Returns the kinds that have a duty or are a lease. Some are only the beginning of a kind.
pub fn claimed_kinds() -> impl Iterator<Item = &'static str> {
    TABLE.iter().filter(|row| !matches!(row.1, Nothing)).map(|row| row.0)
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
        for (kind, runner, end) in TABLE {
            match end {
                Expires => assert!(matches!(runner, Duty(_)), "nothing deletes '{kind}'"),
                With(other) => assert!(rows.contains(other), "{kind}"),
                Completed | Kept => {}
            }
        }
    }
}
