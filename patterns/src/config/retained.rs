//! The two queues that retain the value of a setting.
//!
//! The classic queue is unavailable while its node is down. The replicated queue has the same binding. Either can miss a value,
//! so the higher version counts, and readers copy it to the other queue.
//!
//! The replicated queue is declared only while the classic one can be read. Otherwise it would hide a value that only the
//! classic queue has.

use std::{pin::pin, sync::Arc, time::Duration};

use postrider_core::{
    Delivery, Envelope, Error, ErrorKind, Escaped, Publisher, PublisherExt, PublisherOptions,
    Result, Transport,
};
use tokio::time::{sleep, timeout};

use super::{
    Rejection,
    peek::{Peeked, peek, take_all},
    publish_lock::PublishLock,
    wire::{Setting, Version},
};
use crate::io::declare;

/// How long to wait for one queue after the other has delivered a value.
const GRACE_TIME: Duration = Duration::from_secs(2);

/// How long to wait for one queue after the other has answered without a value.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(8);

/// How long a value that was not confirmed may take to appear in a queue.
const STORE_TIMEOUT: Duration = Duration::from_secs(4);
const STORE_PAUSE: Duration = Duration::from_millis(200);

/// Shorter than the expiry of the lock, so that no other publisher can acquire it during the update.
pub(super) const UPDATE_TIMEOUT: Duration = Duration::from_secs(25);

#[derive(Debug)]
pub(super) struct Contents {
    classic: Peeked,
    replicated: Peeked,
}

impl Contents {
    /// Returns the message with the higher version.
    pub(super) fn latest(&self) -> Option<&Arc<Envelope>> {
        let messages = self.replicated.envelope().into_iter().chain(self.classic.envelope());
        messages.max_by_key(|envelope| Version::of(&envelope.message))
    }

    /// Returns the rejection of a malformed value, unless the other queue has one that can be read.
    pub(super) fn malformed(&self) -> Option<&Rejection> {
        [&self.classic, &self.replicated].into_iter().find_map(|peeked| match peeked {
            Peeked::Malformed(rejection) if self.latest().is_none() => Some(rejection),
            _ => None,
        })
    }

    pub(super) fn version(&self) -> Option<Version> {
        self.classic.version().max(self.replicated.version())
    }

    /// Whether both queues were read, and have the same version or none.
    pub(super) fn is_consistent(&self) -> bool {
        self.classic.is_known()
            && self.replicated.is_known()
            && !matches!(self.replicated, Peeked::Missing)
            && self.classic.version() == self.replicated.version()
    }

    /// Whether both queues were read, and one lacks the latest value.
    fn needs_copy(&self) -> bool {
        self.classic.is_known()
            && self.replicated.is_known()
            && self.classic.version() != self.replicated.version()
    }

    /// Fails if the latest version may be in a queue that has not answered.
    pub(super) fn check_complete(&self) -> Result<()> {
        match (&self.classic, &self.replicated) {
            (_, Peeked::Unavailable(cause))
            | (Peeked::Unavailable(cause), Peeked::Missing | Peeked::Refused | Peeked::Held) => {
                let why = format!("cannot read the current value; try again later: {cause}");
                Err(Error::new(ErrorKind::Unavailable, "config", why))
            }
            _ => Ok(()),
        }
    }
}

/// Whether a caller can go on without an answer of the replicated queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Reader,
    Publisher,
}

#[derive(Debug, Clone)]
pub(super) struct Retained {
    pub(super) transport: Arc<dyn Transport>,
    pub(super) setting: Setting,
}

impl Retained {
    /// Declares the classic queue, and reads both. Cancellation safe.
    pub(super) async fn read(&self, role: Role) -> Result<Contents> {
        let (mut classic, mut replicated) = (pin!(self.classic()), pin!(self.replicated()));
        let limit = |first: &Peeked| first.version().map_or(ANSWER_TIMEOUT, |_| GRACE_TIME);
        tokio::select! {
            biased;
            classic = &mut classic => {
                let classic = classic?;
                let limit = if role == Role::Reader { limit(&classic) } else { UPDATE_TIMEOUT };
                let replicated = timeout(limit, replicated).await.unwrap_or_else(|_| late());
                Ok(Contents { classic, replicated })
            }
            replicated = &mut replicated => {
                let classic = timeout(limit(&replicated), classic).await;
                Ok(Contents { classic: classic.unwrap_or_else(|_| Ok(late()))?, replicated })
            }
        }
    }

    /// Whether the classic queue has this version. Reading it is cheaper, because a quorum queue logs each delivery.
    pub(super) async fn is_current(&self, version: &Version) -> bool {
        let queue = self.setting.retained_queue();
        let peeked = timeout(ANSWER_TIMEOUT, peek(&self.transport, &queue)).await;
        matches!(peeked, Ok(Ok(peeked)) if peeked.version().as_ref() == Some(version))
    }

    async fn classic(&self) -> Result<Peeked> {
        let Self { transport, setting } = self;
        let read = async {
            declare(&**transport, setting.naming(), &setting.retained_topology()).await?;
            peek(transport, &setting.retained_queue()).await
        };
        match read.await {
            Err(error) if error.is_retryable() => Ok(Peeked::Unavailable(error.to_string())),
            read => read,
        }
    }

