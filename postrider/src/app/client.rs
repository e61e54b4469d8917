use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
};

use futures_util::FutureExt;
use tokio::{sync::OnceCell, task::unconstrained};

#[cfg(feature = "sealed")]
use crate::sealed::{Keyring, Keys};
use crate::{
    Context, Error, ErrorKind, EventBus, Options, Result, RpcClient, Store, Tasks, Transport,
    WorkQueue,
    cqrs::{CommandBus, QueryBus},
    saga::{RunningSagas, SagaClient, SagaId, SagaInput, SagaRef, SagasHandle, StepCommit},
    service::connect_until_signal,
    store::GuardedStore,
    work_queue::WorkQueueBuilder,
};

/// The client of a program: it sends all kinds of messages, and builds its [service](Self::service).
///
/// Clones are cheap, and share their connection. The client of each pattern is created by its first use, which needs the
/// broker.
///
/// # Example
///
/// ```
/// use postrider::prelude::*;
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Serialize, Deserialize, Task)]
/// #[task("scale", output = u32, stored)]
/// struct Scale(u32);
///
/// async fn scale(State(factor): State<u32>, Scale(number): Scale) -> anyhow::Result<u32> {
///     Ok(factor * number)
/// }
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let post = Postrider::connect_with_store("memory://", "memory:").await?;
/// let _service = post.service("numbers").state(6_u32).task(scale).start().await?;
/// let id = post.submit(&Scale(7)).await?;
/// assert_eq!(post.result(&id).await?, 42);
/// # Ok(()) }
/// ```
#[derive(Debug, Clone)]
pub struct Postrider {
    clients: Arc<Clients>,
    /// That of the handler that has received this client.
    pub(super) cause: Option<Context>,
    /// That of the local step or undo that has received it.
    pub(super) step: Option<StepCommit>,
    pub(super) metadata: Option<Arc<serde_json::Value>>,
}

#[derive(Debug, Clone)]
struct Clients {
    transport: Arc<dyn Transport>,
    store: Option<Arc<dyn Store>>,
    work_queue: OnceCell<WorkQueue>,
    /// The options of a work queue that the program has set.
    queue_options: Option<WorkQueueBuilder>,
    event_bus: OnceCell<EventBus>,
    /// They stand in for these two in commits, which must not wait for the broker.
    outbox_queue: OnceLock<WorkQueue>,
    outbox_bus: OnceLock<EventBus>,
    rpc_client: OnceCell<RpcClient>,
    command_bus: OnceCell<CommandBus>,
    query_bus: OnceCell<QueryBus>,
    /// Not that of the work queue, so that results can be read while the broker is down.
    tasks: OnceCell<Tasks>,
    saga_client: OnceLock<SagaClient>,
    /// By the names of their functions, the latest last.
    sagas: Arc<Mutex<HashMap<String, Vec<SagasHandle>>>>,
    /// The keyring is created at its first use, because the store may be set later.
    #[cfg(feature = "sealed")]
    keys: Option<(Keys, OnceLock<Option<Keyring>>)>,
}

impl Postrider {
    /// Connects to a broker. Cancellation safe.
    ///
    /// If the program is process 1, as in a container, a signal before this call has no effect. A signal during the call makes it
    /// fail with `Closed`, so that `main` exits with the status 1. A later signal is kept until you call `run_until_signal`.
    ///
    /// # Errors
    ///
    /// As [`connect`](crate::connect()), which describes the URL.
    pub async fn connect(broker: &str) -> Result<Self> {
        Ok(Self::new(&crate::connect(broker).await?))
    }

    /// Opens one database as both the broker and the store. Cancellation safe.
    ///
    /// | URL | feature | for |
    /// |---|---|---|
    /// | `sqlite:shop.db` | `sqlite` | the processes of one machine, without a server |
    /// | `postgres://user:password@host/database` | `postgres` | several machines |
    /// | `memory:` | | tests |
    ///
    /// # Errors
    ///
    /// As [`connect_with_store`](Self::connect_with_store). [`ErrorKind::Unsupported`] for a broker that is no database.
    pub async fn open(url: &str) -> Result<Self> {
        let (broker, store) = broker_and_store(url)?;
        Self::connect_with_store(broker, store).await
    }

