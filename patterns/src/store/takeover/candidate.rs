//! The background work of a member: it keeps its item, and looks for absent in-memory tenants.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use chrono::{DateTime, TimeDelta, Utc};
use futures_util::TryFutureExt;
use postrider_core::{ErrorKind, Result};
use tokio::{
    sync::Notify,
    time::{Instant, sleep},
};
use tokio_util::sync::{CancellationToken, DropGuard};
use uuid::Uuid;

use super::{
    IN_MEMORY_HEADER, Identity, Offer, Origin, Work,
    absence::{Absences, CHECK_INTERVAL},
    offer::DEFAULT_LEASE,
    transfer::Transfer,
};
use crate::{
    background::{Backoff, keep_renewed},
    store::{
        Board, Changes, Item, ItemChange, LEASE_RECOVERY, Lane, OutboxQuery, PRESENCE_INTERVAL,
        Reporter, Store, Tenant, Tenants, encode,
        kinds::{FINISHED_SAGA, MEMBER, OUTBOX, PARKED_TASK, SAGA, SUCCESSOR, TASK_MERGE},
        leases_end,
        members::{Member, Members, PERMANENT, Record, has_unknown_parts},
        needs_polling,
    },
};

const MIN_LEASE: Duration = Duration::from_secs(1);

/// The number of messages that are read at once.
const PAGE: usize = 200;

/// How often, and for how long, a caller looks whether its saga was taken over.
const SAGA_INTERVAL: Duration = Duration::from_millis(100);
const MAX_SAGA_WAIT: Duration = Duration::from_secs(60);

/// A member without a lease records its end when it is dropped. If it has not done so after this time, it is running.
const DROP_WAIT: Duration = Duration::from_secs(3);

const BACKOFF: Backoff = Backoff::new(CHECK_INTERVAL, PRESENCE_INTERVAL);

pub(super) struct Candidate {
    pub(super) store: Arc<dyn Store>,
    pub(super) tenants: Tenants,
    pub(super) identity: Identity,
    pub(super) offer: Offer,
    pub(super) id: Uuid,
    pub(super) ended: CancellationToken,
    key: String,
    record: Record,
    /// Ends a long pause between two checks.
    wanted: Notify,
}

/// What a candidate remembers between two checks.
#[derive(Default)]
struct Progress {
    absences: Absences,
    /// The absent tenants that have no more work for this part, but some for others.
    exhausted: BTreeMap<Tenant, Members>,
    /// When to look for messages of tenants without members. `None` means at the next check.
    next_outbox_check: Option<Instant>,
}

/// What a check has found. The most urgent sorts first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Found {
    /// A lease that may be about to expire.
    Lease,
    /// An absent tenant with work that another part of this program may move soon.
    Rest,
    Nothing,
}

impl Candidate {
    pub(super) fn new(store: &Arc<dyn Store>, identity: Identity, offer: Offer) -> Self {
        let id = identity.env.new_id();
        let (name, record) = if identity.origin == Origin::Memory {
            // Renewals would slow down tests on virtual time.
            let lease = needs_polling(&**store).then(|| offer.lease.max(MIN_LEASE));
            (id.to_string(), Record { is_in_memory: true, lease, names: offer.stored_names() })
        } else {
            (PERMANENT.to_owned(), Record::default())
        };
        Self {
            store: Arc::clone(store),
            tenants: Tenants::new(store).with_env(&identity.env),
            key: identity.tenant.item_key(&name),
            identity,
            offer,
            id,
            ended: CancellationToken::new(),
            record,
            wanted: Notify::new(),
        }
    }

    pub(super) const fn has_lease(&self) -> bool {
        self.record.lease.is_some()
    }

    /// Runs until it is dropped. Drops `starting` after the first check.
    pub(super) async fn run(&self, starting: DropGuard) {
        tokio::join!(self.check_regularly(starting), self.renew_regularly());
    }

    async fn renew_regularly(&self) {
        let Some(lease) = self.record.lease else { return };
        let renew = || self.store.renew(MEMBER, self.id, lease).map_ok(drop);
        keep_renewed(lease, "lease of a part not renewed", renew).await;
    }

