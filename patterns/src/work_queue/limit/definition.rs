use std::{fmt, sync::Arc, time::Duration};

use tokio::sync::Notify;

use super::usage::{Bounds, Rate};
use crate::{
    codec::CodecError,
    version::{Accepts, Labelled, Versions},
    work_queue::Task,
};

pub(super) const DEFAULT_LEASE: Duration = Duration::from_secs(15);
const MIN_LEASE: Duration = Duration::from_secs(1);
const MAX_TIME: Duration = Duration::from_secs(366 * 24 * 3_600);

pub(super) type KeyOf = Arc<dyn Fn(Labelled<'_>) -> Result<String, CodecError> + Send + Sync>;

type NumberOf = Arc<dyn Fn(&str) -> Option<u32> + Send + Sync>;

/// Limits how often, and how many at once, tasks run in all instances together.
///
/// Add it with [`Worker::limit`](crate::Worker::limit). A task over the limit is parked in the worker's store. It does not
/// fail, and delays no task with another key. Each retry counts as a start.
///
/// A worker needs little memory, however many keys and parked tasks there are. The stored state of an idle key is deleted.
///
/// If more than 64 keys are waiting, a worker can take up to 15 seconds longer to notice a free slot. This affects slots that were
/// held by a stopped or crashed worker, or by another queue.
///
/// A task that starts immediately costs two commits. It costs three if its limit has both a rate and [`at_once`](Self::at_once).
/// Tasks that are parked or resumed together share their commits.
///
/// # Example: five invoices a second and two at once, for each customer
///
/// ```
/// use postrider::{Limit, Task, Worker};
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Serialize, Deserialize)]
/// struct Invoice { customer: String }
/// impl Task for Invoice { const TYPE: &'static str = "invoice"; }
///
/// let limit = Limit::per_second(5).and_at_once(2).by(|task: &Invoice| task.customer.clone());
/// let worker = Worker::new("invoice").limit(limit);
/// # drop(worker);
/// ```
#[derive(Clone)]
#[must_use = "add it to a worker"]
pub struct Limit {
    pub(super) bounds: Bounds,
    pub(super) name: Option<String>,
    /// By task type. Empty if all tasks have one key.
    pub(super) keys: Vec<(Accepts, KeyOf)>,
    rate_for: Option<NumberOf>,
    at_once_for: Option<NumberOf>,
    /// Notifies the other workers of this process that have a clone.
    pub(super) freed: Arc<Notify>,
}

impl Limit {
    fn new(rate: Option<Rate>, at_once: Option<u32>) -> Self {
        let bounds = Bounds { rate, at_once, lease: DEFAULT_LEASE };
        Self {
            bounds,
            name: None,
            keys: Vec::new(),
            rate_for: None,
            at_once_for: None,
            freed: Arc::default(),
        }
    }

    /// Allows `tasks` starts in any second.
    pub fn per_second(tasks: u32) -> Self {
        Self::per(tasks, Duration::from_secs(1))
    }

    /// Allows `tasks` starts in any `period`, from 1 millisecond to 366 days. They may all start at the same moment.
    pub fn per(tasks: u32, period: Duration) -> Self {
        Self::new(Some(Rate { tasks, period }), None)
    }

    /// Allows `tasks` running handlers.
    pub fn at_once(tasks: u32) -> Self {
        Self::new(None, Some(tasks))
    }

    /// Also limits the running handlers, as [`at_once`](Self::at_once) does.
    pub const fn and_at_once(mut self, tasks: u32) -> Self {
        self.bounds.at_once = Some(tasks);
        self
    }

    /// Applies the limit to tasks of type `T`, for each result of `key`. Call it for each type that shares the limit; tasks
    /// of other types are not limited. Default: all tasks of the worker count together.
    ///
    /// `key` must depend only on the task. If it panics, the task is dead-lettered.
    pub fn by<T: Task, K: ToString>(
        mut self,
        key: impl Fn(&T) -> K + Send + Sync + 'static,
    ) -> Self {
        let versions = Versions::of_task();
        let key_of: KeyOf =
            Arc::new(move |task| Ok(key(&versions.read(task.version, task.data)?).to_string()));
        self.keys.push((Accepts::of(versions), key_of));
        self
    }