    /// Like [`open`](Self::open), with options such as a callback for [credentials](crate::Options::with_credentials).
    /// Requires the feature `postgres`. Cancellation safe.
    ///
    /// # Errors
    ///
    /// As [`open`](Self::open) and [`connect_with`](crate::connect_with), which describes the options.
    #[cfg(feature = "postgres")]
    pub async fn open_with(url: &str, options: Options) -> Result<Self> {
        let (broker, store) = broker_and_store(url)?;
        Self::connect_both(broker, store, options).await
    }

    /// Also opens a store, for stored tasks, the outbox, sagas, schedules and limits. Cancellation safe.
    ///
    /// # Errors
    ///
    /// As [`connect`](crate::connect()) and [`store`](crate::store()), which describe the URLs. [`ErrorKind::Mismatch`] if the store belongs to
    /// another [tenant](crate::store::Tenant) or broker, and [`ErrorKind::Invalid`] for a durable store with the broker `memory://`.
    pub async fn connect_with_store(broker: &str, store: &str) -> Result<Self> {
        Self::connect_both(broker, store, Options::default()).await
    }

    async fn connect_both(broker: &str, store: &str, options: Options) -> Result<Self> {
        // Around both, so that a signal between them is not missed.
        let connecting = async {
            let opened = crate::open::open(store, &options).await?;
            let post = Self::new(&crate::connect::open(broker, options).await?);
            let guarded = GuardedStore::around(&opened, post.transport(), broker == store);
            // After an error of the store, its first use checks again.
            if let Err(error) = GuardedStore::check_now(&*guarded, true).await
                && matches!(error.kind(), ErrorKind::Mismatch | ErrorKind::Invalid)
            {
                return Err(error);
            }
            Ok(post.with_guarded(guarded))
        };
        connect_until_signal(Box::pin(connecting)).await
    }

    /// Creates a client on a connection, with its [`Defaults`](crate::Defaults).
    #[must_use]
    pub fn new(transport: &Arc<dyn Transport>) -> Self {
        let transport = Arc::clone(transport);
        let (store, work_queue, event_bus, rpc_client, command_bus, query_bus, tasks, sagas) =
            Default::default();
        let clients = Clients {
            transport,
            store,
            work_queue,
            event_bus,
            rpc_client,
            command_bus,
            query_bus,
            tasks,
            queue_options: None,
            outbox_queue: OnceLock::new(),
            outbox_bus: OnceLock::new(),
            saga_client: OnceLock::new(),
            sagas,
            #[cfg(feature = "sealed")]
            keys: None,
        };
        Self { clients: Arc::new(clients), cause: None, step: None, metadata: None }
    }

    /// Sets the store, also for the work queue. Earlier clones do not change.
    ///
    /// If a durable store does not [admit](crate::store::Tenants::add) the tenant or the broker of this client, each use of it fails.
    #[must_use]
    pub fn with_store(self, store: &Arc<dyn Store>) -> Self {
        let guarded = GuardedStore::around(store, self.transport(), false);
        self.with_guarded(guarded)
    }

    fn with_guarded(mut self, store: Arc<dyn Store>) -> Self {
        let clients = Arc::make_mut(&mut self.clients);
        clients.store = Some(store);
        (
            clients.work_queue,
            clients.outbox_queue,
            clients.tasks,
            clients.saga_client,
            clients.sagas,
        ) = Default::default();
        #[cfg(feature = "sealed")]
        if let Some((_, keyring)) = &mut clients.keys {
            keyring.take();
        }
        self
    }

    /// Sets the root keys for [sealed values](crate::sealed). Earlier clones and their services do not change. Requires the
    /// feature `sealed`.
    #[cfg(feature = "sealed")]
    #[must_use]
    pub fn with_keys(mut self, keys: Keys) -> Self {
        let clients = Arc::make_mut(&mut self.clients);
        clients.keys = Some((keys, OnceLock::new()));
        clients.saga_client.take();
        self
    }

    #[cfg(feature = "sealed")]
    pub(super) fn keyring(&self) -> Option<&Keyring> {
        let (keys, keyring) = self.clients.keys.as_ref()?;
        keyring.get_or_init(|| Keyring::with_any_store(keys, self.clients.store.as_ref())).as_ref()
    }

    /// Uses a work queue with [other options](WorkQueue::builder). Build it on this client's transport and store.
    #[must_use]
    pub fn with_work_queue(mut self, queue: WorkQueue) -> Self {
        let clients = Arc::make_mut(&mut self.clients);
        (clients.queue_options, clients.work_queue) = (Some(queue.to_builder()), queue.into());
        self
    }