    async fn check_regularly(&self, starting: DropGuard) {
        let (mut changes, is_polled) = (self.store.subscribe(), needs_polling(&*self.store));
        let (mut starting, mut progress) = (Some(starting), Progress::default());
        let mut backoff = BACKOFF;
        let reporter = Reporter::new(&self.store, "absent tenants not checked");
        loop {
            changes.mark_unchanged();
            let found = self.check(&mut progress, starting.is_some()).await;
            starting = None;
            let pause = match &found {
                Ok(Found::Lease) => CHECK_INTERVAL,
                Ok(Found::Rest) => backoff.next_delay(),
                Ok(Found::Nothing) => PRESENCE_INTERVAL,
                // Another candidate was faster, or the tenant has returned.
                Err(error) if error.kind() == ErrorKind::Conflict => CHECK_INTERVAL,
                Err(_) => {
                    progress = Progress::default();
                    backoff.next_delay()
                }
            };
            if matches!(found, Ok(Found::Lease | Found::Nothing)) {
                backoff = BACKOFF;
            }
            if !found.as_ref().is_err_and(|error| error.kind() == ErrorKind::Conflict) {
                reporter.check(found);
            }
            sleep(CHECK_INTERVAL).await;
            let is_resting = !is_polled && pause == PRESENCE_INTERVAL;
            tokio::select! {
                biased;
                () = self.wanted.notified() => {}
                Ok(()) = changes.changed(), if !is_polled => {}
                () = sleep(pause - CHECK_INTERVAL), if !is_resting => {}
            }
        }
    }

    /// With no other in-memory tenant, this is one read, and one more for a relay.
    async fn check(&self, progress: &mut Progress, is_start: bool) -> Result<Found> {
        let mut others = Members::read_all(&*self.store).await?;
        let own = others.remove(&self.identity.tenant).unwrap_or_default();
        if own.get(&self.key).is_none() {
            self.register(&own).await?;
        }
        if self.offer.has_relay && self.identity.origin != Origin::Explicit {
            self.add_publishers(&mut others, progress).await?;
        }
        others.retain(|tenant, members| self.may_take(tenant) && members.is_in_memory());
        if !others.is_empty() {
            let presences = self.tenants.presences().await?;
            others.retain(|tenant, _| !has_unknown_parts(tenant, &presences));
        }
        let store_time =
            if is_start && !others.is_empty() { self.store_time().await? } else { None };
        progress.absences.update(&others, store_time.map(|it| leases_end(&*self.store, it)));
        progress.absences.stalled_for = self.store.stalled_for(LEASE_RECOVERY);
        let (mut found, exhausted) = (Found::Nothing, std::mem::take(&mut progress.exhausted));
        for (from, members) in &others {
            let running = members.0.iter().filter(|it| !progress.absences.has_ended(from, it));
            if let Some(has_lease) = running.map(|it| it.record.lease.is_some()).max() {
                found = found.min(if has_lease { Found::Lease } else { Found::Nothing });
                continue;
            }
            let transfer = Transfer { candidate: self, from, members };
            if !transfer.is_allowed().await? {
                found = found.min(Found::Rest);
            } else if !transfer.run(exhausted.get(from) == Some(members)).await? {
                progress.exhausted.insert(from.clone(), members.clone());
                found = found.min(Found::Rest);
            }
        }
        Ok(found)
    }

    /// Messages keep their addresses, so the work of another prefix would be lost here.
    fn may_take(&self, other: &Tenant) -> bool {
        let Identity { tenant, origin, .. } = &self.identity;
        *origin != Origin::Explicit
            && !other.is_none()
            && other != tenant
            && other.prefix() == tenant.prefix()
    }

    async fn register(&self, members: &Members) -> Result<()> {
        let (tenant, mut changes) = (&self.identity.tenant, Changes::new());
        let now = leases_end(&*self.store, self.store.timestamp());
        for earlier in members.0.iter().filter(|it| it.record == self.record) {
            if earlier.has_stopped() || earlier.has_expired(now) {
                changes = changes.item(ItemChange::delete(MEMBER, &earlier.item.key));
            }
        }
        // Stored parked tasks can be the only trace of workers, which may have used a real broker.
        if self.record.is_in_memory
            && members.0.is_empty()
            && self.store.backlog(PARKED_TASK).await?.iter().any(|it| it.lane.tenant == *tenant)
        {
            let permanent = encode(&Record::default())?;
            changes = changes.item(ItemChange::put(MEMBER, tenant.item_key(PERMANENT), permanent));
        }
        // The name is in use again, so the tenant that has taken it over must not share its idempotency keys.
        if self.store.item(SUCCESSOR, tenant.as_str()).await?.is_some_and(|it| it.owner.is_some()) {
            changes = changes.item(ItemChange::delete(SUCCESSOR, tenant.as_str()));
        }
        self.store.commit(changes.item(self.put()?.owned_by(self.id))).await?;
        match self.record.lease {
            Some(lease) => self.store.renew(MEMBER, self.id, lease).await,
            None => Ok(()),
        }
    }

    fn put(&self) -> Result<ItemChange> {
        Ok(ItemChange::put(MEMBER, &*self.key, encode(&self.record)?))
    }

