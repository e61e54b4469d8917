//! Shows which connections are alive, which NATS tells no client.
//!
//! A connection ends itself if it cannot renew its lease for two heartbeats. Others may end it one second later. So a single
//! active consumer has stopped before the next one starts, also in a partition.

use std::{sync::Mutex, time::Duration};

use async_nats::{HeaderMap, RequestErrorKind, Subject};
use bytes::Bytes;
use postrider_core::Result;
use tokio::time::{Instant, sleep, timeout_at};

use crate::{
    link::{Link, Stored, unavailable},
    lock::lock,
    streams::LEASES,
};

/// For the clocks of the servers, and for handlers to end.
pub(crate) const MARGIN: Duration = Duration::from_secs(1);

const PING_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(crate) struct Lease {
    heartbeat: Duration,
    /// The sequence number of the last renewal, and when it began.
    renewal: Mutex<(u64, Instant)>,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Standing {
    Alive,
    Late,
    Ended,
}

fn subject(link: &Link, owner: &str) -> String {
    link.names.subject(format!("{LEASES}.{owner}"))
}

/// The subject on which a connection answers how many messages of a queue it holds.
pub(crate) fn ping_subject(link: &Link, owner: &str) -> Subject {
    link.names.subject(format!("ping.{owner}")).into()
}

/// The body of a lease is its time in milliseconds, and empty after its end.
async fn read(link: &Link, owner: &str) -> Result<Option<Stored>> {
    let found = link.last(&link.names.stream(LEASES), &subject(link, owner)).await?;
    Ok(found.filter(|it| !it.body.is_empty()))
}

impl Lease {
    pub(crate) async fn take(link: &Link, heartbeat: Duration) -> Result<Self> {
        let lease = Self { heartbeat, renewal: Mutex::new((0, link.env.now())) };
        lease.renew(link).await?;
        // The first attempt may have waited for an election.
        if link.env.now() > lease.renewed() + MARGIN {
            lease.renew(link).await?;
        }
        Ok(lease)
    }

    /// The servers have answered a request from this time.
    pub(crate) fn renewed(&self) -> Instant {
        lock(&self.renewal).1
    }

    async fn renew(&self, link: &Link) -> Result<()> {
        let mut expected = lock(&self.renewal).0;
        loop {
            let (began, time) =
                (link.env.now(), (2 * self.heartbeat + MARGIN).as_millis().to_string());
            if let Some(sequence) = link
                .replace(&subject(link, &link.id), expected, HeaderMap::new(), time.into())
                .await?
            {
                *lock(&self.renewal) = (sequence, began);
                return Ok(());
            }
            expected = read(link, &link.id)
                .await?
                .ok_or_else(|| unavailable("the lease of the connection has ended"))?
                .sequence;
        }
    }

    /// Renews the lease until that fails.
    pub(crate) async fn keep(&self, link: &Link) -> Result<()> {
        loop {
            let (renewed, limit) = (self.renewed(), 2 * self.heartbeat);
            *lock(&link.loss.lease_end) = Some(renewed + limit);
            sleep((self.heartbeat / 3).saturating_sub(link.env.now() - renewed)).await;
            let late = |_| {
                unavailable(format!("the lease of the connection was not renewed for {limit:?}"))
            };
            timeout_at(renewed + limit, self.renew(link)).await.map_err(late)??;
        }
    }
}

/// Ends the lease of another connection if it is overdue or closed. One that still answers may only have waited for an election.
pub(crate) async fn examine(link: &Link, owner: &str) -> Result<Standing> {
    let ping =
        async || link.request(ping_subject(link, owner), Bytes::new(), PING_TIMEOUT).await.err();
    let Some(lease) = read(link, owner).await? else {
        // After a purge of the leases, a live connection ends itself at its next renewal.
        return Ok(if ping().await.is_some() { Standing::Ended } else { Standing::Late });
    };
    let time = Duration::from_millis(serde_json::from_slice(&lease.body).unwrap_or(0));
    let age = link.clock.age(lease.time);
    let is_gone = match age > time {
        true => ping().await.is_some(),
        // A single server knows all connections.
        false => !link.is_cluster && ping().await == Some(RequestErrorKind::NoResponders),
    };
    if is_gone
        && link
            .replace(&lease.subject, lease.sequence, HeaderMap::new(), Bytes::new())
            .await?
            .is_some()
    {
        return Ok(Standing::Ended);
    }
    Ok(if age < time / 3 { Standing::Alive } else { Standing::Late })
}
