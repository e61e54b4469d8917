//! Keeps the events that a relay finds at its start for the services that the process starts after it.
//!
//! The broker drops an event for a subscription that does not exist yet, and a process does not announce its next service.

use std::{sync::Arc, time::Duration};

use chrono::{DateTime, Utc};
use postrider_core::{Env, Message, Transport};
use tokio::{
    sync::{OnceCell, watch},
    time::{Instant, timeout, timeout_at},
};
use tokio_util::sync::CancellationToken;

use crate::io::{OfConnection, PerConnection};

/// No event waits beyond this time after the start of its relay.
const MAX_WAIT: Duration = Duration::from_secs(10);

/// A program that starts its services one after the other begins the next within this time.
const GAP: Duration = Duration::from_millis(200);

/// The number of services that are starting.
type Starts = watch::Sender<usize>;

static STARTS: PerConnection<Starts> = PerConnection::new();

/// Counts a service as starting until it is dropped.
pub(crate) struct ServiceStart(Arc<OfConnection<Starts>>);

impl ServiceStart {
    pub(crate) fn begin(transport: &Arc<dyn Transport>) -> Self {
        let starts = STARTS.of(transport);
        starts.value.send_modify(|count| *count += 1);
        Self(starts)
    }
}

impl Drop for ServiceStart {
    fn drop(&mut self) {
        self.0.value.send_modify(|count| *count -= 1);
    }
}

#[derive(Debug)]
pub(super) struct LateSubscribers {
    starts: Arc<OfConnection<Starts>>,
    env: Env,
    started: DateTime<Utc>,
    deadline: Instant,
    stop: CancellationToken,
    have_started: OnceCell<()>,
}

impl LateSubscribers {
    /// Returns `None` unless the relay starts while a service does.
    pub(super) fn new(transport: &Arc<dyn Transport>, stop: &CancellationToken) -> Option<Self> {
        let (starts, env) = (STARTS.of(transport), transport.env().clone());
        let is_starting = *starts.value.borrow() > 0;
        let (started, deadline) = (env.timestamp(), env.deadline(MAX_WAIT));
        is_starting.then(|| Self {
            starts,
            env,
            started,
            deadline,
            stop: stop.clone(),
            have_started: OnceCell::new(),
        })
    }

    /// Whether an event is older than the relay, and may still wait.
    pub(super) fn may_await(&self, event: &Message) -> bool {
        self.env.now() < self.deadline
            && !self.stop.is_cancelled()
            && event.timestamp.is_some_and(|time| time <= self.started)
    }

    /// Waits until the services that follow each other have started, because an event that the first receives may also be meant
    /// for the next. Only the first events of a backlog wait.
    pub(super) async fn first_services(&self) {
        let mut starts = self.starts.value.subscribe();
        let quiet =
            async { while timeout(GAP, starts.changed()).await.is_ok() || *starts.borrow() > 0 {} };
        self.have_started.get_or_init(|| self.limited(quiet)).await;
    }

    /// Returns a wait for the next change among the starting services. Call it before an attempt, so that it misses none.
    pub(super) fn next_service(&self) -> impl Future<Output = ()> {
        let mut starts = self.starts.value.subscribe();
        self.limited(async move { starts.changed().await.unwrap_or_default() })
    }

    async fn limited(&self, wait: impl Future<Output = ()>) {
        self.stop.run_until_cancelled(timeout_at(self.deadline, wait)).await;
    }
}