    /// Gives some [keys](Self::by) another number of starts in the period, such as the customers of a larger plan. With `None`,
    /// a key has the number of the limit. Zero counts as 1.
    ///
    /// `tasks` runs for each task, so it must not block. Its result may change, and then applies from the next start. If it
    /// panics, the task is dead-lettered.
    pub fn rate_for(mut self, tasks: impl Fn(&str) -> Option<u32> + Send + Sync + 'static) -> Self {
        self.rate_for = Some(Arc::new(tasks));
        self
    }

    /// As [`rate_for`](Self::rate_for), for the number of running handlers.
    pub fn at_once_for(
        mut self,
        tasks: impl Fn(&str) -> Option<u32> + Send + Sync + 'static,
    ) -> Self {
        self.at_once_for = Some(Arc::new(tasks));
        self
    }

    /// Returns the limit with the numbers of one key.
    pub(super) fn for_key(self: &Arc<Self>, key: &str) -> Arc<Self> {
        let number = |of: &Option<NumberOf>| Some(of.as_ref()?(key)?.max(1));
        let (starts, slots) = (number(&self.rate_for), number(&self.at_once_for));
        if starts.is_none() && slots.is_none() {
            return Arc::clone(self);
        }
        let Bounds { rate, at_once, lease } = self.bounds;
        let rate = rate.map(|rate| Rate { tasks: starts.unwrap_or(rate.tasks), ..rate });
        let bounds = Bounds { rate, at_once: slots.or(at_once), lease };
        Arc::new(Self { bounds, ..Self::clone(self) })
    }

    /// Shares the limit with all workers of the same store and [`Tenant`](crate::store::Tenant) that use this name. Give
    /// them the same numbers. Default: only the workers of one queue share it.
    ///
    /// The name is also the identity of the limit across deploys. Without one, adding or removing a call of
    /// [`by`](Self::by) can make it count from zero. Several limits for one task type are told apart by their numbers.
    pub fn named(mut self, name: impl Into<String>) -> Self {
        self.name = Some(name.into());
        self
    }

    /// Sets the time after which the slots of a crashed worker return, from 1 second to 366 days. Default: 15 seconds.
    ///
    /// If a worker cannot reach the store for 60 to 80 % of this time, it cancels the handlers that count towards
    /// [`at_once`](Self::at_once). Their tasks run again later, without a counted failure.
    pub const fn lease(mut self, time: Duration) -> Self {
        self.bounds.lease = time;
        self
    }

    /// Returns the functions for the tasks of a handler.
    pub(super) fn keys_for(&self, handler: &Accepts) -> impl Iterator<Item = &KeyOf> {
        let same = |it: &Accepts| it.name == handler.name && it.version == handler.version;
        let has_own = self.keys.iter().any(|(it, _)| same(it));
        let fits = move |it: &Accepts| match has_own {
            true => same(it),
            false => it.has_name(&handler.name) && it.known.contains(&handler.version),
        };
        self.keys.iter().filter(move |(it, _)| fits(it)).map(|(_, key)| key)
    }

    pub(super) fn problem(&self) -> Option<&'static str> {
        let Bounds { rate, at_once, lease } = self.bounds;
        if at_once == Some(0) || rate.is_some_and(|rate| rate.tasks == 0) {
            Some("a limit allows 0 tasks; allow at least 1, or pause the worker")
        } else if rate.is_some_and(|rate| rate.period.as_millis() == 0 || rate.period > MAX_TIME) {
            Some("the period of a limit must be from 1 millisecond to 366 days")
        } else if !(MIN_LEASE..=MAX_TIME).contains(&lease) {
            Some("the lease of a limit must be from 1 second to 366 days")
        } else if self.keys.is_empty() && (self.rate_for.is_some() || self.at_once_for.is_some()) {
            Some("a limit has numbers for keys, but no key; call Limit::by")
        } else if self.rate_for.is_some() && rate.is_none() {
            Some("Limit::rate_for needs a rate; begin with Limit::per or Limit::per_second")
        } else if self.at_once_for.is_some() && at_once.is_none() {
            Some("Limit::at_once_for needs a number for the other keys; call Limit::and_at_once")
        } else {
            None
        }
    }
}

impl fmt::Debug for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let tasks: Vec<_> = self.keys.iter().map(|(it, _)| &it.name).collect();
        f.debug_struct("Limit")
            .field("bounds", &self.bounds)
            .field("name", &self.name)
            .field("tasks", &tasks)
            .finish_non_exhaustive()
    }
}
