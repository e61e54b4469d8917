use std::{fmt, sync::Arc};

use futures_util::FutureExt;
use postrider_core::{Address, Error, ErrorKind, PublisherOptions, Result, Transport};
use tokio::sync::{Mutex as AsyncMutex, watch};

use super::{
    condition::Condition,
    control::{Control, TableStore},
    flow::{Flow, FlowCounters},
    forwarder::Forwarder,
    inbound::Inbound,
    input_queues::{InputQueues, StartSignal},
    route::Route,
    router_process::{Recipients, RouteSelector, RouterProcess},
    table::{Matching, Otherwise, RoutingTable, Rule},
    tap::Tap,
};
use crate::{
    consumer::{ConsumerPlan, Middleware, MiddlewareStack},
    error::HandlerError,
    io::SentRoutes,
    middleware::Defaults,
    rpc::RpcServer,
    store::Store,
};

/// Forwards messages to the destinations that its rules select.
///
/// Copies keep the message ID and count the routers in the header `postrider-hops`. If a copy cannot be sent, the
/// message is retried with all copies, so destinations may receive duplicates.
///
/// | pattern | how |
/// |---|---|
/// | content-based router | several [`rule`](Self::rule)s |
/// | recipient list, fan-out | a rule with several routes, [`Matching::All`], or [`recipients`](Self::recipients) |
/// | message filter | [`filter`](Self::filter) |
/// | fan-in | [`InputQueues`] with several queues |
/// | wire tap | [`tap`](Self::tap) |
/// | partitions | [`Route::partition`] |
/// | dynamic router | [`controlled`](Self::controlled) |
#[must_use = "call start"]
pub struct Router {
    input: InputQueues,
    table: RoutingTable,
    recipients: Option<Recipients>,
    tap: Option<Address>,
    service: Option<String>,
    store: Option<Arc<dyn TableStore>>,
    starts_without_rules: bool,
    middleware: MiddlewareStack,
}

impl Router {
    /// Creates a router without rules.
    pub fn new(input: impl Into<InputQueues>) -> Self {
        Self {
            input: input.into(),
            table: RoutingTable::default(),
            recipients: None,
            tap: None,
            service: None,
            store: None,
            starts_without_rules: false,
            middleware: MiddlewareStack::default(),
        }
    }

    /// Forwards messages that match a condition, and drops the others.
    pub fn filter(input: impl Into<InputQueues>, when: Condition, to: Route) -> Self {
        Self::new(input).rule(Rule::new("filter", when, [to])).otherwise(Otherwise::Drop)
    }

    /// Adds a rule. Rules are checked in order.
    pub fn rule(mut self, rule: Rule) -> Self {
        self.table.rules.push(rule);
        self
    }

    /// Sets what happens to messages without a matching rule. Default: they are dead-lettered.
    pub fn otherwise(mut self, otherwise: Otherwise) -> Self {
        self.table.otherwise = otherwise;
        self
    }

    /// Sets whether a message follows the first matching rule or all of them. Default: the first.
    pub fn matching(mut self, matching: Matching) -> Self {
        self.table.matching = matching;
        self
    }

    /// Replaces all rules, [`otherwise`](Self::otherwise) and [`matching`](Self::matching) by those of a table, for
    /// example from a file.
    pub fn table(mut self, table: RoutingTable) -> Self {
        self.table = table;
        self
    }

    /// Adds a middleware. The first one added is the outermost. Middleware runs for each attempt.
    pub fn with(mut self, middleware: impl Middleware) -> Self {
        self.middleware.push(middleware);
        self
    }

    /// Computes the recipients of each message instead of using rules.
    ///
    /// If the list is empty, [`otherwise`](Self::otherwise) applies. Errors and panics are treated like those of a
    /// handler. The function runs for each attempt. It must not block, unless the body exceeds 128 KiB: then it runs on
    /// a blocking thread.
    pub fn recipients<F>(mut self, recipients: F) -> Self
    where
        F: Fn(&Inbound) -> Result<Vec<Address>, HandlerError> + Send + Sync + 'static,
    {
        self.recipients = Some(Arc::new(recipients));
        self
    }

    /// Also sends a copy of each acknowledged message to this address, even if the rules drop it.
    ///
    /// The tap never delays messages. It buffers at most 1,000 copies and 16 MiB. Further copies are dropped and
    /// [counted](super::FlowStats::tap_dropped).
    pub fn tap(mut self, address: Address) -> Self {
        self.tap = Some(address);
        self
    }

    /// Allows changing the rules at run time: the router serves [`ChangeRules`](super::ChangeRules) and
    /// [`ListRules`](super::ListRules) as the RPC service of this name. It needs a [`store`](Self::store).
    ///
    /// Without rules, the router consumes no messages until it receives some; see
    /// [`start_without_rules`](Self::start_without_rules).
    pub fn controlled(mut self, service: impl Into<String>) -> Self {
        self.service = Some(service.into());
        self
    }

    /// Sets the store for changed tables. A saved table replaces the configured one at the start. With
    /// [`InMemoryTables`](super::InMemoryTables), changes are lost on restart.
    pub fn store(mut self, store: Arc<dyn TableStore>) -> Self {
        self.store = Some(store);
        self
    }

    /// Lets a [controlled](Self::controlled) router dead-letter messages before it has rules.
    pub fn start_without_rules(mut self) -> Self {
        self.starts_without_rules = true;
        self
    }

    pub(crate) fn set_default_store(&mut self, store: &Arc<dyn Store>) {
        self.middleware.set_default_store(store);
    }

    pub(crate) const fn input(&self) -> &InputQueues {
        &self.input
    }

