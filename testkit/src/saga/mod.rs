//! Tests a saga with every failure that can happen to it.
//!
//! [`explore`] runs a saga in memory, again and again, each time with other faults: rejected, lost and repeated calls,
//! timeouts, crashes, cancellations, and steps that finish in another order. After each run, the services must be
//! consistent: every completed step was done exactly once, and everything else was undone.
//!
//! A run ends when the saga [continues as a new one](Saga::continue_as).
//!
//! [`replay()`] runs a saga with the results that it received in production.
//!
//! # Example
//!
//! ```
//! use std::collections::BTreeSet;
//!
//! use postrider::{HandlerError, Request, saga::Saga};
//! use postrider_testkit::saga::explore;
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Serialize, Deserialize)]
//! struct Reserve(u64);
//! impl Request for Reserve { const METHOD: &'static str = "reserve"; type Reply = (); }
//!
//! #[derive(Serialize, Deserialize)]
//! struct Release(u64);
//! impl Request for Release { const METHOD: &'static str = "release"; type Reply = (); }
//!
//! async fn book_trip(saga: Saga, trip: u64) -> Result<(), HandlerError> {
//!     saga.call("flights", &Reserve(trip)).undo(&Release(trip)).await?;
//!     saga.call("hotels", &Reserve(trip)).await // The undo is missing.
//! }
//!
//! #[derive(Debug, Clone, Default, PartialEq)]
//! struct Bookings { flights: BTreeSet<u64>, hotels: BTreeSet<u64> }
//!
//! let report = explore(book_trip, &7, Bookings::default())
//!     .serve("flights", |all: &mut Bookings, Reserve(trip)| { all.flights.insert(trip); Ok(()) })
//!     .serve("flights", |all: &mut Bookings, Release(trip)| { all.flights.remove(&trip); Ok(()) })
//!     .serve("hotels", |all: &mut Bookings, Reserve(trip)| { all.hotels.insert(trip); Ok(()) })
//!     .find_failure()
//!     .expect("the saga has an error");
//! assert!(report.contains("hotels.reserve 7 was done and has no undo"), "{report}");
//! ```

mod fault;
mod replay;
mod run;
mod services;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, VecDeque},
    fmt::{self, Debug},
};