    /// Uses an event bus with [other options](EventBus::builder). Build it on this client's [transport](Self::transport).
    #[must_use]
    pub fn with_event_bus(mut self, bus: EventBus) -> Self {
        Arc::make_mut(&mut self.clients).event_bus = bus.into();
        self
    }

    /// Uses a client with [other options](RpcClient::builder) for calls, commands and queries.
    #[must_use]
    pub fn with_rpc_client(mut self, client: RpcClient) -> Self {
        let clients = Arc::make_mut(&mut self.clients);
        clients.rpc_client = client.into();
        (clients.command_bus, clients.query_bus) = Default::default();
        self
    }

    /// Returns a client that continues the conversation and the trace of a handler. Its calls
    /// [end with the handler](crate::CallOptions::within). A retry of the handler does not send its tasks, events, commands and
    /// signals again. A handler that takes a `Postrider` receives such a client.
    #[must_use]
    pub fn within(&self, context: &Context) -> Self {
        Self {
            clients: Arc::clone(&self.clients),
            cause: Some(context.clone()),
            step: None,
            metadata: None,
        }
    }

    /// Returns the connection, for the other patterns.
    ///
    /// Its `health` returns the state of the connection. To be notified of a reconnect, read its stream `events`, which yields
    /// `TransportEvent::Lost` and later `Restored`.
    #[must_use]
    pub fn transport(&self) -> &Arc<dyn Transport> {
        &self.clients.transport
    }

    pub(super) fn store_if_any(&self) -> Option<&dyn Store> {
        self.clients.store.as_deref()
    }

    /// Returns the store.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Unsupported`] if the client has none.
    pub fn store(&self) -> Result<&Arc<dyn Store>> {
        self.clients.store.as_ref().ok_or_else(no_store)
    }

    /// Returns the client for tasks, and creates it if necessary. Cancellation safe.
    ///
    /// # Errors
    ///
    /// As [`WorkQueue::new`]. The next use tries again.
    pub async fn work_queue(&self) -> Result<&WorkQueue> {
        created(&self.clients.work_queue, || self.work_queue_builder().connect()).await
    }

    fn work_queue_builder(&self) -> WorkQueueBuilder {
        let Clients { queue_options, store, .. } = &*self.clients;
        let builder = queue_options.clone().unwrap_or_else(|| WorkQueue::builder(self.transport()));
        store.iter().fold(builder, WorkQueueBuilder::store)
    }

    pub(super) fn outbox_queue(&self) -> Result<&WorkQueue> {
        let Clients { work_queue, outbox_queue, .. } = &*self.clients;
        match work_queue.get().or(outbox_queue.get()) {
            Some(queue) => Ok(queue),
            None => {
                self.work_queue_builder().for_outbox().map(|new| outbox_queue.get_or_init(|| new))
            }
        }
    }

    pub(super) fn outbox_bus(&self) -> &EventBus {
        let new = || EventBus::builder(self.transport()).for_outbox();
        self.clients.event_bus.get().unwrap_or_else(|| self.clients.outbox_bus.get_or_init(new))
    }

    /// Returns the client for events, and creates it if necessary. Cancellation safe.
    ///
    /// # Errors
    ///
    /// As [`EventBus::new`]. The next use tries again.
    pub async fn event_bus(&self) -> Result<&EventBus> {
        created(&self.clients.event_bus, || EventBus::new(self.transport())).await
    }

    /// Returns the client for calls, and creates it if necessary. Cancellation safe.
    ///
    /// # Errors
    ///
    /// As [`RpcClient::new`]. The next use tries again.
    pub async fn rpc_client(&self) -> Result<&RpcClient> {
        created(&self.clients.rpc_client, || RpcClient::new(self.transport())).await
    }

    pub(super) async fn command_bus(&self) -> Result<&CommandBus> {
        created(&self.clients.command_bus, || async {
            CommandBus::with_client(self.rpc_client().await?.clone()).await
        })
        .await
    }

    pub(super) async fn query_bus(&self) -> Result<&QueryBus> {
        created(&self.clients.query_bus, || async {
            QueryBus::with_client(self.rpc_client().await?.clone()).await
        })
        .await
    }

