//! The tasks of the campaign, and the limits that apply to them.

use std::time::Duration;

use postrider::{
    Task, TaskWithResult,
    reexports::chrono::{DateTime, Utc},
};
use serde::{Deserialize, Serialize};

/// The limits of each customer, on the queues `rate` and `slots`.
pub(crate) const PER_PERIOD: u32 = 3;
pub(crate) const AT_ONCE: u32 = 2;

/// With a shorter one, the delays of a loaded machine would hide an exceeded rate.
pub(crate) const PERIOD: Duration = Duration::from_secs(4);

/// The schedules with their intervals. The tasks of the first are not stored, so that no record can hide a repeated tick.
pub(crate) const SCHEDULES: [(&str, Duration); 2] =
    [("plain", Duration::from_millis(250)), ("stored", Duration::from_millis(400))];

/// The code of the error of [`Plan::Fail`].
pub(crate) const REFUSED: &str = "REFUSED";

/// What the handler does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Plan {
    Succeed,
    Fail,
    FailOnce,
    PostponeTwice,
    AwaitCancellation,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Job {
    pub(crate) program: i32,
    pub(crate) plan: Plan,
    /// The customer, or the mark of a tick.
    pub(crate) key: String,
    /// No handler can receive the job before this time.
    pub(crate) not_before: DateTime<Utc>,
}

/// Declares a type of task for each queue. Its result is the number of the run that has committed it.
macro_rules! queues {
    ($($task:ident: $queue:literal),*) => {$(
        #[derive(Debug, Serialize, Deserialize)]
        pub(crate) struct $task(pub(crate) Job);

        impl Task for $task {
            const TYPE: &'static str = $queue;
        }

        impl TaskWithResult for $task {
            type Output = i64;
        }
    )*};
}

queues!(Single: "single", Batched: "batched", Expiring: "expiring", Rate: "rate", Slots: "slots", Beat: "beat");
