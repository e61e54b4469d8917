//! Decides which relay publishes which messages.
//!
//! Each tenant has a lease. The common lease covers the messages without a tenant.

use std::{collections::BTreeMap, future::pending, iter, pin::pin, time::Duration};

use futures_util::{StreamExt, stream::FuturesUnordered};
use postrider_core::Result;
use tokio::{
    sync::watch,
    time::{sleep, timeout, timeout_at},
};
use tokio_util::sync::CancellationToken;

use super::{
    session::{Link, Session, Until},
    survey::{Reports, Survey},
};
use crate::store::{
    ABSENT_AFTER, Board, Lease, Reporter, Tenant, Tenants, Topics,
    kinds::{OUTBOX, OUTBOX_RELAY, TENANT_RELAY},
    needs_polling,
};

/// How often a relay checks its connection within the time of a lease.
const LOOKS_PER_LEASE: u32 = 4;

/// How long a relay without a connection leaves its leases to the others.
const TURN_OF_OTHERS: Duration = Duration::from_secs(2);

/// The pause after a survey that has failed.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The minimum pause between surveys, and the pause relative to the time that one takes.
const SURVEY_INTERVAL: Duration = Duration::from_secs(5);
const SURVEY_PAUSE_FACTOR: u32 = 50;

/// Runs the sessions of a relay whenever it has their leases.
#[derive(Debug)]
pub(super) struct Leader {
    link: Link,
    tenant: Tenant,
    lease_time: Duration,
    own: Lease,
    common: Lease,
}

/// What decides the tenants of the relay's own session.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Role {
    has_common_lease: bool,
    /// Whether messages without a tenant may be for another virtual host. `None` before the first survey.
    has_rival: Option<bool>,
}

impl Role {
    fn tenants(self, own: &Tenant) -> Vec<Tenant> {
        let is_for_all = self.has_common_lease && self.has_rival == Some(false);
        iter::once(own.clone()).chain(is_for_all.then(Tenant::default)).collect()
    }
}

impl Leader {
    pub(super) fn new(link: Link, tenant: Tenant, lease_time: Duration) -> Self {
        let Link { store, env, .. } = &link;
        let own = Lease::new(store, env, lease_kind(&tenant), lease_time);
        let common = Lease::new(store, env, OUTBOX_RELAY, lease_time);
        Self { link, tenant, lease_time, own, common }
    }

    /// Publishes until `stop`. Fails if the transport was closed.
    pub(super) async fn run(&self, stop: &CancellationToken) -> Result<()> {
        loop {
            tokio::select! {
                biased;
                ended = self.compete(stop) => return ended,
                () = self.cut_off() => {}
            }
            self.release().await;
            if stop.run_until_cancelled(sleep(TURN_OF_OTHERS)).await.is_none() {
                return Ok(());
            }
        }
    }

    async fn compete(&self, stop: &CancellationToken) -> Result<()> {
        self.own.run(stop, || self.lead(stop)).await.unwrap_or(Ok(()))
    }

    /// Ends when the connection has been lost for about the time of a lease. Another process may still reach the broker.
    async fn cut_off(&self) {
        if !needs_polling(&*self.link.store) {
            return pending().await;
        }
        let mut misses = 0;
        while misses <= LOOKS_PER_LEASE {
            sleep(self.lease_time / LOOKS_PER_LEASE).await;
            misses = if self.link.outlet.is_connected() { 0 } else { misses + 1 };
        }
    }

    /// Publishes what can be published now, unless another relay is active.
    pub(super) async fn flush(&self) -> Result<()> {
        let mut tenants = vec![self.tenant.clone()];
        if !self.own.try_once().await? {
            return Ok(());
        }
        if self.common.try_once().await? {
            tenants.extend(self.survey().await?.rival.is_none().then(Tenant::default));
        }
        // The leases are not renewed, so the last confirms must arrive before they end.
        let end = self.link.env.deadline(self.lease_time / 2);
        let session = Session::new(&self.link, tenants).run(Until::Idle);
        timeout_at(end, session).await.unwrap_or(Ok(()))
    }

    /// Lets other relays take over at once.
    pub(super) async fn release(&self) {
        // In this order, the next relay of this tenant gets both.
        self.common.release().await;
        self.own.release().await;
    }

    async fn session(&self, tenants: Vec<Tenant>, stop: &CancellationToken) -> Result<()> {
        Session::new(&self.link, tenants).run(Until::Stop(stop)).await
    }

    /// Runs while this relay has the lease of its tenant.
    async fn lead(&self, stop: &CancellationToken) -> Result<()> {
        let role = watch::Sender::new(Role::default());
        let own = self.follow(&role, stop);
        tokio::select! {
            biased;
            () = self.keep_common_lease(&role) => Ok(()),
            ended = async { tokio::try_join!(own, self.watch_others(&role, stop)) } => ended.map(drop),
        }
    }

