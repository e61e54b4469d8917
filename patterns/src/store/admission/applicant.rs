//! Checks a program at its first use of a store, and again while it writes.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use postrider_core::{Error, ErrorKind, Result, Transport, sync::lock};
use tokio::time::Instant;

use super::{
    RECHECK_INTERVAL, Roster, STORE_TIMEOUT, Use,
    binding::{Binding, Hold},
    recognition::Candidate,
};
use crate::{
    background::repeat_on_conflict,
    store::{Store, Tenant, needs_polling},
};

/// How soon the relay asks again while messages are held.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// A program that wants to use a store.
#[derive(Debug)]
pub(super) struct Applicant {
    candidate: Candidate,
    state: Mutex<State>,
    /// Concurrent checks would each declare a marker.
    turn: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct State {
    /// The highest use that was checked completely.
    admitted: Option<Use>,
    /// What the store had recorded at the last check.
    binding: Option<Binding>,
    next_check: Option<Instant>,
    /// As the store has recorded it, also if the broker has not answered.
    hold: Hold,
    /// Until then, the relay relies on `hold`.
    trusted_until: Option<Instant>,
    /// When the broker last failed to answer.
    silent_at: Option<Instant>,
}

impl Applicant {
    /// Returns `None` if the store or the broker is that of a test.
    pub(super) fn new(
        store: &Arc<dyn Store>,
        transport: &Arc<dyn Transport>,
        is_own_database: bool,
    ) -> Result<Option<Arc<Self>>> {
        // A mock panics at each call that its test does not expect.
        if !needs_polling(&**store) || transport.messaging_system() == "mock" {
            return Ok(None);
        }
        if transport.capabilities().ends_with_process {
            let why = "the store is durable, but the broker is in memory, so each restart would lose the waiting and delayed messages. Use \
                       the URL of the store as the broker too, as `Postrider::open` does. In a test, use the testkit or `InMemory::connect`";
            return Err(Error::new(ErrorKind::Invalid, "use the store", why));
        }
        let is_checked = transport.messaging_system() != "memory";
        Ok(is_checked.then(|| {
            let candidate =
                Candidate::new(store, transport, Tenant::of(transport), is_own_database);
            Arc::new(Self {
                candidate,
                state: Mutex::default(),
                turn: tokio::sync::Mutex::default(),
            })
        }))
    }

    pub(super) fn is_for(&self, transport: &Arc<dyn Transport>) -> bool {
        let Candidate { tenant, transport: own, .. } = &self.candidate;
        *tenant == Tenant::of(transport)
            && own.messaging_system() == transport.messaging_system()
            && own.url() == transport.url()
    }

    pub(super) async fn check(self: &Arc<Self>, usage: Use) -> Result<()> {
        // Boxed, because this future is part of that of each operation.
        if !self.is_admitted(usage) {
            Box::pin(self.admit(usage)).await
        } else if usage == Use::Write && self.is_due() {
            Box::pin(self.recheck()).await
        } else {
            Ok(())
        }
    }

    /// Fails while such a message of the outbox must wait. Returns false if the broker has not answered lately, and so may have been emptied.
    pub(super) async fn check_message(&self, is_event: bool) -> Result<bool> {
        let started = self.now();
        let is_trusted = || lock(&self.state).trusted_until.is_some_and(|it| started < it);
        // The relay sets a message aside after most other errors.
        let waits = |why: &str| Error::new(ErrorKind::Unavailable, "publish", why.to_owned());
        if !is_trusted() {
            let _turn = self.turn.lock().await;
            let was_silent = lock(&self.state).silent_at.is_some_and(|it| it > started);
            if !is_trusted() && !was_silent {
                Box::pin(self.verify()).await.map_err(|error| waits(&error.to_string()))?;
            }
        }
        let hold = lock(&self.state).hold;
        let cause = match hold {
            Hold::All => {
                "the broker is empty or a copy, so the stored messages may be meant for another one. If it is the right one, start"
            }
            Hold::Events if is_event => {
                "the broker is new or has lost its queues, so events would miss their subscribers. Start"
            }
            _ => return Ok(!is_event || is_trusted()),
        };
        Err(waits(&format!(
            "{cause} all services on it, and then run `postrider messages release`"
        )))
    }

    pub(super) fn passes_events_now(&self) -> bool {
        let (now, state) = (self.now(), lock(&self.state));
        state.hold == Hold::Nothing && state.trusted_until.is_some_and(|it| now < it)
    }

    /// Call it after reading the outbox. A program on the replaced broker may have restored that, and then committed these messages.
    pub(super) async fn check_in_place(&self) -> Result<()> {
        let (now, own) = (self.candidate.store.timestamp(), lock(&self.state).binding.clone());
        if own.is_none_or(|it| it.predecessors(now).next().is_none()) || self.is_recorded().await? {
            return Ok(());
        }
        let _turn = self.turn.lock().await;
        self.verify().await
    }

    /// Whether the store still has the marker under which this program runs.
    async fn is_recorded(&self) -> Result<bool> {
        let recorded = self.roster().await?.binding(&self.candidate.tenant).map(|it| it.id);
        Ok(recorded == lock(&self.state).binding.as_ref().map(|it| it.id))
    }

