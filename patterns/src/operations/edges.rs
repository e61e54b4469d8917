//! Matches what services send with what they handle.

use std::collections::BTreeSet;

use super::{Edge, ServiceOverview};
use crate::{
    pubsub::matches_pattern,
    service::{Route, RouteKind},
};

/// Of each side, because all pairs are compared.
const MAX_ROUTES: usize = 2_000;

/// `sends` has the name of the sending service with each route.
pub(super) fn edges(sends: &BTreeSet<(String, Route)>, services: &[ServiceOverview]) -> Vec<Edge> {
    let mut handles = Vec::new();
    for service in services {
        for part in &service.parts {
            handles.extend(part.handles.iter().map(|route| (service, part, route, false)));
        }
    }
    handles.truncate(MAX_ROUTES);
    let edge = |route: &Route| Edge {
        kind: route.kind,
        message_type: route.message_type.clone(),
        ..Edge::default()
    };
    let mut edges = BTreeSet::new();
    for (sender, sent) in sends.iter().take(MAX_ROUTES) {
        let (from, mut is_handled) = (Some(sender.clone()), false);
        for (service, part, handled, is_sent) in &mut handles {
            if reaches(sent, handled) && edges.len() < 10 * MAX_ROUTES {
                (*is_sent, is_handled) = (true, true);
                let (to, part) = (Some(service.name.clone()), Some(part.name.clone()));
                edges.insert(Edge { from: from.clone(), to, part, ..edge(sent) });
            }
        }
        if !is_handled {
            edges.insert(Edge { from, ..edge(sent) });
        }
    }
    for (service, part, handled, _) in handles.into_iter().filter(|(.., is_sent)| !is_sent) {
        let (to, part) = (Some(service.name.clone()), Some(part.name.clone()));
        edges.insert(Edge { to, part, ..edge(handled) });
    }
    edges.into_iter().collect()
}

fn reaches(sent: &Route, handled: &Route) -> bool {
    if sent.exchange != handled.exchange {
        return false;
    }
    if sent.exchange.is_some() {
        return sent.address == handled.address
            || (handled.address.contains(['*', '#'])
                && matches_pattern(&handled.address, &sent.address));
    }
    // Routers send and take messages of any type.
    let is_any = |route: &Route| route.kind == RouteKind::Message;
    sent.address == handled.address
        && (sent.message_type == handled.message_type || is_any(sent) || is_any(handled))
}