    /// Runs a session for the tenants that the role allows, and a new one when they change.
    async fn follow(&self, role: &watch::Sender<Role>, stop: &CancellationToken) -> Result<()> {
        let mut role = role.subscribe();
        while !stop.is_cancelled() {
            let tenants = role.borrow().tenants(&self.tenant);
            let end = stop.child_token();
            let mut session = pin!(self.session(tenants.clone(), &end));
            let changed = async {
                let next = role.wait_for(|role| role.tenants(&self.tenant) != tenants).await;
                next.map(|role| *role).unwrap_or_default()
            };
            let next = tokio::select! {
                biased;
                ended = &mut session => return ended,
                next = changed => next,
            };
            // After the loss of the common lease, another relay may be publishing the same messages, so the session is dropped.
            if next.has_common_lease {
                end.cancel();
                session.await?;
            }
        }
        Ok(())
    }

    async fn keep_common_lease(&self, role: &watch::Sender<Role>) {
        /// Dropped when the lease is lost.
        struct Held<'a>(&'a watch::Sender<Role>);
        impl Drop for Held<'_> {
            fn drop(&mut self) {
                self.0.send_modify(|role| role.has_common_lease = false);
            }
        }
        let hold = || async {
            let _held = Held(role);
            role.send_modify(|role| role.has_common_lease = true);
            pending::<()>().await;
        };
        self.common.run(&CancellationToken::new(), hold).await;
    }

    async fn survey(&self) -> Result<Survey> {
        let Link { store, env, .. } = &self.link;
        let presences = Tenants::new(store).presences().await?;
        let may_have_messages = Board::of(store).may_have(OUTBOX).await;
        let backlog = if may_have_messages { store.backlog(OUTBOX).await? } else { Vec::new() };
        Ok(Survey::new(&self.tenant, presences, backlog, env.timestamp()))
    }

    /// Reports the messages that no relay publishes, and publishes those of adoptable tenants.
    async fn watch_others(
        &self,
        role: &watch::Sender<Role>,
        stop: &CancellationToken,
    ) -> Result<()> {
        let surveys = watch::Sender::new(Survey::default());
        let (mut latest, mut earlier) = (surveys.subscribe(), Vec::new());
        let mut surveying = pin!(self.survey_regularly(role, &surveys));
        let (mut adopted, mut sessions) = (BTreeMap::new(), FuturesUnordered::new());
        loop {
            tokio::select! {
                biased;
                () = &mut surveying => {}
                Some(ended) = sessions.next() => { let () = ended?; }
                Ok(()) = latest.changed() => {
                    let Survey { adoptable, independent, .. } = &*latest.borrow_and_update();
                    adopted.retain(|tenant, _| !independent.contains(tenant));
                    // A tenant that has just committed its first messages may be about to start its own relay.
                    for tenant in adoptable.iter().filter(|tenant| earlier.contains(*tenant)) {
                        adopted.entry(tenant.clone()).or_insert_with(|| {
                            let end = stop.child_token();
                            sessions.push(self.adopt(tenant.clone(), end.clone()));
                            end.drop_guard()
                        });
                    }
                    earlier = adoptable.iter().cloned().collect();
                }
                () = stop.cancelled() => break,
            }
        }
        while let Some(ended) = sessions.next().await {
            ended?;
        }
        Ok(())
    }

    async fn survey_regularly(&self, role: &watch::Sender<Role>, surveys: &watch::Sender<Survey>) {
        let Link { store, env, .. } = &self.link;
        let (mut work, mut reports) = (store.subscribe(Topics::WORK), Reports::default());
        let reporter = Reporter::new(store, "tenants of the outbox not read");
        loop {
            let start = env.now();
            let Some(survey) = reporter.check(self.survey().await) else {
                sleep(RETRY_INTERVAL).await;
                continue;
            };
            role.send_modify(|role| role.has_rival = Some(survey.rival.is_some()));
            reports.update(&survey, start);
            let is_quiet =
                survey.adoptable.is_empty() && survey.rival.is_none() && !reports.is_pending();
            surveys.send_replace(survey);
            let took = (env.now() - start).min(RETRY_INTERVAL);
            sleep(SURVEY_INTERVAL.max(took * SURVEY_PAUSE_FACTOR)).await;
            if is_quiet {
                // A store in memory needs no polling, which would slow down tests on virtual time.
                let _is_changed =
                    timeout(store.poll_interval(OUTBOX).min(ABSENT_AFTER), work.next()).await;
            }
        }
    }

    async fn adopt(&self, tenant: Tenant, end: CancellationToken) -> Result<()> {
        tracing::info!(
            tenant = tenant.as_str(),
            "publishing the outbox of a prefix without a relay"
        );
        let lease =
            Lease::new(&self.link.store, &self.link.env, lease_kind(&tenant), self.lease_time);
        let ended = lease.run(&end, || self.session(vec![tenant.clone()], &end)).await;
        lease.release().await;
        ended.unwrap_or(Ok(()))
    }
}

pub(super) fn lease_kind(tenant: &Tenant) -> String {
    format!("{TENANT_RELAY}{tenant}")
}