    /// Returns the client for stored tasks of all types. Cancellation safe.
    ///
    /// # Errors
    ///
    /// As [`store`](Self::store).
    pub async fn tasks(&self) -> Result<&Tasks> {
        created(&self.clients.tasks, || async {
            Ok(Tasks::new(self.store()?).on(self.transport()))
        })
        .await
    }

    /// Returns the saga with this ID, to start, signal, await or cancel it. That needs the store, but not its function.
    pub fn saga<I: SagaInput>(&self, id: impl Into<SagaId<I>>) -> SagaRef<I> {
        let local = self.saga_handles().get(I::NAME).and_then(|handles| running(handles));
        let client = self
            .saga_client()
            .map(|client| local.iter().fold(client.clone(), |client, it| client.beside(it)));
        self.saga_of(client, id.into())
    }

    pub(super) fn saga_of<I: SagaInput>(
        &self,
        client: Result<SagaClient>,
        id: SagaId<I>,
    ) -> SagaRef<I> {
        let client = client.map(|it| it.starting_for(self.cause.as_ref(), self.metadata.clone()));
        SagaRef::new(client, id, self.cause.clone())
    }

    /// Returns the client for sagas of all types, to search and repair them.
    ///
    /// # Errors
    ///
    /// As [`store`](Self::store).
    pub fn saga_client(&self) -> Result<&SagaClient> {
        let store = self.store()?;
        Ok(self.clients.saga_client.get_or_init(|| {
            let client = SagaClient::new(store).on(self.transport());
            #[cfg(feature = "sealed")]
            let client = self.keyring().into_iter().fold(client, SagaClient::with_keyring);
            client
        }))
    }

    /// Returns the running sagas that have the function `name`, for example to start a [list of steps](crate::saga::steps). Waits
    /// while their service starts. Cancellation safe.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Unavailable`] if no service of this client has the function, or if it has not started.
    pub async fn sagas(&self, name: &str) -> Result<RunningSagas> {
        let handles = self.saga_handles().get(name).cloned().unwrap_or_default();
        let for_caller =
            |sagas: RunningSagas| sagas.starting_for(self.cause.as_ref(), self.metadata.clone());
        if let Some(sagas) = running(&handles) {
            return Ok(for_caller(sagas));
        }
        let latest = handles.last().ok_or_else(|| {
            let why = format!("no service of this client has the saga '{name}'; add it with `saga_fn`, and start the service");
            // The name may come from a message, which would then wait for ever.
            Error::new(ErrorKind::Unavailable, "start", why).with_outage_mark(false)
        })?;
        latest.get().await.map(for_caller)
    }

    pub(super) fn add_sagas(&self, names: impl Iterator<Item = String>, handle: &SagasHandle) {
        names.for_each(|name| self.saga_handles().entry(name).or_default().push(handle.clone()));
    }

    fn saga_handles(&self) -> MutexGuard<'_, HashMap<String, Vec<SagasHandle>>> {
        self.clients.sagas.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn broker_and_store(url: &str) -> Result<(&str, &str)> {
    let url = crate::connect::trimmed(url);
    match &*url.split(':').next().unwrap_or_default().to_ascii_lowercase() {
        "memory" if url.len() == "memory:".len() => Ok(("memory://", url)),
        "memory" | "sqlite" | "postgres" | "postgresql" => Ok((url, url)),
        _ => {
            let why = "the URL must begin with sqlite:, postgres:// or memory:. For another broker, use `connect_with_store`";
            Err(Error::new(ErrorKind::Unsupported, "open", why))
        }
    }
}

/// A service that was only built for its plan must not hide one that runs.
fn running(handles: &[SagasHandle]) -> Option<RunningSagas> {
    handles.iter().rev().find_map(|it| unconstrained(it.get()).now_or_never()?.ok())
}

/// Concurrent first uses wait for one creation.
async fn created<T, F: Future<Output = Result<T>>>(
    cell: &OnceCell<T>,
    create: impl FnOnce() -> F,
) -> Result<&T> {
    match cell.get() {
        Some(client) => Ok(client),
        // Boxed, because this future is part of that of each message.
        None => Box::pin(cell.get_or_try_init(create)).await,
    }
}

pub(super) fn no_store() -> Error {
    let why = "the client has no store; create it with Postrider::connect_with_store";
    Error::new(ErrorKind::Unsupported, "use the store", why)
}
