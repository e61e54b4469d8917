//! Lets only the tenants and brokers use a durable store that its [`Roster`] lists.
//!
//! The first tenant enters itself, and the first program of each tenant enters its broker. Only an operator adds or replaces one, because a
//! staging program runs the code of production.

mod guarded;
mod marker;
mod operators;
mod roster;

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use postrider_core::{Error, ErrorKind, Result, Transport, sync::lock};
use tokio::time::{sleep, timeout};

pub(super) use self::roster::Roster;
pub use self::{guarded::GuardedStore, operators::TenantScope};
use self::{
    marker::{Answer, Marker, address_of},
    roster::Binding,
};
use super::{PRESENCE_INTERVAL, Store, StoreFeature, Tenant, Tenants, needs_polling};
use crate::background::repeat_on_conflict;

/// A slower store does not delay the start of a part.
const STORE_TIMEOUT: Duration = Duration::from_secs(2);

/// Stands for the address of a broker in the database of the store, which moves with that.
const OWN_DATABASE: &str = "the database of the store";

/// Clusters whose nodes get new names would otherwise fill the item.
const MAX_ADDRESSES: usize = 32;

/// How a program is about to use the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Use {
    /// The check writes nothing either, because the program may hold the lock of an SQLite file.
    Read = 1,
    Write = 2,
}

/// Checks a part of a program before it starts. While the store is down, the part starts anyway.
///
/// # Errors
///
/// [`ErrorKind::Mismatch`] for another tenant or broker, and [`ErrorKind::Invalid`] for a broker in memory.
pub(crate) async fn admit(
    store: &Arc<dyn Store>,
    transport: &Arc<dyn Transport>,
    usage: Use,
) -> Result<()> {
    let guard = store.guard();
    let applicant = Applicant::new(guard.map_or(store, GuardedStore::inner), transport)?;
    let Some(applicant) = applicant else { return Ok(()) };
    if timeout(STORE_TIMEOUT, Roster::stored(&*applicant.store)).await.is_err() {
        return Ok(());
    }
    let checked = match guard.filter(|it| it.is_for(transport)) {
        Some(guard) => guard.check(usage).await,
        None => Box::pin(applicant.check(usage)).await.map(drop),
    };
    checked.or_else(|error| if error.kind() == ErrorKind::Mismatch { Err(error) } else { Ok(()) })
}

/// A program that wants to use a store.
#[derive(Debug, Clone)]
struct Applicant {
    store: Arc<dyn Store>,
    transport: Arc<dyn Transport>,
    tenant: Tenant,
    address: String,
    /// What the store had recorded when it admitted this program.
    admitted_with: Arc<Mutex<Option<Binding>>>,
}

impl Applicant {
    /// Returns `None` if the store or the broker is that of a test.
    fn new(store: &Arc<dyn Store>, transport: &Arc<dyn Transport>) -> Result<Option<Self>> {
        // A mock panics at each call that its test does not expect.
        if !needs_polling(&**store) || transport.messaging_system() == "mock" {
            return Ok(None);
        }
        if transport.capabilities().ends_with_process {
            let why = "the store is durable, but the broker is in memory, so each restart would lose the waiting and delayed messages. Use \
                       the URL of the store as the broker too, as `Postrider::open` does. In a test, use the testkit or `InMemory::connect`";
            return Err(Error::new(ErrorKind::Invalid, "use the store", why));
        }
        let is_checked =
            store.supports(StoreFeature::Tenants) && transport.messaging_system() != "memory";
        Ok(is_checked.then(|| Self::of(store, transport, Tenant::of(transport))))
    }

    fn of(store: &Arc<dyn Store>, transport: &Arc<dyn Transport>, tenant: Tenant) -> Self {
        let (store, address) = (Arc::clone(store), address_of(transport.url()));
        Self {
            store,
            transport: Arc::clone(transport),
            tenant,
            address,
            admitted_with: Arc::default(),
        }
    }

    /// Returns false if the broker has not answered, so that only the tenant is checked.
    async fn check(&self, usage: Use) -> Result<bool> {
        repeat_on_conflict(|| self.try_check(usage)).await
    }

    async fn try_check(&self, usage: Use) -> Result<bool> {
        let mut roster = Roster::read(&self.store).await?;
        if !roster.tenants.is_empty() && !roster.tenants.contains_key(&self.tenant) {
            return Err(self.other_tenant(&roster));
        }
        let recorded = roster.tenants.entry(self.tenant.clone()).or_default().clone();
        if let Some(binding) = recorded.clone().filter(|_| recorded == *lock(&self.admitted_with)) {
            tokio::spawn(self.clone().keep_marker(binding));
            return Ok(true);
        }
        let found = match &recorded {
            Some(binding) => self.find(binding).await?,
            None => Answer::Missing,
        };
        if usage == Use::Read {
            return Ok(found != Answer::Later);
        }
        let (answer, new) = match found {
            Answer::Missing => self.rebind(recorded.as_ref()).await?,
            _ => (found, None),
        };
        if answer == Answer::Later
            && recorded.as_ref().is_some_and(|it| !it.addresses.contains(&self.address))
        {
            let why = format!(
                "the broker at {} is new to the store, and must answer once to show that it is the known one",
                self.address
            );
            return Err(Error::new(ErrorKind::Unavailable, "use the store", why));
        }
        let mut binding = new.clone().or_else(|| recorded.clone());
        if let Some(binding) = binding.as_mut().filter(|_| answer != Answer::Later) {
            if let Some(marker) = self.marker(binding).filter(|_| found == Answer::Present) {
                marker.declare().await;
            }
            if binding.addresses.len() < MAX_ADDRESSES && found != Answer::Impossible {
                binding.addresses.insert(self.address.clone());
            }
        }
        if binding != recorded || !roster.is_stored() {
            roster.tenants.insert(self.tenant.clone(), binding.clone());
            let saved = roster.save(&*self.store).await;
            let is_late = saved.as_ref().is_err_and(|error| error.kind() == ErrorKind::Conflict);
            if let Some(marker) = new.filter(|_| is_late).and_then(|it| self.marker(&it)) {
                marker.remove().await;
            }
            saved?;
        }
        *lock(&self.admitted_with) = binding.filter(|_| answer != Answer::Later);
        Ok(answer != Answer::Later)
    }

