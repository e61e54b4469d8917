//! Starts, signals, searches and repairs sagas through their store, from any process.

mod attendance;
mod children;
mod descendants;
mod ended;
mod event_offers;
mod event_waits;
mod failed_steps;
mod fallbacks;
mod inherited_events;
mod list_plan;
mod local;
mod open_saga;
mod outcomes;
mod reference;
mod repairs;
mod sealed_inputs;
mod search;
mod signal_steps;
mod signals;
mod start;
mod trouble;
mod undelivered;
mod waiting;
mod within_step;

use std::sync::{
    Arc, Weak,
    atomic::{AtomicI64, AtomicU64},
};

use chrono::{DateTime, Utc};
use postrider_core::{Env, Error, ErrorKind, Result, Transport};
use serde::Serialize;
use serde_json::Value;

pub(crate) use self::{
    attendance::{Attendance, PROGRAM},
    descendants::{Descendant, Roots},
    event_waits::LateEvent,
    local::LocalInstance,
    open_saga::OpenSaga,
    outcomes::Outcomes,
    sealed_inputs::InputKeys,
    start::Start,
    trouble::Survey,
    waiting::result_of,
    within_step::{CLIENT_NAME, within_step},
};
pub use self::{
    reference::SagaRef,
    search::{SagaDetails, SagaFilter, SagaPage, SagaQuery},
    trouble::{SagaCounts, SagaTrouble},
    within_step::within_handler,
};
use crate::{
    codec::{Codec, sealed::refuse_plain, to_json_value},
    consumer::Context,
    saga::{
        format::{
            Conversation, FINISHED, JournalEntry, PAGE, Progress, SagaInfo, SagaStatus,
            SignalMessage, UNFINISHED, journal_name, read_journal, whole_millis,
        },
        steps::{self, Report, Status, StepSaga},
    },
    store::{Item, ItemQuery, Lane, Scan, Store, Tenant, with_clock_of},
};

/// Observes and controls sagas through their store, from any process.
///
/// A running saga receives commands within a second. They are stored, so they are not lost if the process that runs the
/// saga crashes. At most 100 signals with 256 KiB wait for a saga; further ones fail with [`ErrorKind::Rejected`].
///
/// # Errors
///
/// All methods return the errors of the [`Store`]. After [`ErrorKind::Unknown`], a command may have been stored. Commands
/// for a saga that has ended or never started fail with [`ErrorKind::NotFound`].
///
/// It sees the sagas of all [tenants](crate::store::Tenant). The commands of [`RunningSagas`](crate::saga::RunningSagas) fail
/// with [`ErrorKind::Mismatch`] for a saga of another tenant.
#[derive(Debug, Clone)]
pub struct SagaClient {
    pub(crate) store: Arc<dyn Store>,
    /// The instance in this process, whose sagas receive commands at once.
    pub(super) instance: Option<Weak<dyn LocalInstance>>,
    /// That of the sagas that it starts. With none, any tenant runs them.
    pub(super) tenant: Tenant,
    /// That of its transport, even in memory.
    pub(super) broker_tenant: Tenant,
    /// Whether it hides the sagas that do not belong to `tenant`.
    pub(super) hides_others: bool,
    pub(super) env: Option<Env>,
    /// The second in which it has last recorded how far a subscription is.
    pub(super) intake_second: Arc<AtomicI64>,
    /// Orders the signals that it prepares at the same time.
    pub(super) prepared: Arc<AtomicU64>,
    /// The delivery of inbox messages serves all tenants, and brings only what the store has accepted before.
    pub(super) delivers_inbox: bool,
    pub(super) keys: InputKeys,
    /// That of the sagas that it starts.
    pub(super) conversation: Conversation,
}

impl SagaClient {
    /// Creates a client.
    #[must_use]
    pub fn new(store: &Arc<dyn Store>) -> Self {
        Self {
            store: Arc::clone(store),
            instance: None,
            tenant: Tenant::default(),
            broker_tenant: Tenant::default(),
            hides_others: false,
            env: None,
            intake_second: Arc::default(),
            prepared: Arc::default(),
            delivers_inbox: false,
            keys: InputKeys::default(),
            conversation: Conversation::default(),
        }
    }

