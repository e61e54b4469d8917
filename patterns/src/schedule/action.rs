//! What a tick commits: a task, an event or a saga.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use futures_util::FutureExt;
use postrider_core::{Capabilities, ConnectionState, Error, ErrorKind, Escaped, Result, Transport};
use serde::Serialize;
use tokio::{sync::OnceCell, time::timeout};
use uuid::Uuid;

use super::tick::Tick;
use crate::{
    error::PublishError,
    pubsub::{Event, EventBus, EventVariant, Identity},
    saga::{RunningSagas, SagaClient, SagaInput, SagasHandle},
    store::{Changes, Store},
    work_queue::{SubmitOptions, Task, WorkQueue},
};

/// Ticks are committed also while the broker is down, so they wait no longer for their queue.
const DECLARE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) const NOT_STORED: &str =
    "submit the task with `SubmitOptions::stored`, so that its end is known";

/// The clients that the actions of a scheduler share. Each is connected by the first action that needs it.
pub(super) struct Clients {
    pub(super) transport: Arc<dyn Transport>,
    pub(super) store: Arc<dyn Store>,
    queue: OnceCell<WorkQueue>,
    bus: OnceCell<EventBus>,
}

impl Clients {
    pub(super) fn new(transport: &Arc<dyn Transport>, store: &Arc<dyn Store>) -> Self {
        let (transport, store) = (Arc::clone(transport), Arc::clone(store));
        Self { transport, store, queue: OnceCell::new(), bus: OnceCell::new() }
    }

    /// Declares the queue of a task. That does not happen at the start, because its worker may start later and have other limits.
    pub(super) async fn prepare_queue(&self, name: &str, is_stored: bool) {
        if self.transport.health().state != ConnectionState::Connected {
            return;
        }
        let declare = async {
            let queue = self.queue().await?;
            queue.declare(name).await?;
            // The task, or that of an earlier tick, may expire while no worker runs.
            if is_stored { queue.maintain(name).await } else { Ok(()) }
        };
        if let Ok(Err(error)) = timeout(DECLARE_TIMEOUT, declare).await {
            tracing::warn!(queue = name, error = %Escaped(&error), "queue of a schedule not declared");
        }
    }

    pub(super) async fn is_task_unfinished(&self, id: Uuid) -> Result<bool> {
        self.queue().await?.tasks()?.holds_up(&id.to_string().into()).await
    }

    async fn is_saga_unfinished(&self, id: Uuid) -> Result<bool> {
        let saga = SagaClient::new(&self.store).status(&id.to_string()).await?;
        Ok(saga.is_some_and(|saga| !saga.status.is_final()))
    }

    pub(super) async fn queue(&self) -> Result<&WorkQueue> {
        self.queue
            .get_or_try_init(|| WorkQueue::builder(&self.transport).store(&self.store).connect())
            .await
    }

    async fn bus(&self) -> Result<&EventBus> {
        self.bus.get_or_try_init(|| EventBus::new(&self.transport)).await
    }
}

#[async_trait]
pub(super) trait Action: Send + Sync {
    /// Returns the text of [`Definition::action`](super::Definition::action).
    fn describe(&self) -> String;

    /// Checks the options, without I/O.
    fn check(&self, _capabilities: &Capabilities) -> Result<()> {
        Ok(())
    }

    /// Returns why the end of a run cannot be known.
    fn overlap_refusal(&self) -> Option<&'static str>;

    /// Whether it declares the exchange of events.
    fn publishes_events(&self) -> bool {
        false
    }

    /// Connects what it needs, when the scheduler starts.
    async fn start(&self, clients: &Clients) -> Result<()>;

    /// Called before the ticks that are due together.
    async fn prepare(&self, _clients: &Clients) {}

    async fn changes(&self, clients: &Clients, tick: &Tick) -> Result<Changes>;

    /// Whether the run with this ID is known to be unfinished.
    async fn is_unfinished(&self, _clients: &Clients, _id: Uuid) -> Result<bool> {
        Ok(false)
    }
}

type Create<T> = Box<dyn Fn(&Tick) -> T + Send + Sync>;

pub(super) struct Submit<T> {
    pub(super) options: SubmitOptions,
    pub(super) task: Create<T>,
}

#[async_trait]
impl<T: Task> Action for Submit<T> {
    fn describe(&self) -> String {
        format!("task {}", T::TYPE)
    }

    fn check(&self, capabilities: &Capabilities) -> Result<()> {
        check_options(&self.options)?;
        self.options.check(capabilities)
    }

