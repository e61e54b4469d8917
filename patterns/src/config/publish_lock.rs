//! A lock for the publishers of a setting: an exclusive queue, which the broker deletes with its connection.
//!
//! On a node that is down, the queue remains until the node returns. Publishers then continue with the next name.

use std::{sync::Arc, time::Duration};

use postrider_core::{
    Address, Env, Error, ErrorKind, Escaped, Publisher, Queue, Result, Topology, Transport, Verdict,
};
use tokio::time::{Instant, sleep};

use super::wire::{self, Setting};

pub(super) const LOCK_EXPIRY: Duration = Duration::from_secs(30);

/// Average pause between attempts to acquire the lock.
const PAUSE: Duration = Duration::from_millis(100);

const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// A lock also rejects a message while it is being deleted.
const PROBES: u32 = 4;

/// Probes get no confirm until the cluster detects that a node is down. A declaration would then wait far longer.
const MAX_UNANSWERED: u32 = 3;

/// No deletion takes this long, but the broker needs up to 7 seconds for each rejection by a frozen node.
const MAX_PROBE_TIME: Duration = Duration::from_secs(3);

/// A declaration that fails within this time is repeated even after the deadline. A slower one indicates an outage.
const QUICK_FAILURE: Duration = Duration::from_secs(5);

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
        publisher: &dyn Publisher,
        setting: &Setting,
        deadline: Instant,
    ) -> Result<Self> {
        let env = transport.env();
        // A second declaration on the same connection would succeed. The random length limit makes it fail.
        let length = 1 + env.random() % u64::from(u32::MAX >> 1);
        let (mut number, mut probe_at, mut is_held) = (0, env.now(), false);
        let mut is_unsure = false;
        loop {
            let name = setting.lock_queue(number);
            let binding = setting.lock_binding(&name);
            let direct = Address::queue(name.clone());
            // Before declaring, which over AMQP 1.0 waits for the node of an existing queue.
            if env.now() >= probe_at {
                let bound = Address::exchange(binding.exchange.clone(), binding.key.clone());
                // A lock has no binding if its node has failed before that, or if the binding was refused.
                if is_stranded(env, publisher, bound).await
                    || (is_held && is_stranded(env, publisher, direct.clone()).await)
                {
                    number += 1;
                    continue;
                }
                probe_at = env.deadline(PROBE_INTERVAL);
            }
            let lock = Queue::exclusive(name).with_expires(LOCK_EXPIRY).with_max_length(length);
            let queue = Topology::new().queue(lock);
            let soon = env.deadline(QUICK_FAILURE);
            let declared = tokio::select! {
                biased;
                declared = transport.declare(&queue) => declared,
                // The node may have failed since the probe, or before the lock was bound.
                () = until_stranded(env, publisher, direct) => {
                    (number, probe_at) = (number + 1, env.now());
                    continue;
                }
            };
            match declared {
                Ok(()) => {
                    if let Err(error) = transport.declare(&Topology::new().bind(binding)).await {
                        tracing::debug!(error = %Escaped(&error), "lock not bound");
                    }
                    return Ok(Self { transport: Arc::clone(transport), queue });
                }
                Err(error) if matches!(error.kind(), ErrorKind::Locked | ErrorKind::Mismatch) => {
                    is_unsure = false;
                    if env.now() >= deadline {
                        let why = "other publishers of this setting hold the lock; try again later";
                        return Err(Error::new(ErrorKind::TimedOut, "publish", why));
                    }
                }
                // The declaration may have taken effect, and waiting publishers would keep that lock from expiring.
                Err(error) if error.is_retryable() && !is_unsure && env.now() < soon => {
                    is_unsure = true;
                }
                Err(error) if error.is_retryable() && !is_held && env.now() < deadline => {}
                Err(error) => return Err(error),
            }
            is_held = true;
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

/// Sleeps first, so that a quick declaration sends no probe. Probes use the default exchange, which may be forbidden.
async fn until_stranded(env: &Env, publisher: &dyn Publisher, lock: Address) {
    loop {
        sleep(PROBE_INTERVAL).await;
        if is_stranded(env, publisher, lock.clone()).await {
            return;
        }
    }
}

/// Whether the node of the lock at this address is down.
async fn is_stranded(env: &Env, publisher: &dyn Publisher, lock: Address) -> bool {
    let verdict = async |to: Address| {
        for _ in 0..MAX_UNANSWERED {
            match publisher.send(wire::probe(to.clone())).await.ok()?.await {
                Verdict::Unknown(_) => {}
                verdict => return Some(verdict),
            }
        }
        None
    };
    let enough = env.deadline(MAX_PROBE_TIME);
    for probe in 0..PROBES {
        if probe > 0 && env.now() >= enough {
            break;
        } else if probe > 0 {
            sleep(PAUSE).await;
        }
        if !matches!(verdict(lock.clone()).await, Some(Verdict::Rejected(_))) {
            return false;
        }
    }
    // Messages are also rejected if the exchange is missing or forbidden.
    let nowhere = Address::exchange(lock.exchange_name().to_owned(), "config.lock#none");
    verdict(nowhere).await == Some(Verdict::Unroutable)
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use postrider_core::{Confirm, Envelope};

    use super::*;

    #[derive(Debug)]
    struct Scripted(Mutex<Vec<Verdict>>);

    #[async_trait::async_trait]
    impl Publisher for Scripted {
        async fn send(&self, _: Envelope) -> Result<Confirm> {
            sleep(MAX_PROBE_TIME).await;
            Ok(Confirm::ready(self.0.lock().unwrap().remove(0)))
        }

        async fn send_batch(&self, _: Vec<Envelope>) -> Result<Vec<Confirm>> {
            unreachable!()
        }

        async fn flush(&self) -> Result<()> {
            Ok(())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_probe_without_an_answer_is_repeated_and_proves_nothing() {
        let (silence, rejection) = (Verdict::Unknown("".into()), Verdict::Rejected("".into()));
        for (verdicts, expected) in [
            (vec![silence.clone(), rejection, Verdict::Unroutable], true),
            (vec![silence.clone(), Verdict::Accepted], false),
            (vec![silence; 3], false),
        ] {
            let publisher = Scripted(Mutex::new(verdicts));
            assert_eq!(
                is_stranded(&Env::simulated(1), &publisher, Address::queue("lock")).await,
                expected
            );
        }
    }
}
