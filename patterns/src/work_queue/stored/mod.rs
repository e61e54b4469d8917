//! Keeps the status and result of tasks in a store.
//!
//! Each task has one [record](record::Record). All changes of it expect its version, so each race has one winner.

mod changing;
mod checkpoint;
mod copy_keeper;
mod debounce;
mod direct;
mod dispatch;
mod edit;
mod erasure;
mod excerpt;
mod failures;
mod forms;
mod indexes;
mod info;
mod keeper;
mod key_end;
mod line;
mod list_plan;
mod listing;
mod lost;
mod marks;
mod merger;
mod notices;
mod payload;
mod payload_edit;
mod presence;
mod record;
mod recorder;
mod records;
mod republisher;
mod roll_call;
mod run;
mod settling;
mod spare;
mod starting;
mod status;
mod step_runs;
pub(crate) mod step_task;
mod submission_key;
mod suspects;
mod tasks;
mod turns;
mod unique_key;
pub(crate) mod upgrade;
mod urgency;
mod waiting;

pub use self::{
    changing::ChangeOutcome,
    dispatch::queue_of_lane,
    failures::TaskFailure,
    info::{CancelOutcome, TaskInfo, TaskPage, TaskQuery},
    listing::TaskCount,
    payload_edit::PayloadEdit,
    status::StoredStatus,
    tasks::Tasks,
};
pub(super) use self::{
    copy_keeper::CopyKeeper,
    debounce::Debounce,
    direct::Direct,
    dispatch::{Dispatch, Submission},
    line::Places,
    marks::{DEFAULT_RETENTION, MAX_RETENTION, MIN_RETENTION, mark},
    merger::postpone,
    notices::topology,
    recorder::{Begun, Recorder},
    roll_call::Attendee,
    run::Run,
    submission_key::SubmissionKey,
    turns::Turns,
    urgency::Source,
    waiting::end_parking,
};
pub(crate) use self::{
    direct::is_one_database,
    dispatch::dispatched_envelopes,
    erasure::CommandErasure,
    forms::{Form, visit_waiting},
    line::{HeldLine, Lines, lined_envelope, unattended_since},
    merger::{Merger, oldest_unmerged, unmerged_envelope},
};
