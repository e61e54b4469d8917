//! Decides whether the broker of a program is that of its tenant.
//!
//! Two cases cannot be decided at once. A broker with the marker at a new address may be a copy, and one without it at a known address may be
//! a stranger. Such a broker gets a new marker. If it was another one, the real broker still has the old marker, and takes its place back.

use std::{
    fs,
    sync::{Arc, Mutex},
    time::Duration,
};

use chrono::{DateTime, Utc};
use postrider_core::{Error, ErrorKind, Result, Transport, sync::lock};
use tokio::time::sleep;
use uuid::Uuid;

use super::{
    RECHECK_INTERVAL, Roster, STORE_TIMEOUT,
    binding::{Binding, Hold},
    marker::{Answer, Marker, address_of},
};
use crate::store::{OutboxQuery, PRESENCE_INTERVAL, Restore, Restored, Store, Tenant, Tenants};

/// Stands for the address of a broker in the database of the store, which moves with that.
const OWN_DATABASE: &str = "the database of the store";

/// Each running instance has checked its broker within this time.
const REACTION_TIME: Duration = RECHECK_INTERVAL.saturating_mul(2);

/// The broker of a program, as a store sees it.
#[derive(Debug)]
pub(super) struct Candidate {
    pub(super) store: Arc<dyn Store>,
    pub(super) transport: Arc<dyn Transport>,
    pub(super) tenant: Tenant,
    address: String,
    is_own_database: bool,
    /// A marker that may be declared, but is not recorded. Each attempt uses it again, so that failures leave at most one.
    pending: Mutex<Option<Uuid>>,
}

impl Candidate {
    pub(super) fn new(
        store: &Arc<dyn Store>,
        transport: &Arc<dyn Transport>,
        tenant: Tenant,
        is_own_database: bool,
    ) -> Self {
        let (store, address) = (Arc::clone(store), address_of(transport.url()));
        Self {
            store,
            transport: Arc::clone(transport),
            tenant,
            address,
            is_own_database,
            pending: Mutex::default(),
        }
    }

    /// Returns what the store must record, or `None` if the broker does not answer. `own` is the binding under which the program runs.
    ///
    /// Fails with `Conflict` if the roster must be read again.
    pub(super) async fn recognize(
        &self,
        old: Option<&Binding>,
        own: Option<&Binding>,
    ) -> Result<Option<Binding>> {
        let Some(old) = old else { return Ok(self.new_binding().await) };
        let is_known = self.is_at_known_address(old);
        let new = match self.find(old).await {
            Answer::Later => None,
            Answer::Impossible => Some(old.clone()),
            Answer::Present if is_known => Some(self.located(old.clone())),
            Answer::Present if own.is_some() => Some(old.clone()),
            Answer::Present => self.at_new_address(old).await?,
            Answer::Missing if old.id.is_none() => self.without_recorded_marker(old, own).await?,
            Answer::Missing => self.without_marker(old, own).await?,
        };
        if new.is_none() && !is_known && !old.addresses.is_empty() {
            let why = format!(
                "the broker at {} is new to the store, and must answer once to show that it is the known one",
                self.address
            );
            return Err(Error::new(ErrorKind::Unavailable, "use the store", why));
        }
        Ok(new)
    }

    /// Whether the broker is the recorded one or its copy, and so has the queues of the subscribers.
    pub(super) async fn has_queues_of(&self, old: &Binding) -> bool {
        match old.id {
            Some(_) => self.find(old).await == Answer::Present,
            None => self.is_at_known_address(old),
        }
    }

    /// Refuses a broker that is surely another one, and changes nothing. Returns false if it does not answer.
    pub(super) async fn may_read(&self, old: &Binding) -> Result<bool> {
        if self.is_at_known_address(old) || old.id.is_none() {
            return Ok(true);
        }
        match self.find(old).await {
            Answer::Missing if matches!(self.predecessor(old).await, (Answer::Missing, _)) => {
                self.check_unchanged(old).await?;
                Err(self.refusal(old))
            }
            found => Ok(found != Answer::Later),
        }
    }

    /// Declares a new marker, if the program may. Returns `None` if the broker does not answer.
    pub(super) async fn new_binding(&self) -> Option<Binding> {
        let id = *lock(&self.pending).get_or_insert_with(|| self.transport.env().new_id());
        let answer = Marker::new(&*self.transport, &self.tenant, id).declare().await;
        if answer == Answer::Impossible {
            lock(&self.pending).take();
        }
        let binding = Binding::new((answer == Answer::Present).then_some(id), &self.address);
        (answer != Answer::Later).then(|| self.located(binding))
    }

