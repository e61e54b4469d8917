//! One unanswered request of each kind for each queue.
//!
//! While the node of a queue is down, RabbitMQ holds a request about it for a minute or longer. The request cannot be
//! withdrawn, and occupies its channel or session, so callers that time out and try again would use up all of them.
//! Waiting for the earlier request loses no time, because the broker answers it when the queue is back or deleted.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, Weak},
};

use postrider_core::{Error, ErrorKind, Result};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::{Call, ConnectionStatus, lock, wait_for_answer};

/// The kinds of requests that wait for the node of a queue. One can be held while the others are answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum QueueRequest {
    /// Looking up the queue.
    Find,
    /// Declaring the queue.
    Declare,
    /// Attaching a consumer.
    Consume,
    /// Deleting its messages.
    Purge,
    /// Deleting the queue.
    Delete,
}

/// The unanswered requests about queues on one connection.
#[derive(Debug, Default)]
pub struct Turns(Mutex<HashMap<(QueueRequest, String), Weak<Semaphore>>>);

/// The permission to send a request. Keep it until the broker answers, even if the caller has stopped waiting.
#[derive(Debug)]
pub struct Turn {
    _permit: OwnedSemaphorePermit,
}

impl Turns {
    /// Waits until earlier requests of this kind about `queue` are answered. Cancellation safe.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Unavailable`] after the deadline of `call`, or when the connection is lost.
    pub async fn take(
        &self,
        status: &ConnectionStatus,
        call: Call,
        request: QueueRequest,
        queue: &str,
    ) -> Result<Turn> {
        let taking = async {
            loop {
                if let Ok(permit) = self.semaphore(request, queue).acquire_owned().await {
                    return Turn { _permit: permit };
                }
            }
        };
        wait_for_answer(status, call, taking).await.map_err(|error| {
            let why = "the broker did not answer in time; the node of the queue may be down";
            let unanswered = || Error::new(ErrorKind::Unavailable, call.operation, why);
            if status.is_lost() { error } else { unanswered() }
        })
    }

    fn semaphore(&self, request: QueueRequest, queue: &str) -> Arc<Semaphore> {
        let mut turns = lock(&self.0);
        turns.retain(|_, semaphore| semaphore.strong_count() > 0);
        let entry = turns.entry((request, queue.to_owned())).or_default();
        entry.upgrade().unwrap_or_else(|| {
            let semaphore = Arc::new(Semaphore::new(1));
            *entry = Arc::downgrade(&semaphore);
            semaphore
        })
    }

    /// Stops waiting for the requests about a queue that was deleted. The broker may answer them seconds later, because
    /// they wait for a connection to a node that does not respond.
    pub fn forget(&self, queue: &str) {
        let mut turns = lock(&self.0);
        let forgotten = turns.extract_if(|(_, name), _| name == queue);
        forgotten.filter_map(|(_, semaphore)| semaphore.upgrade()).for_each(|it| it.close());
    }
}
