//! The methods with which operators and their tools read and change the [`Roster`].

use std::sync::Arc;

use postrider_core::{Error, ErrorKind, Result, Transport};

use super::{
    Roster, Use,
    binding::{Binding, Hold},
    marker::{Answer, Marker, address_of},
    recognition::Candidate,
};
use crate::{
    background::repeat_on_conflict,
    store::{Tenant, Tenants, needs_polling},
};

/// Whose work a tool acts on. [`Tenants::scope`] returns it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum TenantScope {
    /// The store has at most one tenant, which owns all its work.
    Whole,
    /// One of several tenants.
    One(Tenant),
    /// The tool could mean any of these.
    Several(Vec<Tenant>),
}

impl Tenants {
    /// Returns the tenants that may use the store, in the order of their names. Cancellation safe.
    ///
    /// # Errors
    ///
    /// The errors of the store.
    pub async fn admitted(&self) -> Result<Vec<Tenant>> {
        Ok(Roster::read(self.store()).await?.tenants.into_keys().collect())
    }

    /// Lets another tenant use the store. It then shares all entities, views and keys with the others. Not cancellation safe, but idempotent.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] for [no tenant](Tenant::is_none), and the errors of the store.
    pub async fn add(&self, tenant: &Tenant) -> Result<()> {
        if tenant.is_none() {
            return Err(Error::new(ErrorKind::Invalid, "add", "the tenant must have a name"));
        }
        self.change(|roster| _ = roster.tenants.entry(tenant.clone()).or_default()).await
    }

    /// Makes this broker that of a tenant. Programs on its earlier broker no longer start, and within 5 seconds no longer write.
    ///
    /// On a new broker, the events of the outbox then wait for [`release_outbox`](Self::release_outbox). Not
    /// cancellation safe, but it can be repeated.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::NotFound`] if the store does not list the tenant
    /// - [`ErrorKind::Unavailable`] if the broker does not answer
    /// - the errors of the store
    pub async fn switch_broker(
        &self,
        tenant: &Tenant,
        transport: &Arc<dyn Transport>,
    ) -> Result<()> {
        let candidate = Candidate::new(self.store(), transport, tenant.clone(), false);
        let hold = match Roster::read(self.store()).await?.binding(tenant) {
            Some(old) if candidate.has_queues_of(old).await => old.hold.min(Hold::Events),
            _ => Hold::Events,
        };
        self.bind(&candidate, hold).await
    }

    /// For `postrider move`: as [`switch_broker`](Self::switch_broker), for a broker that has all queues of the earlier one.
    ///
    /// # Errors
    ///
    /// As `switch_broker`.
    #[doc(hidden)]
    pub async fn follow_move(&self, tenant: &Tenant, transport: &Arc<dyn Transport>) -> Result<()> {
        self.bind(&Candidate::new(self.store(), transport, tenant.clone(), false), Hold::Nothing)
            .await
    }

    async fn bind(&self, candidate: &Candidate, hold: Hold) -> Result<()> {
        let tenant = &candidate.tenant;
        if !self.admitted().await?.contains(tenant) {
            let why = format!(
                "the store does not list the tenant '{tenant}'; see `postrider tenants list`"
            );
            return Err(Error::new(ErrorKind::NotFound, "switch the broker", why));
        }
        let binding = candidate.new_binding().await.ok_or_else(|| {
            Error::new(ErrorKind::Unavailable, "switch the broker", "the broker does not answer")
        })?;
        let binding = binding.holding(hold);
        self.change(|roster| _ = roster.tenants.insert(tenant.clone(), Some(binding.clone()))).await
    }

    /// For `postrider migrate`: records the broker of a listed tenant, so that no other broker can come first.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Mismatch`] if the tenant has another broker, and the errors of the store.
    #[doc(hidden)]
    pub async fn record_broker(&self, transport: &Arc<dyn Transport>) -> Result<()> {
        if self.admitted().await?.contains(&Tenant::of(transport)) {
            super::admit(self.store(), transport, Use::Write).await?;
        }
        Ok(())
    }

