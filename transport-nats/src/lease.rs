//! Shows which connections are alive, because NATS does not report that to clients.
//!
//! A connection ends itself if it cannot renew its lease for two heartbeats. Others may end it one second later. So a single
//! active consumer has stopped before the next one starts, also in a partition.
//!
//! While the storage is full, the stream's refusal counts as a renewal. The connection then publishes its lease instead.

use std::{collections::HashMap, sync::Mutex, time::Duration};

use async_nats::{HeaderMap, RequestErrorKind, Subject};
use bytes::Bytes;
use postrider_core::{ErrorKind, Result, sync::lock};
use tokio::time::{Instant, sleep, timeout_at};

use crate::{
    link::{Link, Stored, unavailable},
    streams::LEASES,
};

/// For the clocks of the servers, and for handlers to end.
pub(crate) const MARGIN: Duration = Duration::from_secs(1);

const PING_TIMEOUT: Duration = Duration::from_millis(500);

/// How long after a refusal the stored leases count as outdated.
const AFTERMATH: Duration = Duration::from_secs(30);

/// Marks the lease of a client that can be cut off from a single server without losing its connection.
const REMOTE: &str = "Postrider-Remote";

#[derive(Debug)]
pub(crate) struct Lease {
    heartbeat: Duration,
    /// The sequence number of the last renewal, and when it began.
    renewal: Mutex<(u64, Instant)>,
    /// When and why the stream has last refused a renewal.
    refusal: Mutex<Option<(Instant, String)>>,
    /// When other connections have first and last ignored a ping.
    silent: Mutex<HashMap<String, (Instant, Instant)>>,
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
    link.last(&link.names.stream(LEASES), &subject(link, owner)).await
}

/// Takes a lease that another connection has published.
pub(crate) fn note_renewal(link: &Link, body: &[u8]) {
    let Ok((owner, millis)) = serde_json::from_slice::<(String, u32)>(body) else { return };
    let mut leases = lock(&link.unstored_leases);
    leases.retain(|_, end| link.caught_up() < *end);
    leases.insert(owner, link.env.deadline(Duration::from_millis(millis.into())));
}

impl Lease {
    pub(crate) async fn take(link: &Link) -> Result<Self> {
        let (heartbeat, (refusal, silent)) = (link.url.heartbeat, Default::default());
        let lease = Self { heartbeat, renewal: Mutex::new((0, link.env.now())), refusal, silent };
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

    /// Why the last renewal was not stored.
    pub(crate) fn refusal(&self) -> Option<String> {
        lock(&self.refusal).clone().filter(|it| it.0 >= self.renewed()).map(|it| it.1)
    }

    fn time(&self) -> Duration {
        2 * self.heartbeat + MARGIN
    }

    async fn renew(&self, link: &Link) -> Result<()> {
        let (mut expected, subject) = (lock(&self.renewal).0, subject(link, &link.id));
        loop {
            let (began, mut headers) = (link.env.now(), HeaderMap::new());
            if link.is_remote {
                headers.insert(REMOTE, "true");
            }
            let body = self.time().as_millis().to_string().into();
            let refusal = match link.replace(&subject, expected, headers, body).await {
                Ok(Some(sequence)) => {
                    *lock(&self.renewal) = (sequence, began);
                    return Ok(());
                }
                Ok(None) => None,
                Err(error) if error.kind() == ErrorKind::Rejected => Some(error),
                Err(error) => return Err(error),
            };
            expected = match read(link, &link.id).await? {
                Some(stored) if !stored.body.is_empty() => stored.sequence,
                // It was never stored, or has reached the stream's maximum age.
                None if expected == 0 || self.refusal().is_some() => 0,
                _ => return Err(unavailable("the lease of the connection has ended")),
            };
            if let Some(error) = refusal {
                let lease = serde_json::json!([link.id, self.time().as_millis()]).to_string();
                link.control().send(link.names.subject("changed.alive").into(), lease.into());
                *lock(&self.refusal) = Some((began, error.message().to_owned()));
                *lock(&self.renewal) = (expected, began);
                return Ok(());
            }
        }
    }

    /// Renews the lease until that fails.
    pub(crate) async fn keep(&self, link: &Link) -> Result<()> {
        loop {
            let (renewed, limit) = (self.renewed(), 2 * self.heartbeat);
            *lock(&link.loss.lease_end) = Some(renewed + limit);
            sleep((self.heartbeat / 3).saturating_sub(link.env.now() - renewed)).await;
            if let Ok(renewal) = timeout_at(renewed + limit, self.renew(link)).await {
                renewal?;
            } else if link.loss.is_due() {
                return Ok(());
            }
        }
    }

    /// Notes that a connection has ignored a ping, and returns for how long it has done so.
    fn note_silence(&self, owner: &str, now: Instant) -> Duration {
        let mut silent = lock(&self.silent);
        silent.retain(|_, (_, last)| now < *last + AFTERMATH);
        let (first, last) = silent.entry(owner.to_owned()).or_insert((now, now));
        *last = now;
        now - *first
    }

    /// Ends the lease of another connection if it is overdue or closed. One that answers ends itself if it must.
    pub(crate) async fn examine(&self, link: &Link, owner: &str) -> Result<Standing> {
        let Err(failure) =
            link.request(ping_subject(link, owner), Bytes::new(), PING_TIMEOUT).await
        else {
            lock(&self.silent).remove(owner);
            return Ok(Standing::Alive);
        };
        let now = link.env.now();
        let silence = self.note_silence(owner, now);
        if lock(&link.unstored_leases).get(owner).is_some_and(|end| link.caught_up() < *end) {
            return Ok(Standing::Late);
        }
        // This client may be too new to have received that lease.
        let was_full = lock(&self.refusal).as_ref().is_some_and(|it| now < it.0 + AFTERMATH);
        let lease = match read(link, owner).await? {
            Some(lease) if !lease.body.is_empty() => lease,
            None if was_full && silence <= self.time() => return Ok(Standing::Late),
            _ => return Ok(Standing::Ended),
        };
        let time = Duration::from_millis(serde_json::from_slice(&lease.body).unwrap_or(0));
        let is_overdue = link.clock.age(lease.time) > time && (!was_full || silence > time);
        // A single server knows all connections.
        let is_closed = failure == RequestErrorKind::NoResponders
            && !link.is_cluster
            && !String::from_utf8_lossy(&lease.headers).contains(REMOTE);
        if !is_overdue && !is_closed {
            return Ok(Standing::Late);
        }
        match link.replace(&lease.subject, lease.sequence, HeaderMap::new(), Bytes::new()).await {
            Ok(None) => Ok(Standing::Late),
            Err(error) if error.kind() != ErrorKind::Rejected => Err(error),
            _ => Ok(Standing::Ended),
        }
    }
}
