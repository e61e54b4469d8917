//! Runs a saga of the manual with each of its steps failing in each way.
//!
//! The other files of this folder are appended to the examples of the page with their name. A function there replaces the page's
//! function with the same name, which gets the prefix `shown_`.

use std::{cell::RefCell, collections::BTreeSet, env, future::pending, sync::Arc};

use postrider::{
    Defaults, ErrorClass, Middleware, Next, Store, Transport,
    core::Env,
    dead_letters::{DeadLetterFilter, DeadLetters, RedriveOptions},
    inmemory::{Broker, InMemory},
    prelude::*,
    saga::SagaStatus,
    store::InMemoryStore,
};
use tokio::time::sleep;

/// The ID of the saga in each trial.
pub(crate) const ID: &str = "tried";

const MINUTE: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq)]
enum Way {
    Error(ErrorClass),
    Panic,
    Timeout,
    /// The service crashes in the step, and stays away.
    Absent,
}

#[derive(Debug, Clone, Copy)]
struct Failure {
    step: usize,
    way: Way,
    is_after_effect: bool,
    outlasts_hold: bool,
}

impl Failure {
    fn all(step: usize) -> impl Iterator<Item = Self> {
        let ways = ErrorClass::ALL.map(Way::Error).into_iter();
        let ways = ways.chain([Way::Panic, Way::Timeout, Way::Absent]);
        let forms = [(false, false), (false, true), (true, true)];
        ways.flat_map(move |way| {
            forms.map(|(is_after_effect, outlasts_hold)| Self {
                step,
                way,
                is_after_effect,
                outlasts_hold,
            })
        })
        .filter(|it| !(it.is_refusal() && it.outlasts_hold))
    }

    /// Failures that are retried take long, so by default each step has a quarter of them.
    fn selected(step: usize) -> impl Iterator<Item = Self> {
        let wants_all = env::var_os("POSTRIDER_ALL_SAGA_FAILURES").is_some();
        Self::all(step).zip(step..).filter_map(move |(it, number)| {
            (wants_all || it.is_refusal() || number % 4 == 0).then_some(it)
        })
    }

    fn is_refusal(self) -> bool {
        matches!(self.way, Way::Error(class) if !class.is_retryable())
    }

    /// Long enough for all retries, and then for the shortened hold.
    fn minutes(self) -> u32 {
        if self.way == Way::Timeout { 45 } else { 8 }
    }
}

#[derive(Default)]
struct Trial {
    failure: Option<Failure>,
    keys: Vec<String>,
    has_struck: bool,
    effects: BTreeSet<String>,
}

thread_local! {
    static TRIAL: RefCell<Trial> = RefCell::default();
}

/// Records an effect in an external system, which recognises a repeat.
pub(crate) fn done(effect: impl Into<String>) {
    TRIAL.with_borrow_mut(|it| it.effects.insert(effect.into()));
}

/// Takes an effect back, if it exists.
pub(crate) fn undone(effect: &str) {
    TRIAL.with_borrow_mut(|it| it.effects.remove(effect));
}

/// Runs the work of a step, or fails it if it is its turn. A middleware does this for calls, commands and tasks.
pub(crate) async fn step<T>(
    key: impl ToString,
    work: impl Future<Output = Result<T, HandlerError>>,
) -> Result<T, HandlerError> {
    let failure = TRIAL.with_borrow_mut(|trial| {
        let key = key.to_string();
        if !trial.keys.contains(&key) {
            trial.keys.push(key.clone());
        }
        let failure = trial.failure.filter(|it| trial.keys.get(it.step) == Some(&key));
        trial.has_struck |= failure.is_some();
        failure
    });
    let Some(failure) = failure else { return work.await };
    if failure.is_after_effect {
        work.await?;
    }
    match failure.way {
        Way::Error(class) => Err(HandlerError::new(class, "a planted error")),
        // Without the hook, which would print it.
        Way::Panic => std::panic::resume_unwind(Box::new("a planted panic")),
        Way::Timeout => {
            sleep(6 * MINUTE).await;
            Err(HandlerError::transient("a planted delay"))
        }
        Way::Absent => pending().await,
    }
}

#[derive(Debug)]
struct FailStep;

#[async_trait::async_trait]
impl Middleware for FailStep {
    async fn handle(&self, context: &Context, next: Next<'_>) -> Result<(), HandlerError> {
        let key = context.idempotency_key().map(|it| it.to_string());
        let key = key.or(context.message_id().map(str::to_owned)).unwrap();
        step(key, next.run(context)).await
    }
}

/// How a saga has ended.
pub(crate) struct Ending {
    pub(crate) is_completed: bool,
    failure: Failure,
}

impl Ending {
    /// Asserts that the saga has all effects or none. Nothing takes back those `without_undo`.
    pub(crate) fn has(&self, with_undo: &[&str], without_undo: &[&str]) {
        let mut effects = TRIAL.with_borrow(|it| it.effects.clone());
        let mut expected = BTreeSet::new();
        if self.is_completed {
            expected.extend(with_undo.iter().chain(without_undo).map(ToString::to_string));
        } else if self.failure.is_after_effect {
            effects.retain(|it| !without_undo.contains(&&**it));
        }
        assert_eq!(effects, expected, "{:?}", self.failure);
    }

