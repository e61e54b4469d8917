// `TaskWithResult` is a separate trait because associated types have no defaults.
use std::fmt::Display;

use serde::{Serialize, de::DeserializeOwned};

use crate::version::{Earlier, Versions};

/// A task type. `postrider::prelude` has a derive for it.
///
/// # Example: two task types in one queue
///
/// ```
/// use postrider::Task;
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Serialize, Deserialize)]
/// struct DailyReport { day: String }
///
/// impl Task for DailyReport {
///     const TYPE: &'static str = "daily_report";
///     const QUEUE: &'static str = "generate_report";
/// }
///
/// #[derive(Serialize, Deserialize)]
/// struct YearlyReport { year: u16 }
///
/// impl Task for YearlyReport {
///     const TYPE: &'static str = "yearly_report";
///     const QUEUE: &'static str = "generate_report";
/// }
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a task",
    note = "add `#[derive(Serialize, Deserialize, Task)]` and `#[task(\"name\")]` to it"
)]
#[doc(alias = "job")]
pub trait Task: Serialize + DeserializeOwned + Send + Sync + 'static {
    /// Task type on the wire.
    const TYPE: &'static str;

    /// Queue to which the task is submitted. Default: the first type that the task has had, so a rename keeps the queue.
    ///
    /// A queue name has 1 to 255 bytes, and no line break or NUL. It must not begin with `amq.`. Stay well below 255 bytes, because
    /// derived names such as `dead_letter_{queue}` have the same limit. With an invalid name, the start of a worker or the first
    /// submission fails.
    const QUEUE: &'static str = match Self::FORMER_NAMES {
        [first, ..] => first,
        [] => Self::TYPE,
    };

    /// Whether each task of this type is [stored](crate::SubmitOptions::stored). Its submitters and workers then need a
    /// store. Default: false.
    const IS_STORED: bool = false;

    /// [Priority](crate::SubmitOptions::priority) of each task of this type that is submitted without one. Default: none.
    // `PRIORITY` would be ambiguous for a type that is also the job of another library.
    const TASK_PRIORITY: Option<u8> = None;

    /// Set by the derive, because no bound can require that a type lacks [`TaskWithResult`].
    #[doc(hidden)]
    const DECLARES_OUTPUT: bool = false;

    /// [Version](crate::version) of the parameters. Default: 1.
    // `VERSION` would be ambiguous for a type that is also an `Event`.
    const PARAMS_VERSION: u32 = 1;

    /// Types that this task had before it was renamed, the oldest first. Its handler also receives those. Default: none.
    const FORMER_NAMES: &'static [&'static str] = &[];

    /// Names the [earlier form](crate::version) of this type, with [`Earlier::task`]. Default: none.
    fn earlier() -> Earlier<Self> {
        Earlier::none()
    }

    /// Returns the unique key of this task. Default: none.
    ///
    /// It is ignored if the submission has a key or an ID of its own, or is [`not_unique`](crate::SubmitOptions::not_unique).
    /// Schedules and the steps of sagas ignore it too, because each needs a run of its own.
    fn declared_key(&self) -> Option<TaskKey> {
        None
    }

    /// Returns the [tag](crate::SubmitOptions::with_tag) of this task, for a submission that is stored and has none of its own.
    /// Default: none. A step of a saga then has the tag of its saga.
    fn declared_tag(&self) -> Option<String> {
        None
    }
}

/// The unique key that a task [declares](Task::declared_key). Tasks of different types never share one.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum TaskKey {
    /// As [`SubmitOptions::unique`](crate::SubmitOptions::unique()), but of any length.
    Unique(String),
    /// As [`SubmitOptions::unique_until_started`](crate::SubmitOptions::unique_until_started). A tracked task ignores it.
    UntilStarted(String),
}

/// For the derive: gives a closure the type of its parameter.
pub fn key_text<'a, T, K: Display>(task: &'a T, key: impl FnOnce(&'a T) -> K) -> String {
    key(task).to_string()
}

impl<T: Task> Versions<T> {
    /// Returns those of a task.
    #[must_use]
    pub const fn of_task() -> Self {
        Self::new(T::TYPE, T::FORMER_NAMES, T::PARAMS_VERSION, T::earlier)
    }
}

impl<T: Task> Earlier<T> {
    /// Converts tasks of the type `Old`. Results are not converted; if they change, keep a handler for each version.
    pub fn task<Old: Task>(convert: fn(Old) -> T) -> Self {
        const { Versions::<T>::of_task().assert_follows(Versions::<Old>::of_task()) };
        const {
            assert!(
                !Old::DECLARES_OUTPUT,
                "the earlier form has an output; declare the same one, or keep a handler for each version"
            );
        };
        Self::new(Versions::of_task(), convert)
    }
}

impl<T: TaskWithResult> Earlier<T> {
    /// As [`task`](Self::task), and checks that both types have the same result.
    pub fn task_with_result<Old: TaskWithResult<Output = T::Output>>(
        convert: fn(Old) -> T,
    ) -> Self {
        const { Versions::<T>::of_task().assert_follows(Versions::<Old>::of_task()) };
        Self::new(Versions::of_task(), convert)
    }
}

/// A task that returns a result to [its submitter](crate::WorkQueue::submit_for_result).
///
/// # Example: a task with a result
///
/// ```
/// use postrider::{Task, TaskWithResult, Worker};
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Serialize, Deserialize)]
/// struct CountWords { text: String }
///
/// impl Task for CountWords { const TYPE: &'static str = "count_words"; }
/// impl TaskWithResult for CountWords { type Output = usize; }
///
/// let worker = Worker::new("count_words")
///     .on_result(|task: CountWords, _context| async move { Ok(task.text.split(' ').count()) });
/// # drop(worker);
/// ```
#[diagnostic::on_unimplemented(
    message = "the task `{Self}` has no result",
    note = "add `output = Type` to its `#[task(…)]`"
)]
pub trait TaskWithResult: Task {
    /// Type of the result.
    type Output: Serialize + DeserializeOwned + Send + Sync + 'static;
}
