//! The kinds of the items that the patterns store. Users' items share the table, so new kinds begin with `postrider.`.
//!
//! Each kind needs a row in `duty/table.rs`.

/// Unfinished sagas. They have a kind of their own, so that work on them does not become slower with the number of
/// finished sagas.
pub(crate) const SAGA: &str = "saga";

/// Finished sagas. They are due when they must be deleted.
pub(crate) const FINISHED_SAGA: &str = "finished_saga";

/// The failed attempts of a step or undo, by the run ID of the saga and the step. They are due when they must be checked.
pub(crate) const FAILED_ATTEMPTS: &str = "postrider.failed_attempts";

/// Marks a saga with a step that keeps failing, by its ID. It is due when it must be checked.
pub(crate) const FAILING_SAGA: &str = "postrider.failing_saga";

/// The result that a local step or undo has committed, by the run ID of the saga and the step. It is due when it must be checked.
pub(crate) const STEP_RESULT: &str = "postrider.step_result";

/// Which saga has the signal of a step that can be undone. It is due when it must be checked.
pub(crate) const SENT_SIGNAL: &str = "postrider.sent_signal";

/// An event after its time, for the sagas that existed when it arrived. It is due when it must be deleted.
pub(crate) const EXPIRED_EVENT: &str = "postrider.expired_saga_event";

/// What is on its way to a saga, and the waits of sagas for tasks and events. It is due when an instance must look at it.
pub(crate) const SAGA_MAIL: &str = "postrider.saga_mail";
/// The reply to a signal, or a mark against the repeat of an event. It is due when it must be deleted.
pub(crate) const SAGA_RECEIPT: &str = "postrider.saga_receipt";
/// The state of each idempotency key. It is due when it must be deleted.
pub(crate) const IDEMPOTENCY_KEY: &str = "idempotency_key";

/// The status and result of a stored task, by its ID. It is due when it must be deleted.
pub(crate) const TASK: &str = "postrider.task";

/// The messages of stored tasks that are being submitted or changed. It is due if their submitter has crashed, or when the quiet time of
/// a debounced task ends.
pub const TASK_DISPATCH: &str = "postrider.task_dispatch";

/// A committed task with `unique_until_started` or `debounce`, until a relay has checked its key. The keys sort by time.
pub(crate) const TASK_MERGE: &str = "postrider.task_merge";

/// A kept command that waits for earlier ones of its entity. The key is the line, the time of sending, and an ID.
pub const LINED_COMMAND: &str = "postrider.lined_command";

/// The command of a line that was published last, by the line. It has an owner while it holds the line up.
pub(crate) const LINE_HEAD: &str = "postrider.line_head";

/// Due when a relay should look at a line. The key is the line and a hash of the ID of a command.
pub(crate) const LINE_CHECK: &str = "postrider.line_check";

/// The last stored task with a unique key, by a hash of the key. It is due when no task may need it any more.
pub(crate) const TASK_KEY: &str = "postrider.task_key";

/// The message of a submission that has joined a running task, by a hash of the task. It is due when it must be deleted.
pub(crate) const TASK_SPARE: &str = "postrider.task_spare";

/// The stored tasks that a worker runs, by its ID. It is due when it must be deleted.
pub(crate) const TASK_WORKER: &str = "postrider.task_worker";

/// Exists for each queue that has had a stored task, in its lane.
pub(crate) const TASK_QUEUE: &str = "postrider.task_queue";

/// The answer of a worker to a roll call, by the IDs of both. It is due when it must be deleted.
pub(crate) const TASK_ANSWER: &str = "postrider.task_answer";

/// Exists while a process looks for the overdue tasks of a queue among the parked ones. It is due when another may take over.
pub(crate) const TASK_SEARCH: &str = "postrider.task_search";

/// The types and versions that the workers of a long queue have handled, by its tenant and name.
pub(crate) const TASK_HANDLERS: &str = "postrider.task_handlers";

/// The last count of a large backlog, by its kind.
pub(crate) const TALLY: &str = "postrider.tally";

/// The state of a schedule, by its tenant and name.
pub(crate) const SCHEDULE: &str = "postrider.schedule";

/// The services that share a schedule, under the key of that. It changes only together with the schedule.
pub(crate) const SCHEDULE_SERVICES: &str = "postrider.schedule_services";

/// A schedule that was set at run time, by its tenant and name. It is due at its next tick.
pub(crate) const RUN_TIME_SCHEDULE: &str = "postrider.run_time_schedule";

/// The schedules that an instance defines, by its tenant and ID.
pub(crate) const SCHEDULER: &str = "postrider.scheduler";

/// One item with an empty key: the position of the last event from before format 7. Readers ignore unknown fields up to there.
pub(crate) const UNCHECKED_EVENTS: &str = "postrider.unchecked_events";
/// The entity type and the first service of a command, by its first name.
pub(crate) const COMMAND_OWNER: &str = "postrider.command_owner";
/// The hash of an erased entity, in the lane of a queue that may have dead letters of it. It is due when they must be discarded.
pub(crate) const ERASED_LETTERS: &str = "postrider.erased_letters";
/// Marks a saga's step on an erased entity. The key hashes the step and the stream. The data is the ID of the first event.
pub(crate) const ERASED_STEP: &str = "postrider.erased_step";
/// The entity that holds a unique value, by a hash of the value.
pub(crate) const UNIQUE_VALUE: &str = "postrider.unique_value";
/// Changes together with a unique value. One has a key that is never used again, and one counts the values of a subject.
pub(crate) const UNIQUE_GUARD: &str = "postrider.unique_guard";
/// Snapshots of entities, by the name of their stream.
pub(crate) const SNAPSHOT: &str = "snapshot";

