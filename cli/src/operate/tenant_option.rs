//! Decides whose work a command reads or changes.

use std::{sync::Arc, time::Duration};

use clap::Args;
use postrider::{
    Defaults, ErrorKind, Store, Transport,
    operations::shell_word,
    store::{Tenant, TenantScope, Tenants},
};
use tokio::time::timeout;

use super::services::Services;
use crate::Result;

/// Stands for the work without a tenant, whose name is empty.
pub(super) const NONE: &str = "(none)";

/// A broker that is down must not hold up a look at the store. The prefix then decides alone.
const LOOK_TIME: Duration = Duration::from_secs(3);

/// A change fails without the answer of the broker.
const CHANGE_TIME: Duration = Duration::from_secs(15);

#[derive(Args)]
pub(crate) struct TenantOption {
    /// Only this tenant: a virtual host, such as /, followed by : and the prefix if there is one
    #[arg(long, global = true)]
    tenant: Option<String>,
    /// All tenants of a shared store
    #[arg(long, global = true, conflicts_with = "tenant")]
    all_tenants: bool,
}

impl TenantOption {
    pub(crate) fn named(&self) -> Option<Tenant> {
        self.tenant.as_deref().map(parse)
    }

    /// Returns the tenant that the options, or else the prefix and the broker, select. `None` stands for all.
    pub(crate) async fn or_all(
        &self,
        store: &Arc<dyn Store>,
        services: Services,
    ) -> Result<Option<Tenant>> {
        Ok(match self.scope(store, services, false).await? {
            TenantScope::One(tenant) => Some(tenant),
            _ => None,
        })
    }

    /// As [`or_all`](Self::or_all), for a change. That affects several tenants only with `--all-tenants`.
    pub(crate) async fn for_change(
        &self,
        store: &Arc<dyn Store>,
        services: Services,
    ) -> Result<Option<Tenant>> {
        match self.scope(store, services, true).await? {
            TenantScope::One(tenant) => Ok(Some(tenant)),
            TenantScope::Several(tenants) => {
                let options: Vec<_> = tenants
                    .iter()
                    .map(|it| format!("--tenant {}", shell_word(it.as_str())))
                    .collect();
                Err(format!(
                    "several tenants share the store; add {} or --all-tenants",
                    options.join(", ")
                )
                .into())
            }
            _ => Ok(None),
        }
    }

    async fn scope(
        &self,
        store: &Arc<dyn Store>,
        services: Services,
        is_change: bool,
    ) -> Result<TenantScope> {
        match &self.tenant {
            Some(name) => return Ok(TenantScope::One(parse(name))),
            None if self.all_tenants => return Ok(TenantScope::Whole),
            None => {}
        }
        let (prefix, has_broker) = (services.prefix.clone(), services.broker.is_set());
        let time = if is_change { CHANGE_TIME } else { LOOK_TIME };
        let scope = match ask_broker(store, services, time).await {
            Some(scope) => scope,
            None if has_broker && is_change => {
                let why = "the broker does not answer, so it cannot tell whose work is meant; add --tenant. `postrider tenants list` has the names";
                return Err(why.into());
            }
            None => Tenants::new(store).scope(&prefix, None).await,
        };
        scope.map_err(|error| match error.kind() {
            ErrorKind::Mismatch => format!("{error}, or add --tenant").into(),
            _ => error.into(),
        })
    }
}

/// Before a change of what all tenants share: fails if the broker of the environment is that of none of them.
pub(super) async fn check_broker(store: &Arc<dyn Store>) -> Result<()> {
    ask_broker(store, Services::of_environment(), CHANGE_TIME).await.transpose()?;
    Ok(())
}

/// Returns the broker under the name of its tenant, which may be that of `Defaults::tenant`. Fails if it belongs to no tenant of the store.
pub(super) async fn identify(
    store: &Arc<dyn Store>,
    broker: &Arc<dyn Transport>,
) -> Result<Arc<dyn Transport>> {
    let (tenants, own) = (Tenants::new(store), Tenant::of(broker));
    let tenant = match tenants.scope(own.prefix(), Some(broker)).await? {
        TenantScope::One(tenant) => Some(tenant),
        TenantScope::Whole => tenants.admitted().await?.pop(),
        _ => None,
    };
    Ok(match tenant.filter(|it| *it != own && broker.messaging_system() != "memory") {
        Some(tenant) => Defaults::of(broker).tenant(tenant.host()).on(broker),
        None => Arc::clone(broker),
    })
}

/// Returns `None` without a broker that answers.
async fn ask_broker(
    store: &Arc<dyn Store>,
    services: Services,
    time: Duration,
) -> Option<postrider::Result<TenantScope>> {
    if !services.broker.is_set() {
        return None;
    }
    let (tenants, prefix) = (Tenants::new(store), services.prefix.clone());
    let asking = services.with(async |broker, _| Ok(tenants.scope(&prefix, Some(broker)).await));
    timeout(time, asking).await.ok()?.ok()
}

pub(super) fn parse(name: &str) -> Tenant {
    if name == NONE { Tenant::default() } else { Tenant::named(name) }
}