    /// Returns whose work a tool means by its prefix and its broker. Without both, it could mean any tenant. Cancellation safe.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Mismatch`] if no tenant of the store has them, and the errors of the store.
    pub async fn scope(
        &self,
        prefix: &str,
        broker: Option<&Arc<dyn Transport>>,
    ) -> Result<TenantScope> {
        if !needs_polling(&**self.store()) {
            return Ok(TenantScope::Whole);
        }
        // The in-memory broker of a tool is never that of a program.
        let broker = broker.filter(|it| it.messaging_system() != "memory");
        let (roster, mut found) = (Roster::read(self.store()).await?, Vec::new());
        for (tenant, binding) in &roster.tenants {
            let is_meant = match broker {
                None if prefix.is_empty() => true,
                _ if tenant.prefix() != prefix => false,
                Some(broker) => is_broker_of(broker, tenant, binding.as_ref()).await,
                None => true,
            };
            found.extend(is_meant.then(|| tenant.clone()));
        }
        if let Some(own) = broker.map(Tenant::of).filter(|own| found.contains(own)) {
            found = vec![own];
        }
        match (&found[..], roster.tenants.len()) {
            (_, 0) | ([_], 1) => Ok(TenantScope::Whole),
            ([one], _) => Ok(TenantScope::One(one.clone())),
            ([], _) => {
                let and_broker = if broker.is_some() { " and this broker" } else { "" };
                let why = format!(
                    "the store belongs to {}, and to no tenant with the prefix '{prefix}'{and_broker}. Check the store, the broker and the prefix",
                    Roster::names(roster.tenants.keys())
                );
                Err(Error::new(ErrorKind::Mismatch, "use the store", why))
            }
            _ => Ok(TenantScope::Several(found)),
        }
    }

    /// Lets the relays publish the messages that wait because the tenant's broker is new or was emptied. Start all subscribers first.
    ///
    /// Returns false if none were held. Not cancellation safe, but idempotent.
    ///
    /// # Errors
    ///
    /// The errors of the store.
    pub async fn release_outbox(&self, tenant: &Tenant) -> Result<bool> {
        let roster = Roster::stored(&**self.store()).await?;
        let is_held =
            roster.is_some_and(|it| it.binding(tenant).is_some_and(|it| it.hold != Hold::Nothing));
        if is_held {
            let release = |roster: &mut Roster| {
                if let Some(Some(binding)) = roster.tenants.get_mut(tenant) {
                    binding.hold = Hold::Nothing;
                }
            };
            self.change(release).await?;
        }
        Ok(is_held)
    }

    /// Lists `to` in place of `from`. The first program of a new tenant enters its broker, which has no subscriptions yet.
    pub(in crate::store) async fn replace(&self, from: &Tenant, to: &Tenant) -> Result<()> {
        if !self.admitted().await?.contains(from) {
            return Ok(());
        }
        self.change(|roster| {
            roster.tenants.remove(from);
            let unreached = || Some(Binding::default().holding(Hold::Events));
            roster.tenants.entry(to.clone()).or_insert_with(unreached);
        })
        .await
    }

    async fn change(&self, change: impl Fn(&mut Roster) + Sync) -> Result<()> {
        repeat_on_conflict(|| async {
            let mut roster = Roster::read(self.store()).await?;
            change(&mut roster);
            roster.save(&**self.store()).await
        })
        .await
    }
}

/// A broker at a known address may have been emptied, and then needs the tools most. If the marker cannot tell, the name decides.
async fn is_broker_of(
    broker: &Arc<dyn Transport>,
    tenant: &Tenant,
    binding: Option<&Binding>,
) -> bool {
    if binding.is_some_and(|it| it.addresses.contains(&address_of(broker.url()))) {
        return true;
    }
    let answer = match binding.and_then(|it| it.id) {
        Some(id) => Marker::new(&**broker, tenant, id).find().await,
        None => Answer::Impossible,
    };
    answer == Answer::Present || (answer != Answer::Missing && Tenant::of(broker) == *tenant)
}
