//! Checks whether a service has servers, so that calls without one fail at once.

use std::{
    collections::HashMap,
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures_util::{
    FutureExt,
    future::{BoxFuture, Shared, WeakShared},
};
use postrider_core::{Env, Escaped, Publisher, Transport, Verdict};
use tokio::time::Instant;

use super::{call::Call, control_sender::ControlSender};
use crate::rpc::control;

/// A request is sent without another check if the service was available within this time.
const MAX_AGE_BEFORE_SENDING: Duration = Duration::from_secs(5);

/// Time after which the service of a waiting call is first checked. Other waiting calls use the
/// result for the same time.
pub(super) const FIRST_CHECK: Duration = Duration::from_millis(500);

const MAX_CACHED_SERVICES: usize = 1_024;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Availability {
    Available,
    NoQueue,
    NoConsumer {
        /// Whether a server that is stopping may still reply.
        may_reply: bool,
    },
}

type Check = Shared<BoxFuture<'static, Availability>>;

enum CacheEntry {
    Checked {
        availability: Availability,
        at: Instant,
    },
    /// A running check. It is dropped when no call waits for it, because its result could then be
    /// of any age.
    Checking(WeakShared<BoxFuture<'static, Availability>>),
}

/// Caches the availability of services by queue, and checks each service once for all waiting
/// calls.
pub(super) struct AvailabilityCache {
    checker: Arc<Checker>,
    env: Env,
    entries: Mutex<HashMap<String, CacheEntry>>,
}

impl AvailabilityCache {
    pub(super) fn new(
        transport: Arc<dyn Transport>,
        publisher: Arc<dyn Publisher>,
        control: Arc<ControlSender>,
    ) -> Self {
        let env = transport.env().clone();
        let checker = Arc::new(Checker { transport, publisher, control });
        Self { checker, env, entries: Mutex::default() }
    }

    fn entries(&self) -> MutexGuard<'_, HashMap<String, CacheEntry>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Checks a service before a request is sent. Cancellation safe.
    pub(super) async fn check(&self, call: &Call<'_>) -> Availability {
        let is_valid = |availability, age| {
            availability == Availability::Available && age < MAX_AGE_BEFORE_SENDING
        };
        self.get(call, is_valid).await
    }

    /// Checks whether a request that was sent can still be answered. Cancellation safe.
    pub(super) async fn check_again(&self, call: &Call<'_>) -> Availability {
        self.get(call, |_availability, age| age < FIRST_CHECK).await
    }

    async fn get(
        &self,
        call: &Call<'_>,
        is_valid: impl Fn(Availability, Duration) -> bool,
    ) -> Availability {
        // If no queue receives the request, the broker returns it.
        let Some(queue) = call.queue() else { return Availability::Available };
        let check = match self.cached_or_check(&call.service, queue, is_valid) {
            Ok(availability) => return availability,
            Err(check) => check,
        };
        let availability = check.await;
        // A reply that arrived meanwhile is more recent.
        if let Some(entry @ CacheEntry::Checking(_)) = self.entries().get_mut(queue) {
            *entry = CacheEntry::Checked { availability, at: self.env.now() };
        }
        availability
    }

    /// Returns the cached availability if it is valid, or otherwise a check to wait for.
    fn cached_or_check(
        &self,
        service: &str,
        queue: &str,
        is_valid: impl Fn(Availability, Duration) -> bool,
    ) -> Result<Availability, Check> {
        let now = self.env.now();
        let mut entries = self.entries();
        match entries.get(queue) {
            Some(CacheEntry::Checked { availability, at })
                if is_valid(*availability, now.duration_since(*at)) =>
            {
                return Ok(*availability);
            }
            Some(CacheEntry::Checking(check)) => {
                if let Some(check) = check.upgrade() {
                    return Err(check);
                }
            }
            _ => {}
        }
        if entries.len() >= MAX_CACHED_SERVICES {
            entries.clear();
        }
        let (checker, service) = (Arc::clone(&self.checker), service.to_owned());
        let name = queue.to_owned();
        let check = async move { checker.check(&service, &name).await }.boxed().shared();
        if let Some(check) = check.downgrade() {
            entries.insert(queue.to_owned(), CacheEntry::Checking(check));
        }
        Err(check)
    }

    /// Records that the service has replied.
    pub(super) fn set_available(&self, call: &Call<'_>) {
        let Some(queue) = call.queue() else { return };
        let entry =
            CacheEntry::Checked { availability: Availability::Available, at: self.env.now() };
        let mut entries = self.entries();
        match entries.get_mut(queue) {
            Some(cached) => *cached = entry,
            None => {
                entries.insert(queue.to_owned(), entry);
            }
        }
    }

    pub(super) fn forget(&self, call: &Call<'_>) {
        self.entries().remove(call.address.routing_key());
    }
}

struct Checker {
    transport: Arc<dyn Transport>,
    publisher: Arc<dyn Publisher>,
    control: Arc<ControlSender>,
}

impl Checker {
    async fn check(&self, service: &str, queue: &str) -> Availability {
        match self.transport.queue_info(queue).await {
            Ok(Some(info)) if info.consumers > 0 => Availability::Available,
            Ok(Some(info)) => {
                let may_reply = match info.unsettled {
                    _ if info.ready == 0 => true,
                    Some(unsettled) => unsettled > 0,
                    None => self.may_have_server(service).await,
                };
                Availability::NoConsumer { may_reply }
            }
            Ok(None) => Availability::NoQueue,
            // The request itself will fail if the service is not available.
            Err(error) => {
                tracing::debug!(%queue, error = %Escaped(&error), "availability of the service not checked");
                Availability::Available
            }
        }
    }

    /// Returns whether a server still has its control queue. Servers of other frameworks have none.
    async fn may_have_server(&self, service: &str) -> bool {
        let Ok(Some(exchange)) = self.control.exchange(service).await else { return true };
        match self.publisher.send(control::probe(exchange)).await {
            Ok(confirm) => confirm.await != Verdict::Unroutable,
            Err(_not_sent) => true,
        }
    }
}

impl fmt::Debug for AvailabilityCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AvailabilityCache").finish_non_exhaustive()
    }
}