    fn overlap_refusal(&self) -> Option<&'static str> {
        self.options.retention.is_none().then_some(NOT_STORED)
    }

    async fn start(&self, clients: &Clients) -> Result<()> {
        clients.queue().await.map(drop)
    }

    async fn prepare(&self, clients: &Clients) {
        clients.prepare_queue(T::QUEUE, self.options.retention.is_some()).await;
    }

    async fn changes(&self, clients: &Clients, tick: &Tick) -> Result<Changes> {
        let (queue, task) = (clients.queue().await?, (self.task)(tick));
        queue.outbox_as(tick.id.into(), &task, &self.options).map_err(PublishError::flatten)
    }

    async fn is_unfinished(&self, clients: &Clients, id: Uuid) -> Result<bool> {
        clients.is_task_unfinished(id).await
    }
}

pub(super) struct Publish<E>(pub(super) Create<E>);

#[async_trait]
impl<E: Event> Action for Publish<E> {
    fn describe(&self) -> String {
        format!("event {}", E::TYPE)
    }

    fn overlap_refusal(&self) -> Option<&'static str> {
        Some("an event has no end; submit a stored task or start a saga instead")
    }

    fn publishes_events(&self) -> bool {
        true
    }

    async fn start(&self, clients: &Clients) -> Result<()> {
        clients.bus().await.map(drop)
    }

    async fn changes(&self, clients: &Clients, tick: &Tick) -> Result<Changes> {
        let (bus, event) = (clients.bus().await?, (self.0)(tick));
        let time = clients.transport.env().timestamp();
        let identity = Identity { id: tick.id, time, aggregate_id: None };
        let envelope = bus.identified_envelope(EventVariant::of(&event), identity, None);
        let key = event.aggregate_id().unwrap_or_else(|| tick.id.to_string().into());
        bus.to_outbox(&key, envelope.map_err(PublishError::flatten)?)
    }
}

pub(super) struct StartSaga<I> {
    pub(super) sagas: SagasHandle,
    pub(super) name: String,
    pub(super) input: Create<I>,
}

impl<I> StartSaga<I> {
    /// Does not wait for them, because a service that lacks the sagas would never start.
    fn running(&self) -> Result<RunningSagas> {
        let started = tokio::task::unconstrained(self.sagas.get()).now_or_never();
        started.unwrap_or_else(|| {
            Err(invalid(
                "start the sagas before the scheduler, or add them with `Service::with_sagas`",
            ))
        })
    }
}

#[async_trait]
impl<I: Serialize + Send + Sync> Action for StartSaga<I> {
    fn describe(&self) -> String {
        format!("saga {}", self.name)
    }

    fn overlap_refusal(&self) -> Option<&'static str> {
        None
    }

    async fn start(&self, clients: &Clients) -> Result<()> {
        let sagas = self.running()?;
        if !crate::store::is_same(&sagas.store(), &clients.store) {
            return Err(invalid("the sagas and the scheduler must have the same store"));
        }
        sagas.check_function(&self.name)
    }

    async fn changes(&self, _: &Clients, tick: &Tick) -> Result<Changes> {
        let input = (self.input)(tick);
        self.running()?.prepare_start(&self.name, &tick.id.to_string(), &input).await
    }

    async fn is_unfinished(&self, clients: &Clients, id: Uuid) -> Result<bool> {
        clients.is_saga_unfinished(id).await
    }
}

pub(super) struct StartTyped<I>(pub(super) Create<I>);

#[async_trait]
impl<I: SagaInput> Action for StartTyped<I> {
    fn describe(&self) -> String {
        format!("saga {}", I::NAME)
    }

    fn overlap_refusal(&self) -> Option<&'static str> {
        None
    }

    async fn start(&self, _: &Clients) -> Result<()> {
        Ok(())
    }

    async fn changes(&self, clients: &Clients, tick: &Tick) -> Result<Changes> {
        let saga = SagaClient::new(&clients.store).on(&clients.transport).saga(tick.id);
        saga.start_on_commit(&(self.0)(tick)).await
    }

    async fn is_unfinished(&self, clients: &Clients, id: Uuid) -> Result<bool> {
        clients.is_saga_unfinished(id).await
    }
}

pub(super) fn check_options(options: &SubmitOptions) -> Result<()> {
    if options.at.is_some() {
        return Err(invalid("`SubmitOptions::at` would be the same for all ticks; use a delay"));
    }
    options.refuse_single()
}

fn invalid(reason: &'static str) -> Error {
    Error::new(ErrorKind::Invalid, "start", reason)
}
