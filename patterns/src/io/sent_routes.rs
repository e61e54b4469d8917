//! Remembers which types of messages the clients on a connection send, and where.

use std::{
    collections::HashMap,
    hash::{BuildHasher, RandomState},
    sync::{Arc, Mutex, PoisonError, RwLock, Weak},
};

use postrider_core::{Address, Envelope, Transport};

use super::exchange_watch::key;
use crate::message::{Route, RouteKind};

const MAX_ROUTES: usize = 512;

/// Routers compute their addresses, which may contain IDs. They must leave room for the routes of typed messages.
const MAX_UNTYPED_ROUTES: usize = 64;

static ALL: Mutex<Vec<Weak<SentRoutes>>> = Mutex::new(Vec::new());

/// The distinct routes of one connection.
#[derive(Debug)]
pub(crate) struct SentRoutes {
    /// Its address identifies the connection, and cannot be reused while it is held here.
    transport: Arc<dyn Transport>,
    hasher: RandomState,
    known: RwLock<Known>,
}

#[derive(Debug, Default)]
struct Known {
    /// By hash, so that a known route is found without an allocation.
    routes: HashMap<u64, (Route, Option<String>)>,
    untyped: usize,
}

impl Known {
    fn admits(&self, hash: u64, kind: RouteKind) -> bool {
        !self.routes.contains_key(&hash)
            && self.routes.len() < MAX_ROUTES
            && (kind != RouteKind::Message || self.untyped < MAX_UNTYPED_ROUTES)
    }
}

impl SentRoutes {
    pub(crate) fn of(transport: &Arc<dyn Transport>) -> Arc<Self> {
        let mut all = ALL.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|routes| routes.strong_count() > 0);
        let connection = key(&**transport);
        let found =
            all.iter().filter_map(Weak::upgrade).find(|it| key(&*it.transport) == connection);
        found.unwrap_or_else(|| {
            let (transport, hasher) = (Arc::clone(transport), RandomState::new());
            let routes = Arc::new(Self { transport, hasher, known: RwLock::default() });
            all.push(Arc::downgrade(&routes));
            routes
        })
    }

    pub(crate) fn add(&self, kind: RouteKind, message_type: &str, address: &Address) {
        self.add_in(None, kind, message_type, address);
    }

    /// Adds a route with the content type of its messages.
    pub(crate) fn add_in(
        &self,
        content_type: Option<&str>,
        kind: RouteKind,
        message_type: &str,
        address: &Address,
    ) {
        let hash = self.hasher.hash_one((content_type, kind, message_type, address));
        if !self.known.read().unwrap_or_else(PoisonError::into_inner).admits(hash, kind) {
            return;
        }
        let mut known = self.known.write().unwrap_or_else(PoisonError::into_inner);
        if known.admits(hash, kind) {
            known.untyped += usize::from(kind == RouteKind::Message);
            known.routes.insert(
                hash,
                (Route::new(kind, message_type, address), content_type.map(str::to_owned)),
            );
        }
    }

    pub(crate) fn add_envelope(&self, kind: RouteKind, envelope: &Envelope) {
        let Envelope { message, address, .. } = envelope;
        let content_type = message.content_type.as_deref().filter(|_| kind != RouteKind::Message);
        self.add_in(
            content_type,
            kind,
            message.message_type.as_deref().unwrap_or_default(),
            address,
        );
    }

    /// Returns the content types in which the messages of a route were sent, as far as they are known.
    pub(crate) fn content_types(&self, route: &Route) -> Vec<String> {
        let known = self.known.read().unwrap_or_else(PoisonError::into_inner);
        let of_route = known.routes.values().filter(|(other, _)| other == route);
        let mut names: Vec<_> = of_route.filter_map(|(_, name)| name.clone()).collect();
        drop(known);
        names.sort_unstable();
        names
    }

    /// Returns the routes, sorted.
    pub(crate) fn list(&self) -> Vec<Route> {
        let known = self.known.read().unwrap_or_else(PoisonError::into_inner);
        let mut routes: Vec<_> = known.routes.values().map(|(route, _)| route.clone()).collect();
        drop(known);
        routes.sort_unstable();
        routes.dedup();
        routes
    }
}