    fn now(&self) -> Instant {
        self.candidate.transport.env().now()
    }

    fn is_admitted(&self, usage: Use) -> bool {
        lock(&self.state).admitted >= Some(usage)
    }

    /// Returns true once in each interval.
    fn is_due(&self) -> bool {
        let (now, mut state) = (self.now(), lock(&self.state));
        let is_due = state.next_check.is_none_or(|it| now >= it);
        if is_due {
            state.next_check = Some(now + RECHECK_INTERVAL);
        }
        is_due
    }

    async fn admit(&self, usage: Use) -> Result<()> {
        if usage == Use::Read {
            // Without the turn, whose holder may wait for a lock that this caller has.
            let may_read = repeat_on_conflict(|| async {
                let roster = self.roster().await?;
                let Some(binding) = roster.binding(&self.candidate.tenant) else { return Ok(true) };
                self.candidate.may_read(binding).await
            });
            let admitted = may_read.await?.then_some(Use::Read);
            let mut state = lock(&self.state);
            state.admitted = state.admitted.max(admitted);
            return Ok(());
        }
        // Only the tenant is checked then. Otherwise all writes would queue behind a broker that hangs.
        let was_silent =
            || lock(&self.state).silent_at.is_some_and(|it| self.now() < it + RECHECK_INTERVAL);
        if was_silent() {
            return Ok(());
        }
        let _turn = self.turn.lock().await;
        if self.is_admitted(usage) || was_silent() { Ok(()) } else { self.verify().await }
    }

    /// The write waits for the broker only if the store has recorded another one.
    async fn recheck(self: &Arc<Self>) -> Result<()> {
        if self.is_recorded().await.unwrap_or(false) {
            let own = Arc::clone(self);
            tokio::spawn(async move {
                let Ok(_turn) = own.turn.try_lock() else { return };
                // The next write meets a refusal again.
                _ = own.verify().await;
            });
            return Ok(());
        }
        let _turn = self.turn.lock().await;
        self.verify()
            .await
            .or_else(|error| if self.is_admitted(Use::Write) { Ok(()) } else { Err(error) })
    }

    /// Asks the store and the broker, and notes the result. The caller holds the turn.
    async fn verify(&self) -> Result<()> {
        let verified = repeat_on_conflict(|| self.try_verify()).await;
        let (now, mut state) = (self.now(), lock(&self.state));
        match verified {
            Ok(Some(binding)) => {
                // A relay that keeps its lease then never waits for a check.
                let validity = if binding.hold == Hold::Nothing {
                    RECHECK_INTERVAL + STORE_TIMEOUT
                } else {
                    RETRY_PAUSE
                };
                state.hold = binding.hold;
                (state.admitted, state.binding) = (Some(Use::Write), Some(binding));
                (state.next_check, state.trusted_until) =
                    (Some(now + RECHECK_INTERVAL), Some(now + validity));
            }
            Ok(None) => state.silent_at = Some(now),
            Err(error) => {
                if error.kind() == ErrorKind::Mismatch {
                    *state = State::default();
                }
                return Err(error);
            }
        }
        Ok(())
    }

    /// Returns `None` if the broker has not answered, so that only the tenant is checked.
    async fn try_verify(&self) -> Result<Option<Binding>> {
        let Candidate { store, tenant, .. } = &self.candidate;
        let mut roster = self.roster().await?;
        let (old, own) = (roster.binding(tenant).cloned(), lock(&self.state).binding.clone());
        lock(&self.state).hold = old.as_ref().map(|it| it.hold).unwrap_or_default();
        let new = self.candidate.recognize(old.as_ref(), own.as_ref()).await?;
        let recorded = new.clone().or_else(|| old.clone());
        if recorded == old && roster.is_stored() {
            if new.is_some() {
                self.candidate.settle_pending_marker(old.as_ref()).await;
            }
            return Ok(new);
        }
        let renewed = new.as_ref().filter(|it| old.as_ref().is_none_or(|old| old.id != it.id));
        roster.tenants.insert(tenant.clone(), recorded);
        roster.save(&**store).await?;
        self.candidate.settle_pending_marker(new.as_ref()).await;
        if let (Some(old), Some(renewed)) = (&old, renewed)
            && self.candidate.finish_replacing(old).await
            && own.is_none()
        {
            self.candidate.await_objection(renewed).await?;
        }
        Ok(new)
    }

    /// Reads the roster, and fails if it is that of other tenants.
    async fn roster(&self) -> Result<Roster> {
        let (roster, own) = (Roster::read(&self.candidate.store).await?, &self.candidate.tenant);
        if roster.tenants.is_empty() || roster.tenants.contains_key(own) {
            return Ok(roster);
        }
        let listed = Roster::names(roster.tenants.keys());
        let old = roster.tenants.keys().next().filter(|_| roster.tenants.len() == 1);
        let old = old.map_or("OLD", Tenant::as_str);
        let why = format!(
            "the store belongs to {listed}, but the virtual host and prefix of this program make it the tenant '{own}'. Give the program a \
             store or schema of its own. If it replaces that tenant, run `postrider tenants reassign '{old}' '{own}'`. To share all entities \
             and keys, run `postrider tenants add '{own}'`"
        );
        Err(Error::new(ErrorKind::Mismatch, "use the store", why))
    }
}
