use std::{fmt, sync::Arc};

use serde::{Deserialize, Serialize};

/// The programs that share a virtual host and a prefix of names, and so share their stored work.
///
/// Sagas, messages in the outbox and idempotency keys record their tenant, so that other tenants can use the same tables.
/// Its name is the virtual host, such as `/` or `billing`, followed by `:` and the prefix if there is one. The host of the
/// broker is no part of it, because it differs between the nodes of a cluster.
///
/// A durable store admits its first tenant, and others only after [`Tenants::add`](super::Tenants::add).
///
/// [`Tenant::of`] returns the tenant of a transport. The default is [no tenant](Self::is_none).
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub struct Tenant(Arc<str>);

impl Tenant {
    /// Returns the tenant with this name, as [`as_str`](Self::as_str) returns it.
    #[must_use]
    pub fn named(name: &str) -> Self {
        Self(name.into())
    }

    pub(crate) fn new(virtual_host: &str, prefix: &str) -> Self {
        // The first colon must end the virtual host.
        let host = virtual_host.replace('%', "%25").replace(':', "%3A");
        Self(if prefix.is_empty() { host.into() } else { format!("{host}:{prefix}").into() })
    }

    /// The name. It is empty for no tenant.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether this marks work without a tenant: stored work that has none, and messages of
    /// [`Changes::publish`](super::Changes::publish).
    #[must_use]
    pub fn is_none(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the key of an item that other tenants may have under the same name.
    pub(crate) fn item_key(&self, name: &str) -> String {
        format!("{}/{name}", self.0.replace('%', "%25").replace('/', "%2F"))
    }

    /// Returns the tenant and the name in an [`item_key`](Self::item_key).
    pub(crate) fn split_item_key(key: &str) -> (Self, &str) {
        let (tenant, name) = key.split_once('/').unwrap_or(("", key));
        (tenant.replace("%2F", "/").replace("%25", "%").into(), name)
    }

    /// The prefix of its queues and exchanges.
    #[must_use]
    pub fn prefix(&self) -> &str {
        self.0.split_once(':').map_or("", |(_, prefix)| prefix)
    }

    /// For the tools: returns the virtual host, or the name that replaces it.
    #[doc(hidden)]
    #[must_use]
    pub fn host(&self) -> String {
        self.0.split(':').next().unwrap_or_default().replace("%3A", ":").replace("%25", "%")
    }

    /// Whether the addresses of both tenants mean the same queues and exchanges.
    pub(crate) fn shares_virtual_host(&self, other: &Self) -> bool {
        self.0.split(':').next() == other.0.split(':').next()
    }
}

impl fmt::Display for Tenant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl From<String> for Tenant {
    fn from(name: String) -> Self {
        Self(name.into())
    }
}

impl From<Tenant> for String {
    fn from(tenant: Tenant) -> Self {
        tenant.as_str().to_owned()
    }
}

/// Decides which instances may claim an item: those of a tenant that can run work with this name.
///
/// The default, without a tenant and a name, is the lane of items that were never given one.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Lane {
    /// The tenant that owns the work.
    pub tenant: Tenant,
    /// The name of the code that the work needs, for example of a saga function.
    pub name: String,
}

impl Lane {
    /// Creates a lane.
    pub fn new(tenant: Tenant, name: impl Into<String>) -> Self {
        Self { tenant, name: name.into() }
    }
}

/// The amount of stored work in a lane.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Backlog {
    /// The lane. Those of messages have no name.
    pub lane: Lane,
    /// The number of items or messages, at least 1.
    pub count: u64,
}

impl Backlog {
    /// Creates a backlog, for implementations of a store.
    #[must_use]
    pub const fn new(lane: Lane, count: u64) -> Self {
        Self { lane, count }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_of_items_keep_tenant_and_name_apart() {
        for (tenant, name) in [("/", "a"), ("a/b", "c"), ("a", "b/c"), ("%2F", "%2F"), ("", "/")] {
            let tenant = Tenant::named(tenant);
            assert_eq!(Tenant::split_item_key(&tenant.item_key(name)), (tenant, name));
        }
    }

    #[test]
    fn a_virtual_host_cannot_pass_for_a_prefix() {
        let prefixed = Tenant::new("a", "b");
        assert_eq!(prefixed.as_str(), "a:b");
        assert_ne!(Tenant::new("a:b", ""), prefixed);
        assert_ne!(Tenant::new("a:b", ""), Tenant::new("a%3Ab", ""));
        assert!(prefixed.shares_virtual_host(&Tenant::new("a", "")));
        assert!(!prefixed.shares_virtual_host(&Tenant::new("a:b", "")));
    }
}
