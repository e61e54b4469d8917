//! Recognizes a broker by an empty exchange with a random name. Unlike an address, that is the same through each node, proxy and protocol.

use std::{path, time::Duration};

use postrider_core::{Error, Exchange, Topology, Transport};
use tokio::time::timeout;
use uuid::Uuid;

use crate::store::Tenant;

/// A commit must not wait long for the broker.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The answer of a broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Answer {
    Present,
    Missing,
    /// It has no exchanges, or the user lacks the permission.
    Impossible,
    /// It is down or slow.
    Later,
}

pub(super) struct Marker<'a> {
    transport: &'a dyn Transport,
    name: String,
}

impl<'a> Marker<'a> {
    pub(super) fn new(transport: &'a dyn Transport, tenant: &Tenant, id: Uuid) -> Self {
        Self { transport, name: format!("{}postrider.store.{}", tenant.prefix(), id.simple()) }
    }

    pub(super) async fn find(&self) -> Answer {
        self.ask(self.transport.has_exchange(&self.name)).await
    }

    pub(super) async fn declare(&self) -> Answer {
        let capabilities = self.transport.capabilities();
        if !capabilities.topology || capabilities.provisioned {
            return Answer::Impossible;
        }
        self.ask(async { self.transport.declare(&self.topology()).await.map(|()| true) }).await
    }

    /// Removes one that was not recorded. If that fails, it only takes up a name.
    pub(super) async fn remove(&self) {
        self.ask(async { self.transport.remove(&self.topology()).await.map(|()| false) }).await;
    }

    fn topology(&self) -> Topology {
        Topology::new().exchange(Exchange::fanout(self.name.clone()))
    }

    async fn ask(&self, exists: impl Future<Output = Result<bool, Error>>) -> Answer {
        if !self.transport.health().is_ready() {
            return Answer::Later;
        }
        match timeout(TIMEOUT, exists).await {
            Ok(Ok(true)) => Answer::Present,
            Ok(Ok(false)) => Answer::Missing,
            Ok(Err(error)) if !error.is_retryable() => Answer::Impossible,
            _ => Answer::Later,
        }
    }
}

/// Returns the sorted hosts and the path of a URL, or the absolute path of a file.
pub(super) fn address_of(url: &str) -> String {
    if let Some(file) = url.strip_prefix("sqlite:") {
        return format!(
            "sqlite:{}",
            path::absolute(file).unwrap_or_else(|_| file.into()).display()
        );
    }
    let url = url.split('?').next().unwrap_or_default();
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    let rest = rest.rsplit('@').next().unwrap_or_default();
    let (hosts, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let mut hosts: Vec<_> = hosts.split(',').collect();
    hosts.sort_unstable();
    hosts.join(",") + path
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_has_no_login_protocol_or_options() {
        assert_eq!(address_of("amqp10://me:***@b,a:5672/shop?heartbeat=5"), "a:5672,b/shop");
        let file = std::env::current_dir().unwrap().join("me@home.db");
        assert_eq!(address_of("sqlite:./me@home.db"), format!("sqlite:{}", file.display()));
    }
}