    /// Declares the marker again if the broker was emptied, so that new instances can join this one.
    async fn keep_marker(self, binding: Binding) {
        let Some(marker) = self.marker(&binding) else { return };
        if marker.find().await == Answer::Missing {
            marker.declare().await;
        }
    }

    fn marker(&self, binding: &Binding) -> Option<Marker<'_>> {
        binding.id.map(|id| Marker::new(&*self.transport, &self.tenant, id))
    }

    /// Declares a new marker, if the program may. Returns no binding if the broker does not answer.
    async fn new_binding(&self) -> (Answer, Option<Binding>) {
        let id = self.transport.env().new_id();
        let answer = Marker::new(&*self.transport, &self.tenant, id).declare().await;
        let id = (answer == Answer::Present).then_some(id);
        let binding = Binding { id, addresses: [self.address.clone()].into() };
        (answer, (answer != Answer::Later).then_some(binding))
    }

    /// Looks for the marker. It may only be missing at a known address.
    async fn find(&self, binding: &Binding) -> Result<Answer> {
        let Some(marker) = self.marker(binding) else { return Ok(Answer::Missing) };
        match marker.find().await {
            Answer::Missing if !binding.addresses.contains(&self.address) => {
                Err(self.other_broker(binding))
            }
            found => Ok(found),
        }
    }

    /// Returns what to record for a broker without a marker, or `None` if the old binding stays.
    async fn rebind(&self, old: Option<&Binding>) -> Result<(Answer, Option<Binding>)> {
        let (answer, new) = self.new_binding().await;
        let (Some(old), Some(mut new)) = (old, new.clone()) else { return Ok((answer, new)) };
        if let Some(marker) = self.marker(&new) {
            let is_emptied = self.is_emptied(old).await;
            if !matches!(is_emptied, Ok(true)) {
                marker.remove().await;
                return is_emptied.map(|_| (answer, None));
            }
        }
        new.addresses.clone_from(&old.addresses);
        Ok((answer, Some(new)))
    }

    /// Returns whether the broker is the known one without its marker, and false if the marker is back.
    async fn is_emptied(&self, old: &Binding) -> Result<bool> {
        if !old.addresses.contains(&self.address) {
            return Err(self.other_broker(old));
        }
        let Some(marker) = self.marker(old) else { return Ok(true) };
        if self.address == OWN_DATABASE || !self.has_running_instance().await? {
            return Ok(true);
        }
        // An instance on this broker declares the marker again, at the latest when it next records its presence.
        for _ in 0..(PRESENCE_INTERVAL + STORE_TIMEOUT).as_secs() {
            if marker.find().await != Answer::Missing {
                return Ok(false);
            }
            sleep(Duration::from_secs(1)).await;
        }
        Err(self.other_broker(old))
    }

    /// An instance that was seen a moment ago may have stopped since. So this waits until it would have been seen again.
    async fn has_running_instance(&self) -> Result<bool> {
        let tenants = Tenants::new(&self.store);
        let last_seen = async || {
            let own =
                tenants.presences().await?.into_iter().filter(|it| it.lane.tenant == self.tenant);
            Result::Ok(own.map(|it| it.last_seen).max())
        };
        let Some(first) = last_seen().await? else { return Ok(false) };
        let age = (self.store.timestamp() - first).to_std().unwrap_or_default();
        sleep((PRESENCE_INTERVAL + STORE_TIMEOUT).saturating_sub(age)).await;
        Ok(last_seen().await? > Some(first))
    }

    fn other_tenant(&self, roster: &Roster) -> Error {
        let (own, listed) = (&self.tenant, Roster::names(roster.tenants.keys()));
        let old = roster.tenants.keys().next().filter(|_| roster.tenants.len() == 1);
        let old = old.map_or("OLD", Tenant::as_str);
        let why = format!(
            "the store belongs to {listed}, but the virtual host and prefix of this program make it the tenant '{own}'. Give the program a \
             store or schema of its own. If it replaces that tenant, run `postrider tenants reassign '{old}' '{own}'`. To share all entities \
             and keys, run `postrider tenants add '{own}'`"
        );
        Error::new(ErrorKind::Mismatch, "use the store", why)
    }

    fn other_broker(&self, binding: &Binding) -> Error {
        let known = binding.addresses.iter().map(String::as_str).collect::<Vec<_>>().join(" or ");
        let why = format!(
            "the tenant '{}' of the store uses another broker, at {known}, so each would receive a part of the stored messages. Give this \
             program a store or schema of its own, or another `Defaults::tenant`. If its broker replaces the other one, stop the old \
             instances and run `postrider tenants switch-broker --broker URL`",
            self.tenant
        );
        Error::new(ErrorKind::Mismatch, "use the store", why)
    }
}
