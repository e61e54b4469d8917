//! A lock for the publishers of a setting: an exclusive queue, which the broker deletes with its connection.

use std::{sync::Arc, time::Duration};

use postrider_core::{Error, ErrorKind, Escaped, Queue, Result, Topology, Transport};
use tokio::time::{Instant, sleep};

pub(super) const LOCK_EXPIRY: Duration = Duration::from_secs(30);

/// Average pause between attempts to acquire the lock.
const PAUSE: Duration = Duration::from_millis(100);

const RELEASE_DELAYS: [Duration; 3] =
    [Duration::ZERO, Duration::from_millis(500), Duration::from_secs(3)];

#[derive(Debug)]
pub(super) struct PublishLock {
    transport: Arc<dyn Transport>,
    queue: Topology,
}

impl PublishLock {
    /// Waits until `deadline` for the lock. The lock is lost with the connection.
    pub(super) async fn acquire(
        transport: &Arc<dyn Transport>,
        name: &str,
        deadline: Instant,
    ) -> Result<Self> {
        let env = transport.env();
        // A second declaration on the same connection would succeed. The random length limit makes it fail.
        let length = 1 + env.random() % u64::from(u32::MAX >> 1);
        let queue =
            Queue::exclusive(name.to_owned()).with_expires(LOCK_EXPIRY).with_max_length(length);
        let queue = Topology::new().queue(queue);
        loop {
            match transport.declare(&queue).await {
                Ok(()) => return Ok(Self { transport: Arc::clone(transport), queue }),
                Err(error) if matches!(error.kind(), ErrorKind::Locked | ErrorKind::Mismatch) => {
                    if env.now() >= deadline {
                        let why = "other publishers of this setting hold the lock; try again later";
                        return Err(Error::new(ErrorKind::TimedOut, "publish", why));
                    }
                }
                Err(error) => return Err(error),
            }
            sleep(PAUSE.mul_f64(0.5 + env.random_unit())).await;
        }
    }

    pub(super) async fn release(self) {
        for pause in RELEASE_DELAYS {
            sleep(pause).await;
            match self.transport.remove(&self.queue).await {
                Ok(()) => return,
                // The lock was lost with its connection.
                Err(error) if matches!(error.kind(), ErrorKind::Locked | ErrorKind::Closed) => {
                    return;
                }
                Err(error) => {
                    tracing::debug!(error = %Escaped(&error), "lock not released; retrying");
                }
            }
        }
    }
}