    pub(crate) fn plan(&self, transport: &Arc<dyn Transport>) -> Result<ConsumerPlan> {
        let defaults = Defaults::of(transport);
        self.check(&defaults, &**transport)?;
        let stores = self.middleware.stores(&defaults.middleware);
        let mut plan = self.input.plan(false, transport).using(stores);
        if let Some(service) = &self.service {
            let topology = RpcServer::new(service).topology(&defaults.naming, ConsumerPlan::ID);
            plan.topology = plan.topology.and(topology);
            plan.queues.push(defaults.naming.rpc_queue(service));
        }
        Ok(plan)
    }

    /// Declares the input queues and starts routing. Destinations are not declared. Cancellation safe.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::Invalid`] for an [invalid table](RoutingTable::check), a router without destinations, or
    ///   conflicting options.
    /// - [`ErrorKind::Unavailable`] if the stored table cannot be loaded.
    /// - Errors of [`Worker::start`](crate::Worker::start).
    pub async fn start(self, transport: &Arc<dyn Transport>) -> Result<Flow> {
        let defaults = Defaults::of(transport);
        self.check(&defaults, &**transport)?;
        let Self {
            input,
            table,
            recipients,
            tap,
            service,
            store,
            starts_without_rules,
            middleware,
        } = self;
        let table = match (&store, &service) {
            (Some(store), Some(service)) => stored(&**store, service).await?.unwrap_or(table),
            _ => table,
        };
        let publisher = transport.publisher(PublisherOptions::default()).await?;
        let counters = Arc::new(FlowCounters::default());
        let (tap, inlet) = match tap {
            Some(address) => {
                // The tap must not use up the router's limit of unconfirmed messages.
                let publisher = transport.publisher(PublisherOptions::default()).await?;
                let (tap, inlet) = Tap::start(
                    address,
                    publisher,
                    transport.capabilities().clone(),
                    Arc::clone(&counters),
                );
                (Some(tap), Some(inlet))
            }
            None => (None, None),
        };
        let (changes, table) = watch::channel(Arc::new(table));
        let is_held = service.is_some() && !starts_without_rules && table.borrow().is_blank();
        let begin = is_held.then(|| first_rules(table.clone()));
        let has_table = recipients.is_none();
        let process = RouterProcess {
            table: table.clone(),
            selector: Arc::new(RouteSelector { recipients, naming: defaults.naming }),
            tap: inlet,
            limits: defaults.limits,
            middleware: middleware.inside(&defaults.middleware).on(transport),
            env: transport.env().clone(),
            handler_runner: input
                .handler_runner(transport, input.retry_mode(transport.capabilities())),
            forwarder: Forwarder {
                publisher: Arc::clone(&publisher),
                capabilities: transport.capabilities().clone(),
                max_hops: input.max_hops,
                sent: SentRoutes::of(transport),
                counters: Arc::clone(&counters),
            },
        };
        let running = input.start(transport, &publisher, Arc::new(process), false, begin).await?;
        let mut flow = Flow::new(running, counters, transport.env().clone()).tapped(tap);
        if has_table {
            flow = flow.showing(table);
        }
        if let Some(service) = service {
            if is_held {
                tracing::warn!(
                    router = service,
                    "controlled router is waiting for its first rules"
                );
            }
            let change_lock = AsyncMutex::default();
            let control = Control { service, store, table: changes, change_lock };
            flow = flow.controlled(control.start(transport).await?);
        }
        Ok(flow)
    }

    fn check(&self, defaults: &Defaults, transport: &dyn Transport) -> Result<()> {
        self.input.check(transport)?;
        self.middleware.inside(&defaults.middleware).check("start")?;
        self.table.check()?;
        if let Some(address) = &self.tap {
            address.check("start")?;
        }
        let computes = self.recipients.is_some();
        let has_destination = computes
            || self.service.is_some()
            || !self.table.rules.is_empty()
            || matches!(self.table.otherwise, Otherwise::Send(_));
        let why = if !has_destination {
            "it has no rules and no other destination"
        } else if computes && !self.table.rules.is_empty() {
            "it has both rules and computed recipients"
        } else if computes && self.service.is_some() {
            "computed recipients cannot be changed at run time"
        } else if self.store.is_some() && self.service.is_none() {
            "a store requires `controlled`"
        } else if self.starts_without_rules && self.service.is_none() {
            "`start_without_rules` requires `controlled`"
        } else if self.store.is_none() && self.service.is_some() {
            "a restart would lose the changes to its rules; set a `store`, or accept that with `InMemoryTables`"
        } else {
            return Ok(());
        };
        let error =
            Error::new(ErrorKind::Invalid, "start", format!("the router is invalid: {why}"));
        Err(error.with_context("queues", self.input.queues.join(", ")))
    }
}

fn first_rules(mut table: watch::Receiver<Arc<RoutingTable>>) -> StartSignal {
    let changed = async move { table.wait_for(|table| !table.is_blank()).await.is_ok() };
    changed.boxed().shared()
}

async fn stored(store: &dyn TableStore, service: &str) -> Result<Option<RoutingTable>> {
    let table = store.load(service).await.map_err(|error| {
        Error::new(
            ErrorKind::Unavailable,
            "start",
            format!("cannot load the stored table: {error}"),
        )
        .with_context("router", service.to_owned())
    })?;
    if let Some(table) = &table {
        table.check()?;
    }
    Ok(table)
}

impl fmt::Debug for Router {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Router")
            .field("input", &self.input)
            .field("table", &self.table)
            .field("computes", &self.recipients.is_some())
            .field("tap", &self.tap)
            .field("service", &self.service)
            .finish_non_exhaustive()
    }
}