    async fn replicated(&self) -> Peeked {
        match peek(&self.transport, &self.setting.replicated_queue()).await {
            Ok(peeked) => peeked,
            Err(error) if error.is_retryable() => Peeked::Unavailable(error.to_string()),
            Err(_refused) => Peeked::Refused,
        }
    }

    /// Returns whether the replicated queue was declared. A setting also works without it.
    pub(super) async fn declare_replicated(&self, contents: &Contents) -> bool {
        let Self { transport, setting } = self;
        if matches!(contents.classic, Peeked::Unavailable(_)) {
            return false;
        }
        let topology = setting.replicated_topology();
        let declaring = declare(&**transport, setting.naming(), &topology);
        let cause = match timeout(ANSWER_TIMEOUT, declaring).await {
            Ok(Ok(_declared)) => return true,
            Ok(Err(error)) if error.kind() == ErrorKind::Closed => return false,
            Ok(Err(error)) => error.to_string(),
            Err(_elapsed) => "the broker did not answer in time".to_owned(),
        };
        if setting.is_first_warning() {
            tracing::warn!(
                queue = setting.replicated_queue(), cause = %Escaped(&cause),
                "cannot declare the replicated queue of a setting; its value depends on one node"
            );
        }
        false
    }

    /// Publishes a value. Call this with the lock, after reading `contents`.
    ///
    /// A queue on a dead node rejects the value, and one on a frozen node delays its confirm. It then counts as published
    /// when it can be read.
    pub(super) async fn store(
        &self,
        publisher: &dyn Publisher,
        value: Envelope,
        contents: &Contents,
    ) -> Result<()> {
        let version = Version::of(&value.message);
        let confirm = publisher.send(value.clone()).await?;
        let mut stored = pin!(async {
            loop {
                sleep(STORE_PAUSE).await;
                let peeked = match self.replicated().await {
                    Peeked::Missing | Peeked::Refused => self.classic().await.ok(),
                    peeked => Some(peeked),
                };
                if peeked.is_some_and(|peeked| peeked.version() == version) {
                    return;
                }
            }
        });
        let verdict = tokio::select! {
            biased;
            verdict = confirm => verdict,
            () = &mut stored, if matches!(contents.classic, Peeked::Unavailable(_)) => return Ok(()),
        };
        let mut published = verdict.into_result();
        if published.as_ref().is_err_and(|error| error.kind() == ErrorKind::Rejected)
            && contents.classic.is_known()
            && contents.replicated.is_known()
            // The queue of a reader may have rejected it instead, or the node may have failed since the read.
            && let Ok(Ok(classic)) = timeout(ANSWER_TIMEOUT, self.classic()).await
            && classic.version() != version
            && let Ok(Ok(())) = timeout(STORE_TIMEOUT, self.replace(publisher, &value)).await
        {
            published = Ok(());
        }
        match published {
            Err(error) if error.is_retryable() => {
                timeout(STORE_TIMEOUT, stored).await.or(Err(error))
            }
            published => published,
        }
    }

    /// Copies the latest value to the queue that lacks it. Not cancellation safe: the lock would remain until it expires.
    pub(super) async fn repair(&self, contents: &Contents) -> Result<()> {
        if !self.declare_replicated(contents).await || !contents.needs_copy() {
            return Ok(());
        }
        let publisher = self.transport.publisher(PublisherOptions::default()).await?;
        // Without waiting, because the holder of the lock writes to both queues.
        let now = self.transport.env().now();
        let lock = PublishLock::acquire(&self.transport, &*publisher, &self.setting, now).await?;
        let copying = async {
            let contents = self.read(Role::Publisher).await?;
            match contents.latest().filter(|_| contents.needs_copy()) {
                Some(latest) => {
                    self.store(&*publisher, self.setting.copy(&latest.message), &contents).await
                }
                None => Ok(()),
            }
        };
        let copied = timeout(UPDATE_TIMEOUT, copying).await;
        lock.release().await;
        copied
            .unwrap_or_else(|_| Err(Error::new(ErrorKind::TimedOut, "config", "copying timed out")))
    }

    /// Stores a value in queues that a policy makes reject messages when they are full.
    async fn replace(&self, publisher: &dyn Publisher, value: &Envelope) -> Result<()> {
        let (classic, replicated) =
            (self.setting.retained_queue(), self.setting.replicated_queue());
        let mut old = Vec::new();
        loop {
            let taken = tokio::try_join!(
                take_all(&self.transport, &classic),
                take_all(&self.transport, &replicated)
            )?;
            old.extend(taken.0.into_iter().chain(taken.1));
            match publisher.publish(value.clone()).await {
                // A reader had the old value, or the queue has not yet reported that it has room.
                Err(error) if error.kind() == ErrorKind::Rejected => {}
                published => return published.map(|()| old.into_iter().for_each(Delivery::ack)),
            }
        }
    }
}

fn late() -> Peeked {
    Peeked::Unavailable("its queue did not answer in time; the node may be down".to_owned())
}
