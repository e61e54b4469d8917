//! Hands the head of a line to a worker in the process of the relay.
//!
//! No queue has the message of such a head. The relay therefore holds a lease on it, after which any relay publishes it.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use postrider_core::{Envelope, Transport, sync::lock};
use tokio::{
    sync::{Mutex, OwnedMutexGuard},
    task::JoinHandle,
    time::timeout,
};

use crate::{
    consumer::{FromStore, Pass, Received},
    store::{Changes, Store, Tenant},
    work_queue::stored::records::Versioned,
};

/// A third of the lease.
const RENEWAL: Duration = Duration::from_millis(1_300);

/// What the worker learns of a handed command.
pub(in crate::work_queue::stored) struct Handed {
    pub(in crate::work_queue::stored) store: Arc<dyn Store>,
    /// As it is in that store.
    pub(in crate::work_queue::stored) record: Versioned,
    pub(in crate::work_queue::stored) sequel: Arc<Sequel>,
}

/// Only the first attempt takes it, because the record changes.
type Admission = std::sync::Mutex<Option<Handed>>;

impl Handed {
    pub(in crate::work_queue::stored) fn take(received: &Received<'_>) -> Option<Self> {
        lock(received.stored?.admission.downcast_ref::<Admission>()?).take()
    }
}

/// The next step of the line, which the command commits together with its result.
#[derive(Debug, Default)]
pub(in crate::work_queue::stored) struct Sequel {
    /// Locked while the relay prepares them.
    changes: Arc<Mutex<Option<Changes>>>,
    is_committed: AtomicBool,
}

impl Sequel {
    /// Cancellation safe.
    pub(in crate::work_queue::stored) async fn take(&self) -> Option<Changes> {
        self.changes.lock().await.take()
    }

    pub(in crate::work_queue::stored) fn set_committed(&self) {
        self.is_committed.store(true, Relaxed);
    }
}

/// A command that is handed over as soon as it is the head.
pub(super) struct Handover {
    pass: Option<Pass>,
    task: Arc<Envelope>,
    record: Versioned,
}

impl Handover {
    /// Returns one if a worker on this connection is free, and would receive the command from the broker.
    pub(super) fn of(
        transport: &Arc<dyn Transport>,
        task: &Envelope,
        record: &Versioned,
    ) -> Option<Self> {
        // The broker ends a time to live.
        let is_plain = task.delay.is_zero() && task.message.ttl.is_none();
        let is_ours = is_plain && record.record.tenant == Tenant::of(transport);
        let pass = is_ours.then(|| Pass::to(&**transport, &task.address))??;
        Some(Self { pass: Some(pass), task: Arc::new(task.clone()), record: record.clone() })
    }

    /// Leaves the handler to others until the start.
    pub(super) fn later(self) -> Self {
        Self { pass: None, ..self }
    }

    pub(super) fn start(self, transport: &dyn Transport, store: &Arc<dyn Store>) -> Running {
        let Self { pass, task, record } = self;
        let id = task.message.message_id.as_deref().unwrap_or_default().to_owned();
        let sequel = Arc::<Sequel>::default();
        let pass = pass.or_else(|| Pass::to(transport, &task.address));
        let offer = pass.as_ref().and_then(|_| Arc::clone(&sequel.changes).try_lock_owned().ok());
        let handed = Handed { store: Arc::clone(store), record, sequel: Arc::clone(&sequel) };
        let admission = Box::new(Admission::new(Some(handed)));
        let stored = FromStore { is_suspect: false, expires: None, admission };
        let handling = pass.map(|pass| pass.hand(task, Some(stored), |handling| handling));
        Running { id, offer, sequel, handling }
    }
}

/// A command that was handed over.
pub(super) struct Running {
    pub(super) id: String,
    /// Takes the changes of its [`Sequel`]. Its commit waits until this is dropped.
    pub(super) offer: Option<OwnedMutexGuard<Option<Changes>>>,
    sequel: Arc<Sequel>,
    /// `None` if no worker was free.
    handling: Option<JoinHandle<bool>>,
}

/// The state of a command that the relay has given to a local worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum News {
    /// It is about to succeed, and to commit the step that follows from that.
    Ending,
    /// It has committed that step.
    Continued,
    /// The worker still has it.
    Running,
    /// It has ended, or the broker has a copy.
    Acknowledged,
    Released,
}

impl Running {
    /// Waits for its end, or until its lease must be renewed.
    pub(super) async fn news(&mut self) -> News {
        let Some(handling) = &mut self.handling else { return News::Released };
        match timeout(RENEWAL, handling).await {
            Err(_elapsed) => {
                // The renewal outdates it.
                self.sequel.take().await;
                News::Running
            }
            _ if self.sequel.is_committed.load(Relaxed) => News::Continued,
            Ok(Ok(true)) => News::Acknowledged,
            Ok(_) => News::Released,
        }
    }
}