    pub(super) async fn record_end(&self) -> Result<()> {
        if !self.record.is_in_memory {
            return Ok(());
        }
        // Nothing claims it, but a due item notifies the subscribers of the store.
        self.store.commit(Changes::new().item(self.put()?.due_at(DateTime::UNIX_EPOCH))).await
    }

    /// Returns the time by the clock that ends leases, or an earlier one. A renewal reveals it.
    async fn store_time(&self) -> Result<Option<DateTime<Utc>>> {
        if !needs_polling(&*self.store) {
            return Ok(Some(self.store.timestamp()));
        }
        if !self.record.is_in_memory {
            self.store.commit(Changes::new().item(self.put()?.owned_by(self.id))).await?;
            self.store.renew(MEMBER, self.id, Duration::ZERO).await?;
        }
        let due = self.store.item(MEMBER, &self.key).await?.and_then(|item| item.due);
        let lease = TimeDelta::from_std(self.record.lease.unwrap_or_default()).ok();
        Ok(due.zip(lease).and_then(|(due, lease)| due.checked_sub_signed(lease)))
    }

    /// Adds the in-memory tenants that have committed messages, but never started a part.
    async fn add_publishers(
        &self,
        others: &mut BTreeMap<Tenant, Members>,
        progress: &mut Progress,
    ) -> Result<()> {
        let env = &self.identity.env;
        if progress.next_outbox_check.is_some_and(|next| env.now() < next) {
            return Ok(());
        }
        let is_repeat =
            progress.next_outbox_check.replace(env.deadline(PRESENCE_INTERVAL)).is_some();
        let board = Board::of(&self.store);
        if is_repeat && !board.may_have(OUTBOX).await && !board.may_have(TASK_MERGE).await {
            return Ok(());
        }
        for backlog in crate::store::outbox_backlog(&*self.store).await? {
            let tenant = backlog.lane.tenant;
            if self.may_take(&tenant)
                && !others.contains_key(&tenant)
                && let Some(member) = self.publisher(&tenant).await?
            {
                others.insert(tenant, Members(vec![member]));
                progress.next_outbox_check = None;
            }
        }
        Ok(())
    }

    /// Returns a member without a key, whose lease its last message has renewed. `None` if a message lacks the mark.
    async fn publisher(&self, tenant: &Tenant) -> Result<Option<Member>> {
        let (mut query, mut due) = (OutboxQuery::new([tenant.clone()], PAGE), None);
        loop {
            let page = self.store.outbox(&query).await?;
            for queued in &page {
                let envelope = queued.message.envelope().ok();
                let marked =
                    envelope.filter(|it| it.message.headers.get(IN_MEMORY_HEADER).is_some());
                let Some(envelope) = marked else { return Ok(None) };
                due = envelope.message.timestamp.map(|time| time + DEFAULT_LEASE);
                query.after = queued.message.id;
            }
            if page.len() < PAGE {
                break;
            }
        }
        let (key, data) = Default::default();
        let item = Item { key, version: query.after, data, due, owner: Some(Uuid::nil()) };
        let record = Record { is_in_memory: true, lease: Some(DEFAULT_LEASE), ..Record::default() };
        Ok(Some(Member { item, record }))
    }

    pub(super) async fn wait_for_saga(&self, saga_id: &str, lane: Lane) -> Result<Lane> {
        let (store, from, env) = (&*self.store, &lane.tenant, &self.identity.env);
        if !self.may_take(from) || !matches!(&self.offer.work, Work::Sagas(runs) if runs(&lane)) {
            return Ok(lane);
        }
        let (first, start) = (Members::read(store, from).await?, env.now());
        let mut is_likely = first.is_in_memory()
            && self.offer.continues(&first)
            && !has_unknown_parts(from, &self.tenants.presences().await?);
        loop {
            // After the members, which are deleted when all sagas have moved.
            let mut current = store.lane(SAGA, saga_id).await?;
            if current == Lane::default() {
                current = store.lane(FINISHED_SAGA, saga_id).await?;
            }
            if current.tenant != *from || !is_likely {
                return Ok(current);
            }
            self.wanted.notify_one();
            sleep(SAGA_INTERVAL).await;
            let (members, waited) = (Members::read(store, from).await?, env.now() - start);
            let is_running = |member: &Member| {
                let is_kept = member.record.lease.is_none() && waited > DROP_WAIT;
                !member.has_stopped() && (is_kept || !first.0.contains(member))
            };
            is_likely = members.is_in_memory()
                && !members.0.iter().any(is_running)
                && waited < MAX_SAGA_WAIT
                && !self.ended.is_cancelled();
        }
    }
}