    pub(crate) fn is<T: Copy + PartialEq + std::fmt::Debug>(
        &self,
        found: T,
        completed: T,
        undone: T,
    ) {
        assert_eq!(found, if self.is_completed { completed } else { undone }, "{:?}", self.failure);
    }
}

type Add = fn(ServiceBuilder) -> ServiceBuilder;

/// A saga and the handlers of its steps.
pub(crate) struct Scene {
    sagas: Add,
    handlers: Option<Add>,
    steps: usize,
    /// From this step on, the saga completes whatever fails.
    pivot: usize,
    task_queue: Option<&'static str>,
    has_deadline: bool,
}

impl Scene {
    pub(crate) fn new(steps: usize, sagas: Add) -> Self {
        Self { sagas, handlers: None, steps, pivot: steps, task_queue: None, has_deadline: false }
    }

    pub(crate) fn handlers(self, handlers: Add) -> Self {
        Self { handlers: Some(handlers), ..self }
    }

    /// `step` is the first after a pivot, or has a fallback.
    pub(crate) fn completes_from(self, step: usize) -> Self {
        Self { pivot: step, ..self }
    }

    /// The saga completes if its step takes long.
    pub(crate) fn ends_at_deadline(self) -> Self {
        Self { has_deadline: true, ..self }
    }

    pub(crate) fn task_queue(self, queue: &'static str) -> Self {
        Self { task_queue: Some(queue), ..self }
    }

    /// `start` starts the saga with the [`ID`].
    pub(crate) async fn run(
        self,
        start: impl AsyncFn(&Postrider),
        check: impl AsyncFn(&Postrider, Ending),
    ) {
        for failure in (0..self.steps).flat_map(Failure::selected) {
            let env = Env::simulated(1);
            let broker: Arc<dyn Transport> =
                Arc::new(InMemory::connect_to(&Broker::new(env.clone())).unwrap());
            let store: Arc<dyn Store> = Arc::new(InMemoryStore::new(env));
            let post =
                Postrider::new(&Defaults::new().with(FailStep).on(&broker)).with_store(&store);
            TRIAL.set(Trial { failure: Some(failure), ..Trial::default() });
            let is_completed = self.try_once(&post, failure, &start).await;
            let is_survived =
                (!failure.outlasts_hold || self.has_deadline) && !failure.is_refusal();
            if is_survived || failure.step >= self.pivot {
                assert!(is_completed, "{failure:?}");
            } else if !failure.is_after_effect && !self.waits_for(failure.way) {
                assert!(!is_completed, "{failure:?}");
            }
            check(&post, Ending { is_completed, failure }).await;
        }
    }

    /// A task has no timeout, and a step that has not ended can still succeed when its service returns.
    fn waits_for(&self, way: Way) -> bool {
        way == Way::Absent || way == Way::Timeout && self.task_queue.is_some()
    }

    /// Returns whether the saga has completed.
    async fn try_once(
        &self,
        post: &Postrider,
        failure: Failure,
        start: impl AsyncFn(&Postrider),
    ) -> bool {
        let sagas = || {
            let service = (self.sagas)(post.service("sagas"));
            if failure.outlasts_hold {
                service.sagas(|it| it.hold_failures(2 * MINUTE))
            } else {
                service
            }
        };
        let failing = || self.handlers.map_or_else(sagas, |add| add(post.service("handlers")));
        let _sagas = match self.handlers {
            Some(_) => Some(sagas().start().await.unwrap()),
            None => None,
        };
        let mut service = Some(failing().start().await.unwrap());
        start(post).await;

        let client = post.saga_client().unwrap();
        let info = async || client.status(ID).await.unwrap().unwrap();
        let is_any_stuck = async || client.counts().await.unwrap().stuck > 0;
        for _ in 0..failure.minutes() * 12 {
            sleep(MINUTE / 12).await;
            if failure.way == Way::Absent && TRIAL.with_borrow(|it| it.has_struck) {
                service = None;
            }
            if info().await.status.is_final() || is_any_stuck().await && !failure.outlasts_hold {
                break;
            }
        }
        assert!(TRIAL.with_borrow(|it| it.has_struck), "{failure:?}: {:?}", info().await);

        // An operator removes the cause, and repeats what has failed.
        TRIAL.with_borrow_mut(|it| it.failure = None);
        let _service = match service {
            Some(running) => running,
            None => failing().start().await.unwrap(),
        };
        for _ in 0..120 {
            match info().await.status {
                status if status.is_final() => return status == SagaStatus::Completed,
                _ if is_any_stuck().await => {
                    if let Some(queue) = self.task_queue {
                        let letters = DeadLetters::of(post.transport(), queue);
                        let all = DeadLetterFilter::all();
                        assert_eq!(
                            letters.redrive(&all, RedriveOptions::default()).await.unwrap().failed,
                            0
                        );
                    }
                    // It is refused while the saga waits for a task or a child.
                    _ = client.retry(ID).await;
                }
                _ => {}
            }
            sleep(MINUTE / 6).await;
        }
        panic!("{failure:?}: {:?}", info().await);
    }
}