    /// Removes the marker of [`new_binding`](Self::new_binding), unless the store has recorded it.
    pub(super) async fn settle_pending_marker(&self, recorded: Option<&Binding>) {
        let pending = lock(&self.pending).take();
        if pending != recorded.and_then(|it| it.id) {
            self.remove_marker(pending).await;
        }
    }

    async fn remove_marker(&self, id: Option<Uuid>) {
        if let Some(id) = id {
            Marker::new(&*self.transport, &self.tenant, id).remove().await;
        }
    }

    /// After this program has replaced `old`, removes the markers that would let this broker object. Returns whether the program is at a new address.
    pub(super) async fn finish_replacing(&self, old: &Binding) -> bool {
        for binding in old.predecessors(self.store.timestamp()).chain([old]) {
            if self.find(binding).await == Answer::Present {
                self.remove_marker(binding.id).await;
            }
        }
        !self.is_at_known_address(old)
    }

    /// Gives running instances the time to take the place back, and fails with `Conflict` if one has.
    pub(super) async fn await_objection(&self, new: &Binding) -> Result<()> {
        if self.recent_presence().await?.is_some() {
            sleep(REACTION_TIME).await;
        }
        self.check_unchanged(new).await
    }

    async fn at_new_address(&self, old: &Binding) -> Result<Option<Binding>> {
        // A server may as well have moved, but a file that has moved is gone from its old place.
        let file = |address: &str| fs::canonicalize(address.strip_prefix("sqlite:")?).ok();
        let own = file(&self.address);
        let is_copy = own.is_some()
            && old.addresses.iter().filter_map(|it| file(it)).any(|it| Some(it) != own);
        let hold = if is_copy && self.has_backlog().await? { Hold::All } else { Hold::Nothing };
        Ok(self.new_binding().await.map(|new| match new.id {
            Some(_) => self.located(self.renew(old, &new)).holding(hold),
            None => self.located(old.clone()),
        }))
    }

    /// The programs so far could not declare a marker. One that can is a stranger at any other address.
    async fn without_recorded_marker(
        &self,
        old: &Binding,
        own: Option<&Binding>,
    ) -> Result<Option<Binding>> {
        if own.is_some_and(|it| it.id.is_none()) {
            return Ok(Some(old.clone()));
        }
        let Some(new) = self.new_binding().await else { return Ok(None) };
        if new.id.is_some() && !old.addresses.is_empty() && !self.is_at_known_address(old) {
            self.settle_pending_marker(None).await;
            return Err(self.refusal(old));
        }
        Ok(Some(self.located(self.renew(old, &new))))
    }

    async fn without_marker(
        &self,
        old: &Binding,
        own: Option<&Binding>,
    ) -> Result<Option<Binding>> {
        // A program at a new address may just have replaced the marker.
        self.check_unchanged(old).await?;
        // A store that has gone back can name a marker that was replaced since.
        let has_replaced =
            |own: &&Binding| own.predecessors(self.store.timestamp()).any(|it| it.id == old.id);
        if let Some(own) = own.filter(has_replaced)
            && self.find(own).await == Answer::Present
        {
            return Ok(Some(own.clone()));
        }
        let (answer, real) = self.predecessor(old).await;
        if answer == Answer::Later {
            return Ok(None);
        }
        if let Some(real) = real {
            tracing::error!(
                tenant = self.tenant.as_str(),
                addresses = ?old.addresses,
                "a program on another broker has used the store, and may have run its sagas; it is refused from now on"
            );
            let is_contested = real.is_contested || real.addresses == old.addresses;
            let mut real = self.located(real.clone());
            real.is_contested = is_contested;
            return Ok(self.new_binding().await.map(|new| {
                real.id = new.id;
                real
            }));
        }
        // A lagging node of a cluster may have had neither marker at the time of its lookup.
        match self.find(old).await {
            Answer::Missing => {}
            found => return Ok((found != Answer::Later).then(|| old.clone())),
        }
        let has_seen_loss = own.is_some_and(|it| it.id == old.id);
        if !has_seen_loss {
            self.check_emptied(old).await?;
        }
        let is_surely_own =
            has_seen_loss || self.is_own_database || self.is_loss_declared().await?;
        let hold = if is_surely_own { Hold::Events } else { Hold::All };
        Ok(self.new_binding().await.map(|new| self.renew(old, &new).holding(hold)))
    }

