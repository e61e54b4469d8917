//! What all pages share.

use std::{
    fmt,
    sync::{Arc, OnceLock},
    time::Duration,
};

use chrono::{DateTime, Utc};
use postrider_core::{Env, Error, ErrorKind, Transport};
use postrider_patterns::{
    Store, Tasks,
    operations::{Fleet, FleetProblem},
    saga::SagaClient,
    service::{ProblemKind, Severity},
    store::{Tenant, TenantScope, Tenants},
};
use tokio::{task::JoinHandle, time::timeout};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    access::Access,
    audit::AuditLog,
    backend::{Backend, Missing, Source},
    page::Failure,
    questions::Questions,
    selections::Selections,
    survey::{Survey, Surveys},
};

/// How long a page waits for the first survey, if it can be shown without one.
const GLANCE: Duration = Duration::from_millis(350);

const STORE_WAIT: Duration = Duration::from_secs(2);

/// It includes a question to the broker.
const SCOPE_WAIT: Duration = Duration::from_secs(5);

/// The function of [`Console::live_while`](crate::Console::live_while).
pub(crate) struct Liveness(pub(crate) Option<Box<dyn Fn() -> bool + Send + Sync>>);

impl fmt::Debug for Liveness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Liveness").finish_non_exhaustive()
    }
}

#[derive(Clone)]
pub(crate) struct App(Arc<Shared>);

struct Shared {
    transport: Backend<dyn Transport>,
    store: Backend<dyn Store>,
    prefix: String,
    fleet: OnceLock<Fleet>,
    surveys: Arc<Surveys>,
    env: Env,
    access: Access,
    liveness: Liveness,
    audit: AuditLog,
    questions: Questions,
    selections: Selections,
    changes: TaskTracker,
    stop: CancellationToken,
}

impl App {
    pub(crate) fn start(
        transport: Source<dyn Transport>,
        store: Source<dyn Store>,
        prefix: String,
        access: Access,
        liveness: Liveness,
        stop: CancellationToken,
    ) -> Self {
        let transport = Backend::start("broker", transport, &stop);
        let app = Self(Arc::new(Shared {
            env: transport.get().map_or_else(|_| Env::system(), |it| it.env().clone()),
            transport,
            store: Backend::start("store", store, &stop),
            prefix,
            fleet: OnceLock::new(),
            surveys: Arc::default(),
            access,
            liveness,
            audit: AuditLog::default(),
            questions: Questions::default(),
            selections: Selections::default(),
            changes: TaskTracker::new(),
            stop,
        }));
        let (surveyor, reader) = (app.clone(), app.clone());
        let survey = move || {
            let fleet = surveyor.fleet().map_err(|failure| failure.text);
            async move { fleet?.survey().await.map_err(|error| error.to_string()) }
        };
        let survey_store = move || reader.clone().survey_store();
        app.spawn(Arc::clone(&app.0.surveys).run(app.env().clone(), survey, survey_store));
        app
    }

    /// Before the first connection to the broker, the tenant is unknown, so this finds only an outage.
    async fn survey_store(self) -> Vec<FleetProblem> {
        if let Ok(fleet) = self.fleet() {
            return fleet.survey_store().await;
        }
        let Ok(store) = self.store() else { return Vec::new() };
        let mut problem = FleetProblem::default();
        (problem.severity, problem.kind) = (Severity::Down, ProblemKind::Store);
        problem.message = match timeout(STORE_WAIT, store.messages(0, 1)).await {
            Ok(Ok(_)) => return Vec::new(),
            Ok(Err(error)) => format!("the store is unavailable: {error}"),
            Err(_elapsed) => format!("the store did not answer within {STORE_WAIT:?}"),
        };
        vec![problem]
    }

    pub(crate) async fn first_attempts(&self) {
        tokio::join!(self.0.transport.first_attempt(), self.0.store.first_attempt());
    }

    pub(crate) fn is_live(&self) -> bool {
        self.0.liveness.0.as_ref().is_none_or(|is_live| is_live())
    }

    pub(crate) fn transport(&self) -> Result<Arc<dyn Transport>, Failure> {
        self.0.transport.get().map_err(|missing| explain("broker", missing))
    }

    pub(crate) fn store(&self) -> Result<Arc<dyn Store>, Failure> {
        self.0.store.get().map_err(|missing| explain("store", missing))
    }

    async fn scope(&self) -> Result<TenantScope, Failure> {
        let (tenants, broker) = (Tenants::new(&self.store()?), self.transport().ok());
        let own = broker.as_ref().map(Tenant::of);
        let prefix = own.as_ref().map_or(&*self.0.prefix, Tenant::prefix);
        let silent = |_| Err(Error::new(ErrorKind::TimedOut, "read", "the store does not answer"));
        Ok(timeout(SCOPE_WAIT, tenants.scope(prefix, broker.as_ref()))
            .await
            .unwrap_or_else(silent)?)
    }

