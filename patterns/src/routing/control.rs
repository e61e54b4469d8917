use std::{
    collections::HashMap,
    fmt,
    sync::{Arc, Mutex, PoisonError},
};

use futures_util::{FutureExt, future::BoxFuture};
use postrider_core::Transport;
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex as AsyncMutex, watch};

use super::{
    change::Change,
    table::{MAX_TABLE_BYTES, RoutingTable},
};
use crate::{
    codec::Limits,
    consumer::Running,
    error::{ErrorClass, HandlerError},
    middleware::Defaults,
    rpc::{Request, RpcServer},
};

/// Changes the rules of a [controlled](super::Router::controlled) router. Either all changes are applied or none.
///
/// Each instance of a router has its own table. [`RpcClient::gather`](crate::RpcClient) reaches all instances,
/// [`call`](crate::RpcClient::call) one.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ChangeRules {
    /// The changes, in order.
    pub changes: Vec<Change>,
    /// The expected version. With another one, the request fails with [`Conflict`](ErrorClass::Conflict). Default: any.
    #[serde(default)]
    pub if_version: Option<u64>,
}

impl ChangeRules {
    /// Creates a request for any version of the table.
    #[must_use]
    pub fn new(changes: impl IntoIterator<Item = Change>) -> Self {
        Self { changes: changes.into_iter().collect(), if_version: None }
    }

    /// Sets [`if_version`](Self::if_version).
    #[must_use]
    pub const fn if_version(mut self, version: u64) -> Self {
        self.if_version = Some(version);
        self
    }
}

impl Request for ChangeRules {
    const METHOD: &'static str = "change_rules";
    // A repeated request does not change the rules twice.
    const IDEMPOTENT: bool = true;
    type Reply = RulesChanged;
}

/// The reply to [`ChangeRules`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RulesChanged {
    /// The new version of the table.
    pub version: u64,
}

/// Returns the rules of a [controlled](super::Router::controlled) router.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ListRules {}

impl Request for ListRules {
    const METHOD: &'static str = "list_rules";
    type Reply = RoutingTable;
}

/// Stores the tables of routers. `name` is the service name of a router.
pub trait TableStore: fmt::Debug + Send + Sync + 'static {
    /// Returns the last saved table, if any.
    ///
    /// # Errors
    ///
    /// If the table cannot be loaded. The router does not start.
    fn load<'a>(
        &'a self,
        name: &'a str,
    ) -> BoxFuture<'a, Result<Option<RoutingTable>, HandlerError>>;

    /// Saves a changed table, before the router applies it.
    ///
    /// # Errors
    ///
    /// If the table cannot be saved. The router keeps its table, and the request fails.
    fn save<'a>(
        &'a self,
        name: &'a str,
        table: &'a RoutingTable,
    ) -> BoxFuture<'a, Result<(), HandlerError>>;
}

/// Stores tables in memory, until the process ends.
#[derive(Debug, Default)]
pub struct InMemoryTables(Mutex<HashMap<String, RoutingTable>>);

impl TableStore for InMemoryTables {
    fn load<'a>(
        &'a self,
        name: &'a str,
    ) -> BoxFuture<'a, Result<Option<RoutingTable>, HandlerError>> {
        let table = self.0.lock().unwrap_or_else(PoisonError::into_inner).get(name).cloned();
        async { Ok(table) }.boxed()
    }

    fn save<'a>(
        &'a self,
        name: &'a str,
        table: &'a RoutingTable,
    ) -> BoxFuture<'a, Result<(), HandlerError>> {
        let mut tables = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        tables.insert(name.to_owned(), table.clone());
        async { Ok(()) }.boxed()
    }
}

/// Numbers can take more than twice the space in MessagePack as in JSON.
const MAX_REQUEST_BYTES: usize = 4 * MAX_TABLE_BYTES;

#[derive(Debug)]
pub(super) struct Control {
    pub(super) service: String,
    pub(super) store: Option<Arc<dyn TableStore>>,
    pub(super) table: watch::Sender<Arc<RoutingTable>>,
    pub(super) change_lock: AsyncMutex<()>,
}

impl Control {
    async fn change(&self, request: ChangeRules) -> Result<RulesChanged, HandlerError> {
        let _guard = self.change_lock.lock().await;
        let current = Arc::clone(&self.table.borrow());
        if request.if_version.is_some_and(|expected| expected != current.version) {
            let why =
                format!("the current version is {}; list the rules and try again", current.version);
            return Err(HandlerError::new(ErrorClass::Conflict, why));
        }
        let next = current.changed(request.changes);
        let next = next.map_err(|error| HandlerError::invalid(error.to_string()))?;
        if let Some(store) = &self.store {
            store.save(&self.service, &next).await?;
        }
        let version = next.version;
        tracing::info!(router = self.service, version, "routing table changed");
        self.table.send_replace(Arc::new(next));
        Ok(RulesChanged { version })
    }

    pub(super) async fn start(
        self,
        transport: &Arc<dyn Transport>,
    ) -> postrider_core::Result<Running> {
        let limits = Limits::default().with_max_body_bytes(MAX_REQUEST_BYTES);
        let transport = Defaults::of(transport).limits(limits).on(transport);
        // Each instance has its own rules, and so must handle a change itself.
        let server = RpcServer::new(&self.service).idempotent_in_memory();
        let listing = self.table.subscribe();
        let changing = Arc::new(self);
        server
            .method(move |request: ChangeRules, _context| {
                let control = Arc::clone(&changing);
                async move { control.change(request).await }
            })
            .method(move |_: ListRules, _context| {
                let table = RoutingTable::clone(&listing.borrow());
                async move { Ok(table) }
            })
            .start(&transport)
            .await
    }
}