/// What a projection of one type of entity writes, by its name.
pub(crate) const PROJECTION_DEFINITION: &str = "postrider.projection_definition";

/// The ID of an erased entity until a projection has removed it, by the ID of the erasure. The name of the projection follows.
pub(crate) const ERASURE_NOTICE: &str = "postrider.erasure_notice/";

/// The key of a shared row to which an entity has contributed, by hashes of both. The name of the projection follows.
pub(crate) const CONTRIBUTION: &str = "postrider.contribution/";

/// Checkpoints, by the name of their projection.
pub(crate) const PROJECTION: &str = "projection";

/// The event on which a projection fails, by the name of the projection.
pub(crate) const PROJECTION_FAILURE: &str = "postrider.projection_failure";

/// The owner of the lease of a projection that has paused it, by the name of the projection.
pub(crate) const PROJECTION_PAUSE: &str = "postrider.projection_pause";

/// The types of events that an instance of a projection handles, by the name of the projection and the instance.
pub(crate) const PROJECTION_INSTANCE: &str = "postrider.projection_instance";

/// The types of events that a projection has handled and skipped, by its name.
pub(crate) const PROJECTION_HISTORY: &str = "postrider.projection_history";

/// The views that a rebuild is emptying, by the name of the projection.
pub(crate) const REBUILD: &str = "postrider.rebuild";

/// One item with an empty key, whose data changes with each rebuild. An event would change the positions that programs see.
pub(crate) const LAST_REBUILD: &str = "postrider.last_rebuild";

/// Rows of a view. The name of the view follows.
pub(crate) const VIEW: &str = "view/";

/// No kind of items: the type of the event that records an erasure, and the first part of its stream.
pub(crate) const ERASURE: &str = "postrider.erased";

/// Messages that a relay has set aside. Their keys sort by ID.
pub(crate) const UNPUBLISHED_MESSAGE: &str = "unpublished_message";

/// The lease for the messages without a tenant. With it, a relay that knows no tenants publishes all messages.
pub(crate) const OUTBOX_RELAY: &str = "outbox_relay";

/// The lease for the messages of a tenant. The name of the tenant follows.
pub(crate) const TENANT_RELAY: &str = "postrider.relay/";

/// When an instance last offered to run the work of a lane.
pub(crate) const PRESENCE: &str = "postrider.presence";

/// One item with an empty key: the tenants that may use the store, with their brokers.
pub(crate) const ROSTER: &str = "postrider.tenants";

/// Marks a tenant of a store that has no [`ROSTER`] yet. The key begins with the tenant.
pub(crate) const MEMBER: &str = "postrider.member";

/// The tenant that has taken over the work of another, by the name of that one.
pub(crate) const SUCCESSOR: &str = "postrider.successor";

/// Written regularly to check that the store accepts changes, by the name of the service.
pub(crate) const PROBE: &str = "postrider.probe";

/// The last restore that an operator has declared.
pub(crate) const RESTORE: &str = "postrider.restore";
/// One item with an empty key, from a migration until the records of an earlier format have been rewritten.
pub(crate) const UPGRADE: &str = "postrider.upgrade";
/// A change by an operator, once by its time and once for each subject. It is due when it must be deleted.
pub(crate) const CHANGE: &str = "postrider.change";
/// The wrapped key of a subject or the mark of its erasure, by a hash of the subject.
pub(crate) const SUBJECT_KEY: &str = "postrider.subject_key";

/// The usage of one key of a limit. It is due when it must be deleted.
pub(crate) const LIMIT_BUCKET: &str = "postrider.limit_gate";

/// Changes together with a bucket, under a key that is never used again.
pub(crate) const LIMIT_GUARD: &str = "postrider.limit_guard";

/// Exists while tasks of a queue wait at a bucket. It is due when a worker should look at them.
pub(crate) const LIMIT_LINE: &str = "postrider.limit_line";

/// Tasks that wait for a limit. Their keys sort by line, priority and time.
pub const PARKED_TASK: &str = "postrider.parked_task";

/// Parked tasks that a worker is handling. They are due when its lease ends.
pub const RESUMED_TASK: &str = "postrider.resumed_task";

/// No kind of items: it stands for messages where a store expects a kind.
pub(crate) const OUTBOX: &str = "outbox";

/// Whether only Postrider writes items of this kind. The rows of views are the program's.
pub(super) fn is_internal(kind: &str) -> bool {
    let without_prefix = [
        SAGA,
        FINISHED_SAGA,
        IDEMPOTENCY_KEY,
        SNAPSHOT,
        PROJECTION,
        UNPUBLISHED_MESSAGE,
        OUTBOX_RELAY,
    ];
    kind.starts_with("postrider.") || without_prefix.contains(&kind)
}
