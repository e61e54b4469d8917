pub(super) mod batch;
mod catching_up;
mod checkpoint;
mod definition;
mod entities;
pub(super) mod erasures;
mod failure;
mod handover;
mod history;
mod instances;
mod passing;
mod rebuild;
mod removal;
mod scope;
mod skip;
mod status;
mod task;

use std::{
    collections::BTreeSet,
    fmt,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::BoxFuture;
use postrider_core::{Error, ErrorKind, Result};
use tokio::time::timeout;

use super::{Recorded, recorded::Decoder};
use crate::{
    consumer::{ConsumerPlan, Counters, LoopControl, Running},
    error::HandlerError,
    pubsub::{EventSet, all_types, has_type},
    store::{Changes, EventQuery, Lease, Store, StoredEvent},
    version::Tolerance,
};

pub(crate) use self::definition::Definition;
pub(super) use self::{
    checkpoint::Checkpoint, definition::Output, rebuild::mark_rebuild, scope::until_passed,
};
pub use self::{
    entities::{Input, Inputs},
    failure::ProjectionFailure,
    status::ProjectionStatus,
};
use self::{
    instances::{Instance, START_TIMEOUT},
    task::ProjectionTask,
};

/// The time after which another process takes over from one that has crashed. With the pause between its attempts, it is
/// below 10 seconds.
const LEASE: Duration = Duration::from_secs(9);

type Handler = Arc<
    dyn Fn(Call, &Arc<Tolerance>) -> BoxFuture<'static, Result<(), HandlerError>> + Send + Sync,
>;

/// Fails with a mismatch if the stored rows do not suit the projection.
type CheckRows = fn(Arc<dyn Store>) -> BoxFuture<'static, Result<()>>;

/// One batch for a [`Handler`].
struct Call {
    events: Vec<StoredEvent>,
    /// They contain the checkpoint.
    changes: Changes,
    /// For a projection of entities: whether no batch was committed since it has started from the first event.
    is_first: bool,
}

/// Handles all events of a [`Store`] in the order of their positions, for example to keep a [`View`](super::View).
///
/// Prefer a [`ViewRow`](super::ViewRow) or an `SqlProjection`. Write your own handler for the events of several types of entities, or
/// for another database driver than sqlx. The functions that repair a projection apply to all of them.
///
/// The handler receives events together with a checkpoint, which contains the position of the last one. It commits the
/// checkpoint together with its effects. So each event has its effects once, also after a crash. To write your own tables
/// in this commit, use `SqliteStore::transaction`, or the SQL function `postrider.commit` in PostgreSQL.
///
/// A new projection starts with the first event of the store. [`rebuild`](Self::rebuild) starts an existing one again. To
/// keep answering queries during a rebuild, give it a new name and a new view instead. Several processes
/// can run the same projection. One of them is active, and another one takes over if it stops or crashes.
///
/// During a deploy, the active instance hands over to one that handles an event which it would skip. If none is running, the
/// status reports the [missed](ProjectionStatus::missed) events later.
///
/// [`View::get`](super::View::get) does not return a row that waits for the same commit. If the handler would read such a row, its
/// call is dropped, and it receives smaller batches from then on.
///
/// If the handler fails, or an event cannot be decoded, the projection tries fewer events at once, until it has handled
/// those before the failing one. It logs that event, shows it in its [`status`](Self::status), and retries it after 0.1 to
/// 10 seconds, until it succeeds or is [skipped](Self::skip).
///
/// If the database fails over to a lagging standby, a projection continues from the standby's checkpoint within 10 seconds.
///
/// # Example: the total of all payments
///
/// ```
/// use std::sync::Arc;
/// use postrider::{Projection, Recorded, Store, View, store::InMemoryStore};
/// # use postrider_patterns::{Aggregate, Entity, Event, Repository};
/// # #[derive(serde::Serialize, serde::Deserialize)]
/// # struct Paid { cents: u64 }
/// # impl Event for Paid { const TYPE: &'static str = "order.paid"; }
/// # #[derive(Default)]
/// # struct Order;
/// # impl Aggregate for Order {
/// #     const TYPE: &'static str = "order";
/// #     type Event = Paid;
/// #     fn apply(&mut self, _: &Paid) {}
/// # }
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let store: Arc<dyn Store> = Arc::new(InMemoryStore::default());
/// let sales = View::<u64>::new("sales", &store);
/// # let orders = Repository::<Order>::new(&store);
/// # let view = sales.clone();
/// let projection = Projection::new("sales", &store)
///     .on(move |events: Vec<Recorded<Paid>>, checkpoint| {
///         let (store, sales) = (Arc::clone(&store), sales.clone());
///         async move {
///             let before = sales.get("total").await?.unwrap_or(0);
///             let total = before + events.iter().map(|paid| paid.event.cents).sum::<u64>();
///             Ok(store.commit(checkpoint.item(sales.put("total", &total)?)).await?)
///         }
///     })
///     .start()
///     .await?;
/// # let sales = view;
/// # let mut order = Entity::<Order>::new("7");
/// # order.record(Paid { cents: 1_177 });
/// # orders.save(&mut order).await?;
///
/// // After the payment of order 7:
/// sales.at_least(orders.position("7").await?).await?;
/// assert_eq!(sales.get("total").await?, Some(1_177));
/// # drop(projection);
/// # Ok(())
/// # }
/// ```
#[must_use = "call start"]
pub struct Projection {
    instance: Instance,
    handler: Option<Handler>,
    max_events: usize,
    check_rows: Option<CheckRows>,
}

impl Projection {
    /// Creates a projection. Its position is stored under its name.
    pub fn new(name: impl Into<String>, store: &Arc<dyn Store>) -> Self {
        let instance = Instance {
            store: Arc::clone(store),
            projection: name.into(),
            id: store.env().new_id(),
            types: BTreeSet::new(),
            definition: None,
        };
        Self { instance, handler: None, max_events: 500, check_rows: None }
    }

    /// Sets the handler. It receives the events that belong to `E`, and must commit the checkpoint.
    ///
    /// Change each row once in a batch. If the handler reads a row that it has just changed, Postrider logs a warning and passes
    /// smaller batches, which is much slower. It cannot detect such a read in a spawned task.
    ///
    /// Deploy the handler for a new type of event before the code that records it, or in the same service. Old instances then leave
    /// those events to the new ones, and wait up to 35 seconds for one that has crashed.
    pub fn on<E, F>(
        mut self,
        handler: impl Fn(Vec<Recorded<E>>, Changes) -> F + Send + Sync + 'static,
    ) -> Self
    where
        E: EventSet,
        F: Future<Output = Result<(), HandlerError>> + Send + 'static,
    {
        let shared = Arc::new((self.store(), handler));
        self.instance.types = all_types::<E>();
        self.handler =
            Some(Arc::new(move |Call { events, changes: checkpoint, .. }, tolerance| {
                let (shared, tolerance) = (Arc::clone(&shared), Arc::clone(tolerance));
                Box::pin(async move {
                    let (store, handler) = &*shared;
                    let mut decoder = Decoder::new(&**store, &tolerance);
                    let mut own = Vec::new();
                    for stored in events {
                        if has_type::<E>(&stored.event_type) {
                            own.push(decoder.recorded(stored).await?);
                        }
                    }
                    if own.is_empty() {
                        return Ok(store.commit(checkpoint).await?);
                    }
                    handler(own, checkpoint).await
                })
            }));
        self
    }

    pub(super) fn checking_rows(self, check: CheckRows) -> Self {
        Self { check_rows: Some(check), ..self }
    }

    /// Records the service in its definition, if it has one.
    pub(crate) fn of_service(mut self, service: &str) -> Self {
        if let Some(definition) = &mut self.instance.definition {
            Arc::make_mut(definition).service = Some(service.to_owned());
        }
        self
    }

    /// Sets the maximum number of events that the handler receives at once. Default: 500.
    pub const fn max_events(mut self, max: usize) -> Self {
        self.max_events = max;
        self
    }

    /// Returns whether a projection with this name has ever run.
    pub(super) async fn has_run(store: &dyn Store, name: &str) -> Result<bool> {
        Ok(store.item(&lease_kind(name), "").await?.is_some())
    }

    pub(crate) fn name(&self) -> &str {
        &self.instance.projection
    }

    pub(crate) fn store(&self) -> Arc<dyn Store> {
        Arc::clone(&self.instance.store)
    }

    /// Keeps the active instance from skipping the events of this one, before any part of a service records them.
    ///
    /// Fails if the store has rows of another definition.
    pub(crate) fn announce(&self) -> impl Future<Output = Result<()>> + use<> {
        let instance = self.instance.clone();
        let checking = self.check_rows.map(|check| check(self.store()));
        async move {
            if let Some(checking) = checking
                && let Ok(Err(error)) = timeout(START_TIMEOUT, checking).await
                && error.kind() == ErrorKind::Mismatch
            {
                // That of the definition names the fields.
                if let Some(definition) = &instance.definition {
                    definition.check(&*instance.store, &instance.projection).await?;
                }
                return Err(error);
            }
            instance.announce_early().await
        }
    }

    /// Whether it follows one type of entity.
    pub(crate) const fn has_definition(&self) -> bool {
        self.instance.definition.is_some()
    }

    pub(crate) fn plan(&self) -> Result<ConsumerPlan> {
        self.handler().map(|_| ConsumerPlan::empty().using([self.store()]))
    }

    fn handler(&self) -> Result<Handler> {
        let reason = match &self.handler {
            Some(handler) if self.max_events > 0 => return Ok(Arc::clone(handler)),
            Some(_) => "`max_events` is 0; set at least 1",
            None => "the projection has no handler; add it with `Projection::on`",
        };
        Err(Error::new(ErrorKind::Invalid, "start", reason).with_context("projection", self.name()))
    }

    /// Starts the projection. Its [`stats`](Running::stats) count handled events as `acked`, and failed attempts as
    /// `retried`. Cancellation safe.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if it has no handler.
    pub async fn start(self) -> Result<Running> {
        self.handler()?;
        self.announce().await?;
        self.start_with(Tolerance::default())
    }

    pub(crate) fn start_with(self, tolerance: Tolerance) -> Result<Running> {
        let handler = self.handler()?;
        let (name, store) = (self.name().to_owned(), self.store());
        let Self { instance, max_events, .. } = self;
        let lease = Lease::new(&store, &store.env(), lease_kind(&name), LEASE);
        let control = LoopControl::default();
        let mut counters = Counters::new(&name);
        counters.tolerance = Arc::new(tolerance);
        let counters = Arc::new(counters);
        let task = ProjectionTask {
            name: name.clone(),
            store,
            instance,
            handler,
            batching: Mutex::default(),
            max_events,
            lease,
            control: control.clone(),
            pause: crate::consumer::PauseSwitch::current(),
            may_be_marked: false.into(),
            counters: Arc::clone(&counters),
        };
        Ok(Running::spawn(&name, counters, None, &control, task.run()))
    }
}

pub(super) async fn newest_position(store: &dyn Store) -> Result<u64> {
    let newest = store.events(&EventQuery::all(1).newest_first()).await?.pop();
    Ok(newest.map_or(0, |event| event.position))
}

fn unknown_projection(operation: &'static str, name: &str) -> Error {
    Error::new(ErrorKind::NotFound, operation, "no projection has this name")
        .with_context("projection", name)
}

fn lease_kind(projection: &str) -> String {
    format!("projection_lease/{projection}")
}

impl fmt::Debug for Projection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Projection").field("name", &self.name()).finish_non_exhaustive()
    }
}
