//! A queue with its messages and consumers.
//!
//! [`QueueState`] changes under the lock of the queue. Work outside the queue, such as waking
//! consumers and routing dead letters, is collected in [`Effects`] and done by the broker after
//! releasing the lock.

mod ack_counter;
mod consumer;
mod consumer_timeout;
mod delayed;
mod envelope_pool;
mod kept;
mod ready;
mod state;

use std::{
    borrow::Cow,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::Waker,
};

use postrider_core::deaths::Reason;
use tokio::time::Instant;

pub(crate) use self::{
    ack_counter::AckCounter,
    consumer::Delivered,
    consumer_timeout::ConsumerTimeout,
    ready::Entry,
    state::{Admission, QueueState, Settled},
};

#[derive(Debug)]
pub(crate) struct Queue {
    pub(crate) name: Arc<str>,
    /// In the order of declaration. Timers due at the same time run in this order, which keeps
    /// tests on a virtual clock deterministic.
    pub(crate) number: u64,
    pub(crate) spec: postrider_core::Queue,
    /// The connection that the queue is exclusive to.
    pub(crate) owner: Option<u64>,
    state: Mutex<QueueState>,
}

impl Queue {
    pub(crate) fn new(
        spec: postrider_core::Queue,
        number: u64,
        owner: Option<u64>,
        now: Instant,
    ) -> Self {
        Self {
            name: Arc::from(&*spec.name),
            number,
            owner,
            state: Mutex::new(QueueState::new(spec.clone(), now)),
            spec,
        }
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, QueueState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Effects {
    pub(crate) wakers: Vec<Waker>,
    pub(crate) dead: Vec<DeadMessage>,
    /// The next tick.
    pub(crate) timer: Option<Instant>,
    /// Memory change in bytes.
    pub(crate) memory: isize,
    pub(crate) delete: bool,
}

/// A message that left its queue without being acknowledged.
#[derive(Debug)]
pub(crate) struct DeadMessage {
    pub(crate) entry: Entry,
    pub(crate) reason: Reason,
    /// From the consumer that rejected the message.
    pub(crate) text: Option<Cow<'static, str>>,
    /// The numbers of the queues that stored it in earlier attempts.
    pub(crate) stored_in: Vec<u64>,
}