    async fn is_loss_declared(&self) -> Result<bool> {
        let restore = Restore::latest(&*self.store).await?;
        Ok(restore.is_some_and(|it| {
            it.restored == Restored::Broker && it.holds_until() > self.store.timestamp()
        }))
    }

    /// Fails unless the broker can be the known one, emptied while nothing ran. A running instance on it would record the loss itself.
    async fn check_emptied(&self, old: &Binding) -> Result<()> {
        if self.is_own_database && old.addresses.contains(OWN_DATABASE) {
            return Ok(());
        }
        if !self.is_at_known_address(old) || old.is_contested {
            return Err(self.refusal(old));
        }
        // An instance that was seen a moment ago may have stopped since. So this waits until it would have been seen again.
        let Some((first, left)) = self.recent_presence().await? else { return Ok(()) };
        for _ in 0..=left.max(REACTION_TIME).as_secs() {
            sleep(Duration::from_secs(1)).await;
            self.check_unchanged(old).await?;
        }
        match self.recent_presence().await? {
            Some((last, _)) if last != first => Err(self.refusal(old)),
            _ => Ok(()),
        }
    }

    /// Returns when an instance was last seen, and within which time it would be seen again. `None` if that has passed.
    async fn recent_presence(&self) -> Result<Option<(DateTime<Utc>, Duration)>> {
        let presences = Tenants::new(&self.store).presences().await?;
        let own = presences.into_iter().filter(|it| it.lane.tenant == self.tenant);
        let Some(last_seen) = own.map(|it| it.last_seen).max() else { return Ok(None) };
        let age = (self.store.timestamp() - last_seen).to_std().unwrap_or_default();
        Ok((PRESENCE_INTERVAL + STORE_TIMEOUT).checked_sub(age).map(|left| (last_seen, left)))
    }

    async fn has_backlog(&self) -> Result<bool> {
        let first = OutboxQuery::new([self.tenant.clone(), Tenant::default()], 1);
        Ok(!self.store.outbox(&first).await?.is_empty())
    }

    async fn check_unchanged(&self, old: &Binding) -> Result<()> {
        let roster = Roster::read(&self.store).await?;
        if roster.binding(&self.tenant).is_none_or(|it| it.id != old.id) {
            return Err(Error::new(
                ErrorKind::Conflict,
                "use the store",
                "its broker has just been replaced",
            ));
        }
        Ok(())
    }

    /// Returns the replaced binding whose marker this broker has.
    async fn predecessor<'a>(&self, old: &'a Binding) -> (Answer, Option<&'a Binding>) {
        for binding in old.predecessors(self.store.timestamp()) {
            match self.find(binding).await {
                Answer::Present => return (Answer::Present, Some(binding)),
                Answer::Later => return (Answer::Later, None),
                Answer::Missing | Answer::Impossible => {}
            }
        }
        (Answer::Missing, None)
    }

    async fn find(&self, binding: &Binding) -> Answer {
        let Some(id) = binding.id else { return Answer::Missing };
        Marker::new(&*self.transport, &self.tenant, id).find().await
    }

    fn renew(&self, old: &Binding, new: &Binding) -> Binding {
        old.clone().renewed(new.id, self.store.timestamp())
    }

    fn is_at_known_address(&self, binding: &Binding) -> bool {
        binding.addresses.contains(&self.address)
            || (self.is_own_database && binding.addresses.contains(OWN_DATABASE))
    }

    fn located(&self, binding: Binding) -> Binding {
        let binding = binding.with_address(&self.address);
        if self.is_own_database { binding.with_address(OWN_DATABASE) } else { binding }
    }

    fn refusal(&self, binding: &Binding) -> Error {
        let known = binding.addresses.iter().map(String::as_str).collect::<Vec<_>>().join(" or ");
        let why = format!(
            "the tenant '{}' of the store uses another broker, which its programs reach at {known}, so each would receive a part of the \
             stored messages. Give this program a store or schema of its own, or another `Defaults::tenant`. If its broker replaces the \
             other one, stop the old instances and run `postrider tenants switch-broker --broker URL`",
            self.tenant
        );
        Error::new(ErrorKind::Mismatch, "use the store", why)
    }
}