    /// Uses the tenant and the clock of a transport, for the sagas that the client starts or changes. The tenant of an in-memory
    /// broker is not used, because no other process has it.
    #[must_use]
    pub fn on(mut self, transport: &Arc<dyn Transport>) -> Self {
        self.broker_tenant = Tenant::of(transport);
        if !Tenant::is_private(&**transport) {
            self.tenant = self.broker_tenant.clone();
        }
        self.env = Some(with_clock_of(&self.store, transport.env()));
        self
    }

    /// Lists and changes only the sagas of this tenant. [`counts`](Self::counts) and reads by an ID still include the others.
    #[must_use]
    pub fn of_tenant(mut self, tenant: Tenant) -> Self {
        (self.tenant, self.hides_others) = (tenant, true);
        self
    }

    /// Lets a repeated start compare its sealed fields with those of the first one. Without a keyring, it compares only their
    /// subjects. Requires the feature `sealed`.
    #[cfg(feature = "sealed")]
    #[must_use]
    pub fn with_keyring(mut self, keyring: &crate::sealed::Keyring) -> Self {
        self.keys = InputKeys(Some(keyring.clone()));
        self
    }

    /// Lets the sagas of an instance in this process start and receive commands at once.
    #[doc(hidden)]
    #[must_use]
    pub fn beside(mut self, local: &Self) -> Self {
        self.instance.clone_from(&local.instance);
        self
    }

    /// For the crate `postrider`: lets the sagas that it starts continue the conversation of a handler, with metadata for their commands.
    #[doc(hidden)]
    #[must_use]
    pub fn starting_for(mut self, handler: Option<&Context>, metadata: Option<Arc<Value>>) -> Self {
        self.conversation = Conversation::of(handler, metadata);
        self
    }

    /// Returns the state of a saga. `None` if it never started, or was deleted after its retention time.
    ///
    /// # Errors
    ///
    /// See [`SagaClient`].
    pub async fn status(&self, saga_id: &str) -> Result<Option<SagaInfo>> {
        let mut item = self.find(saga_id).await?;
        if item.is_none() {
            let starting = self.about_to_start(saga_id).await?;
            // The signal may have started it between the queries.
            item = self.find(saga_id).await?;
            if item.is_none() {
                return Ok(starting);
            }
        }
        item.as_ref().map(SagaInfo::from_item).transpose()
    }

    async fn find(&self, saga_id: &str) -> Result<Option<Item>> {
        // In this order, a saga that ends between the queries is found.
        match self.store.item(UNFINISHED, saga_id).await? {
            Some(item) => Ok(Some(item)),
            None => self.store.item(FINISHED, saga_id).await,
        }
    }

    pub(super) async fn find_with_lane(&self, saga_id: &str) -> Result<Option<(Item, Lane)>> {
        for kind in [UNFINISHED, FINISHED] {
            let Some(item) = self.store.item(kind, saga_id).await? else { continue };
            let mut lane = self.store.lane(kind, saga_id).await?;
            // The saga may have ended between the queries.
            if lane == Lane::default() && kind == UNFINISHED {
                lane = self.store.lane(FINISHED, saga_id).await?;
            }
            return Ok(Some((item, lane)));
        }
        Ok(None)
    }

    /// Returns the status of a [`StepSaga`](crate::saga::steps::StepSaga) and its steps. `None` if there is no such saga.
    ///
    /// # Errors
    ///
    /// See [`SagaClient`].
    pub async fn report(&self, saga_id: &str) -> Result<Option<Report>> {
        let Some(item) = self.find(saga_id).await? else { return Ok(None) };
        let info = SagaInfo::from_item(&item)?;
        let journal = self.history(saga_id).await?;
        if journal.is_empty() {
            return Ok(None);
        }
        let mut report = Report::new(saga_id, &journal);
        match info.status {
            SagaStatus::Stuck => (report.status, report.problem) = (Status::Stuck, info.problem),
            SagaStatus::Running
                if info.name == StepSaga::NAME && item.owner.is_none() && journal.len() == 1 =>
            {
                report.status = Status::Pending;
                report
                    .steps
                    .iter_mut()
                    .for_each(|step| step.status = steps::StepStatus::NotStarted);
            }
            _ => {}
        }
        Ok(Some(report))
    }