use postrider_patterns::{
    Event, HandlerError, Request,
    saga::{Saga, SagaFunction, SagaInput, Signal, TaskStep},
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::Value;

pub use self::replay::replay;
use self::{fault::Fault, run::Run, services::Handler};

/// The faults of a run, each with the number of the event that it affects.
type Schedule = Vec<(usize, Fault)>;

/// Creates an exploration of a saga. Its services share `state`.
///
/// The state is compared after each run. It should therefore contain only what must be consistent: leave out logs,
/// counters of calls, and effects that need no undo, such as notifications.
///
/// # Panics
///
/// If the input cannot be encoded as JSON.
pub fn explore<S, I, T, F, Fut>(saga: F, input: &I, state: S) -> Explore<S>
where
    S: Clone + PartialEq + Debug,
    I: Serialize + DeserializeOwned + Send + 'static,
    T: Serialize + 'static,
    F: Fn(Saga, I) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<T, HandlerError>> + Send + 'static,
{
    Explore {
        function: SagaFunction::new(saga),
        input: encode(input),
        state,
        methods: BTreeMap::new(),
        commands: BTreeMap::new(),
        work: BTreeMap::new(),
        undos: BTreeMap::new(),
        tasks: BTreeMap::new(),
        children: BTreeMap::new(),
        events: BTreeMap::new(),
        inbox: Vec::new(),
        signals: BTreeMap::new(),
        invariant: Box::new(|_| true),
        max_faults: 2,
    }
}

/// An exploration of a saga; see [`explore`].
#[must_use = "an exploration does nothing until it is run"]
pub struct Explore<S> {
    function: SagaFunction,
    input: Value,
    state: S,
    /// By service and method.
    methods: BTreeMap<(String, String), Handler<S>>,
    /// By type.
    commands: BTreeMap<String, Handler<S>>,
    /// The closures of `Saga::run`, by name.
    work: BTreeMap<String, Handler<S>>,
    /// The local undos, by the name of their step.
    undos: BTreeMap<String, Handler<S>>,
    tasks: BTreeMap<String, Handler<S>>,
    /// What a child does, and how it undoes that.
    children: BTreeMap<String, (Handler<S>, Handler<S>)>,
    /// By first name and key.
    events: BTreeMap<(String, String), Value>,
    /// The signals that are sent once, in this order.
    inbox: Vec<(String, Value)>,
    signals: BTreeMap<String, Value>,
    invariant: Box<dyn Fn(&S) -> bool>,
    max_faults: usize,
}

impl<S: Clone + PartialEq + Debug> Explore<S> {
    /// Adds a method of a service that handles each idempotency key once, as an `RpcServer` with a store does.
    pub fn serve<R: Request>(
        self,
        service: &str,
        handler: impl Fn(&mut S, R) -> Result<R::Reply, HandlerError> + 'static,
    ) -> Self {
        self.serve_named(service, R::METHOD, handler)
    }

    /// As [`serve`](Self::serve), for a method that is called by its name.
    pub fn serve_named<P: DeserializeOwned, R: Serialize>(
        mut self,
        service: &str,
        method: &str,
        handler: impl Fn(&mut S, P) -> Result<R, HandlerError> + 'static,
    ) -> Self {
        let handler = Handler::once(move |state, params, _key| handler(state, params));
        self.methods.insert((service.to_owned(), method.to_owned()), handler);
        self
    }

    /// Stands for the sagas to which steps [send](Saga::signal_saga) this type of signal. It handles each signal once.
    pub fn serve_signal<T: Signal>(
        self,
        handler: impl Fn(&mut S, T) -> Result<(), HandlerError> + 'static,
    ) -> Self {
        self.serve_named("postrider.sagas", T::NAME, handler)
    }

    /// Adds the handler of a type of [commands](Saga::command), which handles each command once. It receives the ID of the
    /// aggregate.
    pub fn serve_command<C: Request>(
        mut self,
        handler: impl Fn(&mut S, &str, C) -> Result<C::Reply, HandlerError> + 'static,
    ) -> Self {
        #[derive(Deserialize)]
        struct Params<C> {
            aggregate_id: String,
            data: C,
        }
        let handler = Handler::once(move |state, params: Params<C>, _key| {
            handler(state, &params.aggregate_id, params.data)
        });
        self.commands.insert(C::METHOD.to_owned(), handler);
        self
    }

    /// Adds a method of a service that does not recognise repeated calls. The handler receives the idempotency key, and
    /// must cope with repeated calls, and with an undo before its call.
    pub fn serve_repeatedly<R: Request>(
        mut self,
        service: &str,
        handler: impl Fn(&mut S, R, &str) -> Result<R::Reply, HandlerError> + 'static,
    ) -> Self {
        let name = (service.to_owned(), R::METHOD.to_owned());
        self.methods.insert(name, Handler::repeated(handler));
        self
    }

    /// Replaces the work of a [`Saga::run`] step. The handler receives the idempotency key, and must cope with
    /// repetitions.
    ///
    /// Without it, the closure of the saga runs. It must then return without waiting.
    pub fn run_named<R: Serialize>(
        mut self,
        name: &str,
        handler: impl Fn(&mut S, &str) -> Result<R, HandlerError> + 'static,
    ) -> Self {
        let handler = Handler::repeated(move |state, (): (), key: &str| handler(state, key));
        self.work.insert(name.to_owned(), handler);
        self
    }

    /// Replaces the local undo of the step with this name, method or type. The handler receives the idempotency key of the
    /// step, and must cope with repetitions, and with a step that has never run.
    pub fn undo_named(
        mut self,
        name: &str,
        handler: impl Fn(&mut S, &str) -> Result<(), HandlerError> + 'static,
    ) -> Self {
        let handler = Handler::repeated(move |state, (): (), key: &str| handler(state, key));
        self.undos.insert(name.to_owned(), handler);
        self
    }

    /// Adds the worker of a [task](Saga::task), which handles each task once. Detached tasks do not run.
    pub fn serve_task<T: TaskStep>(
        mut self,
        handler: impl Fn(&mut S, T) -> Result<T::Value, HandlerError> + 'static,
    ) -> Self {
        self.tasks.insert(
            T::TYPE.to_owned(),
            Handler::once(move |state, task, _key| handler(state, task)),
        );
        self
    }

    /// Stands in for a [child](Saga::child): `run` has the effect of all its steps, and `undo` that of their undos. If `run`
    /// fails, it must leave the state as it was. Explore the function of the child separately. Detached children do not run.
    pub fn serve_child<I: SagaInput>(
        mut self,
        run: impl Fn(&mut S, I) -> Result<I::Output, HandlerError> + 'static,
        undo: impl Fn(&mut S, I) + 'static,
    ) -> Self {
        let run = Handler::once(move |state, input, _key| run(state, input));
        let undo = Handler::once(move |state, input, _key| {
            undo(state, input);
            Ok(())
        });
        self.children.insert(I::NAME.to_owned(), (run, undo));
        self
    }

    /// Delivers an event whenever the saga [waits](Saga::event) for its type and key.
    ///
    /// # Panics
    ///
    /// If the event has no key, or cannot be encoded as JSON.
    pub fn event<E: Event>(mut self, event: &E) -> Self {
        let name = E::FORMER_NAMES.first().unwrap_or(&E::TYPE);
        let key = event.aggregate_id().expect("the event has a key");
        self.events.insert(((*name).to_owned(), key.into_owned()), encode(event));
        self
    }

    /// Sends a signal once, after those of earlier calls, when the saga waits for it.
    ///
    /// # Panics
    ///
    /// If the signal cannot be encoded as JSON.
    pub fn send<G: Signal>(mut self, signal: &G) -> Self {
        self.inbox.push((G::NAME.to_owned(), encode(signal)));
        self
    }

    /// Sends a signal whenever the saga waits for it.
    ///
    /// # Panics
    ///
    /// If the value cannot be encoded as JSON.
    pub fn signal(mut self, name: &str, value: &impl Serialize) -> Self {
        self.signals.insert(name.to_owned(), encode(value));
        self
    }

    /// Sets a condition that the state must meet after each run, whether the saga completed or was undone.
    pub fn invariant(mut self, holds: impl Fn(&S) -> bool + 'static) -> Self {
        self.invariant = Box::new(holds);
        self
    }

    /// Sets the maximum number of faults in a run. Default: 2. The number of runs grows exponentially with it.
    pub const fn max_faults(mut self, max_faults: usize) -> Self {
        self.max_faults = max_faults;
        self
    }

    /// Runs the saga with all combinations of faults, and returns the number of runs.
    ///
    /// Call it from an ordinary `#[test]`. Within a tokio runtime, it finds fewer waits outside of steps.
    ///
    /// # Panics
    ///
    /// If a run fails, with a report of the run with the fewest faults.
    #[track_caller]
    pub fn run(&self) -> usize {
        match self.search() {
            Ok(runs) => runs,
            Err(report) => panic!("{report}"),
        }
    }

    /// Runs the saga as [`run`](Self::run), and returns the report of a failed run.
    #[must_use]
    pub fn find_failure(&self) -> Option<String> {
        self.search().err()
    }

    /// Tries schedules with fewer and earlier faults first.
    fn search(&self) -> Result<usize, String> {
        let mut schedules = VecDeque::from([Schedule::new()]);
        let mut runs = 0;
        while let Some(schedule) = schedules.pop_front() {
            runs += 1;
            let events = Run::new(self, &schedule).finish().map_err(|failure| {
                format!("the saga fails in run {runs}, with {} faults:\n{failure}", schedule.len())
            })?;
            if schedule.len() == self.max_faults {
                continue;
            }
            let next = schedule.last().map_or(0, |(event, _)| event + 1);
            for (event, faults) in events.iter().enumerate().skip(next) {
                schedules.extend(faults.iter().map(|fault| {
                    let mut schedule = schedule.clone();
                    schedule.push((event, *fault));
                    schedule
                }));
            }
        }
        Ok(runs)
    }
}

fn encode(value: &impl Serialize) -> Value {
    serde_json::to_value(value).expect("the value can be encoded as JSON")
}

impl<S: Debug> Debug for Explore<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { input, state, max_faults, .. } = self;
        f.debug_struct("Explore")
            .field("input", input)
            .field("state", state)
            .field("max_faults", max_faults)
            .finish_non_exhaustive()
    }
}