    /// Before any change: a broker that has never answered may be that of another tenant.
    pub(crate) async fn check_broker_known(&self) -> Result<(), Failure> {
        let is_silent =
            matches!(self.0.transport.get(), Err(Missing::Connecting | Missing::Failed(_)));
        let Some(store) = self.store().ok().filter(|_| is_silent) else { return Ok(()) };
        let admitted = timeout(STORE_WAIT, Tenants::new(&store).admitted()).await;
        if matches!(admitted, Ok(Ok(tenants)) if tenants.is_empty()) {
            return Ok(());
        }
        Err(Failure::unavailable(
            "The broker has not answered yet, so the console cannot tell whether it belongs to this store. To repair the store now, start \
             the console without a broker.",
        ))
    }

    /// Returns the tenant of the console's broker and prefix, if others share the store.
    pub(crate) async fn tenant(&self) -> Result<Option<Tenant>, Failure> {
        Ok(match self.scope().await? {
            TenantScope::One(tenant) => Some(tenant),
            _ => None,
        })
    }

    /// Fails if a form names another tenant than that of the console.
    pub(crate) async fn check_own(&self, tenant: &Tenant) -> Result<(), Failure> {
        match self.tenant().await?.filter(|own| own != tenant) {
            Some(own) => Err(Failure::invalid(format!(
                "This console acts on the tenant {own}. To change the work of {tenant}, start it with that broker and prefix."
            ))),
            None => Ok(()),
        }
    }

    /// Returns the store for a change of what all tenants share. Fails if the console's broker and prefix are those of none of them.
    pub(crate) async fn own_store(&self) -> Result<Arc<dyn Store>, Failure> {
        self.scope().await?;
        self.store()
    }

    /// A change of all that a search selects must not span tenants.
    pub(crate) async fn check_one_tenant(&self) -> Result<(), Failure> {
        if let TenantScope::Several(_) = self.scope().await? {
            let why = "Several tenants share the store. Start the console with the broker and the prefix of one.";
            return Err(Failure::invalid(why));
        }
        Ok(())
    }

    pub(crate) async fn sagas(&self) -> Result<SagaClient, Failure> {
        Ok(self
            .tenant()
            .await?
            .into_iter()
            .fold(SagaClient::new(&self.store()?), SagaClient::of_tenant))
    }

    pub(crate) async fn tasks(&self) -> Result<Tasks, Failure> {
        Ok(self.tenant().await?.into_iter().fold(Tasks::new(&self.store()?), Tasks::of_tenant))
    }

    pub(crate) fn fleet(&self) -> Result<Fleet, Failure> {
        let transport = self.transport()?;
        let fleet = self.0.fleet.get_or_init(|| Fleet::new(&transport).whole_names()).clone();
        Ok(self.store().into_iter().fold(fleet, Fleet::store))
    }

    /// Returns the latest survey, which may be empty for a moment after the first page was opened.
    pub(crate) async fn survey(&self) -> Survey {
        self.0.surveys.get(GLANCE).await
    }

    /// As [`survey`](Self::survey), for pages that have nothing to show without one.
    pub(crate) async fn first_survey(&self) -> Survey {
        self.0.surveys.get(Duration::from_secs(3)).await
    }

    pub(crate) async fn survey_again(&self) {
        self.0.surveys.renew(self.env()).await;
    }

    pub(crate) fn env(&self) -> &Env {
        &self.0.env
    }

    pub(crate) fn now(&self) -> DateTime<Utc> {
        self.env().timestamp()
    }

    pub(crate) fn access(&self) -> &Access {
        &self.0.access
    }

    pub(crate) fn audit(&self) -> &AuditLog {
        &self.0.audit
    }

    pub(crate) fn questions(&self) -> &Questions {
        &self.0.questions
    }

    pub(crate) fn selections(&self) -> &Selections {
        &self.0.selections
    }

    /// Returns a token that is also cancelled when the console stops.
    pub(crate) fn stop_token(&self) -> CancellationToken {
        self.0.stop.child_token()
    }

    /// Runs a task until it ends or the console stops.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        tokio::spawn(self.0.stop.clone().run_until_cancelled_owned(task));
    }

    /// Runs a change to its end, even if the console stops.
    pub(crate) fn spawn_change<T: Send + 'static>(
        &self,
        change: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        self.0.changes.spawn(change)
    }

    pub(crate) async fn changes_ended(&self) {
        self.0.changes.close();
        self.0.changes.wait().await;
    }
}

fn explain(name: &str, missing: Missing) -> Failure {
    match missing {
        Missing::Absent => Failure::unconfigured(
            format!("No {name}"),
            format!(
                "This page needs the {name} of your services. Start the console with --{name} URL."
            ),
        ),
        Missing::Connecting => Failure::unavailable(format!("The {name} has not responded yet.")),
        Missing::Failed(why) => {
            let why = why.strip_prefix(&format!("{name}: ")).unwrap_or(&why);
            Failure::unavailable(format!("Cannot reach the {name}: {why}"))
        }
    }
}