    /// Returns the journal of the current run of a saga. It is empty if there is no such saga, or before its first turn.
    ///
    /// # Errors
    ///
    /// See [`SagaClient`].
    pub async fn history(&self, saga_id: &str) -> Result<Vec<JournalEntry>> {
        let info = self.find(saga_id).await?.and_then(|item| SagaInfo::from_item(&item).ok());
        let name = info.map_or_else(|| journal_name(saga_id), |info| info.journal());
        read_journal(&*self.store, saga_id, &name).await
    }

    pub(super) async fn progress_of(&self, info: &SagaInfo) -> Result<Progress> {
        Ok(read_journal(&*self.store, &info.id, &info.journal()).await?.iter().collect())
    }

    /// Returns sagas with this status, or all unfinished ones, in the order of their IDs. To read the next ones, pass the
    /// last ID as `after`, which is empty at first.
    ///
    /// An undecodable state is reported as the saga's [problem](SagaInfo::problem). Unless that saga has ended, it is listed
    /// as stuck. This decodes the sagas of all statuses; [`page`](Self::page) is faster.
    ///
    /// # Errors
    ///
    /// See [`SagaClient`].
    pub async fn list(
        &self,
        status: Option<SagaStatus>,
        after: &str,
        max: usize,
    ) -> Result<Vec<SagaInfo>> {
        let kind = if status.is_some_and(SagaStatus::is_final) { FINISHED } else { UNFINISHED };
        let mut pages = Scan::new(ItemQuery::new(kind, PAGE).with_after(after), PAGE);
        let mut sagas = Vec::new();
        while let Some(items) = pages.next(&*self.store).await? {
            for item in &items {
                let info = SagaInfo::describe(item, kind == FINISHED);
                if status.is_none_or(|status| info.status == status) {
                    sagas.push(info);
                }
                if sagas.len() >= max {
                    return Ok(sagas);
                }
            }
        }
        Ok(sagas)
    }

    /// Sends a signal, which [`Saga::signal`](crate::saga::Saga::signal) receives. It waits until the saga asks for it.
    ///
    /// The clock of this process decides whether it comes before a deadline of the saga. If the saga ends without reading it,
    /// it remains among the [unread signals](SagaInfo::unread_signals). To learn of that, use [`SagaRef::ask`](crate::saga::SagaRef::ask).
    ///
    /// # Errors
    ///
    /// See [`SagaClient`].
    pub async fn signal(&self, saga_id: &str, name: &str, value: &impl Serialize) -> Result<()> {
        let message = self.message(saga_id, name, value)?;
        self.deliver_signals(saga_id, Some(&message)).await.map(drop)
    }

    pub(super) fn message(
        &self,
        saga_id: &str,
        name: &str,
        value: &impl Serialize,
    ) -> Result<SignalMessage> {
        let (saga, name, value) = (saga_id.to_owned(), name.to_owned(), to_input(value)?);
        Ok(SignalMessage {
            saga,
            function: None,
            start: None,
            tag: None,
            starts_again: false,
            earlier_receipt: None,
            conversation: Conversation::default(),
            fingerprint: None,
            step: None,
            name,
            value,
            sent_at: whole_millis(self.now()),
            key: None,
        })
    }

    pub(crate) const fn store(&self) -> &Arc<dyn Store> {
        &self.store
    }

    fn local(&self) -> Option<Arc<dyn LocalInstance>> {
        self.instance.as_ref()?.upgrade()
    }

    pub(super) fn env(&self) -> Env {
        self.env.clone().unwrap_or_else(|| with_clock_of(&self.store, &self.store.env()))
    }

    pub(super) fn now(&self) -> DateTime<Utc> {
        self.env.as_ref().map_or_else(|| self.store.timestamp(), Env::timestamp)
    }
}

pub(super) fn to_value(value: &impl Serialize) -> Result<Value> {
    to_json_value(value).map_err(|error| {
        Error::new(ErrorKind::Invalid, "encode", "JSON cannot represent the value")
            .with_source(error)
    })
}

/// As [`to_value`], for the input of a new saga or a signal. The journal keeps it as long as the saga.
fn to_input(input: &impl Serialize) -> Result<Value> {
    let _refusing = refuse_plain();
    let value = to_value(input)?;
    Codec::Json.encode(&value).map_err(|error| {
        Error::new(ErrorKind::Invalid, "encode", "a saga cannot store the value").with_source(error)
    })?;
    Ok(value)
}
