//! Replaces the streams in memory when a cluster has lost them, or cannot write to them. The new ones are on files.
//!
//! A server that restarts has an empty copy of such a stream, and its vote counts only if all servers vote. Without this, one
//! dead server and one restart would stop all clients, although a majority has every message.

use std::{collections::HashMap, time::Duration};

use bytes::Bytes;
use postrider_core::Result;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::{
    lease::MARGIN,
    link::{Answer, Link, count},
    streams::{self, StreamInfo, TOPOLOGY, VOLATILE},
};

const INTERVAL: Duration = Duration::from_secs(1);

/// Longer than the election timeout of NATS, which is up to 9 seconds.
pub(crate) const ELECTION: Duration = Duration::from_secs(12);

/// Replicas answer the heartbeat of their leader each second.
const MAX_SILENCE: Duration = Duration::from_secs(3);

/// What a client has seen during its attempts to connect.
#[derive(Debug, Default)]
pub(crate) struct Revival {
    /// By the ID of a stream, when it was first and last seen without a leader.
    leaderless: HashMap<String, (Instant, Instant)>,
}

/// Whether at least half of the servers of `stream` are on this side of any partition.
///
/// The leader of `witness` says which servers are here. It needs a majority itself, because one that is cut off takes up to
/// 20 seconds to step down.
fn has_no_leader_elsewhere(stream: &StreamInfo, witness: &StreamInfo) -> bool {
    let active = witness.followers().filter(|it| {
        it["current"] == true && Duration::from_nanos(count(&it["active"])) < MAX_SILENCE
    });
    let here: Vec<_> =
        active.map(|it| &it["name"]).chain([&witness.0["cluster"]["leader"]]).collect();
    // The server that has described the stream is not in its list.
    let replicas_here = 1 + stream.followers().filter(|it| here.contains(&&it["name"])).count();
    witness.has_leader()
        && 2 * here.len() as u64 > witness.replicas()
        && 2 * replicas_here as u64 >= stream.replicas()
}

/// Asks only once, because a repetition could reach the next stream of that name.
async fn delete(link: &Link, stream: &str) -> bool {
    let subject = link.url.api_subject(&format!("STREAM.DELETE.{stream}"));
    let reply = link.request(subject.into(), Bytes::new(), INTERVAL).await;
    reply.ok().and_then(|it| Answer::parse(&it.payload)).is_some_and(|it| it.refusal().is_none())
}

impl Revival {
    /// Returns after it has deleted a stream, which the next session creates again.
    pub(crate) async fn delete_lost_streams(&mut self, link: &Link, heartbeat: Duration) {
        // All leases must have expired before their stream is replaced.
        let patience = ELECTION.max(2 * heartbeat + MARGIN);
        loop {
            sleep(INTERVAL).await;
            let mut has_deleted = false;
            for purpose in VOLATILE.into_iter().filter(|_| link.is_cluster) {
                let stream = link.names.stream(purpose);
                // The session reports errors.
                let time = self.time_without_leader(link, &stream).await.unwrap_or_default();
                if time >= patience && delete(link, &stream).await {
                    tracing::warn!(stream, "stream in memory had no leader; replacing it");
                    has_deleted = true;
                }
            }
            if has_deleted {
                return;
            }
        }
    }

    async fn time_without_leader(&mut self, link: &Link, stream: &str) -> Result<Duration> {
        let on_files = streams::find(link, &link.names.stream(TOPOLOGY)).await?;
        let Some(info) = streams::find(link, stream).await? else { return Ok(Duration::ZERO) };
        let (now, earlier) = (link.env.now(), self.leaderless.remove(info.id()));
        let is_lost = info.is_in_memory()
            && info.is_managed(link)
            && !info.has_leader()
            && on_files.is_some_and(|it| has_no_leader_elsewhere(&info, &it));
        if !is_lost {
            return Ok(Duration::ZERO);
        }
        let first = earlier.filter(|(_, last)| now < *last + ELECTION).map_or(now, |it| it.0);
        self.leaderless.insert(info.id().to_owned(), (first, now));
        Ok(now - first)
    }
}

/// Deletes the streams in memory if they have never worked, as in a cluster without memory storage. Returns whether it has.
pub(crate) async fn delete_unwritable_streams(link: &Link) -> Result<bool> {
    /// Such a cluster accepts a message while it has none.
    const MAX_ACCEPTED: u64 = 100;
    let mut has_deleted = false;
    for stream in VOLATILE.into_iter().rev().map(|purpose| link.names.stream(purpose)) {
        let Some(info) = streams::find(link, &stream).await?.filter(StreamInfo::is_in_memory)
        else {
            continue;
        };
        if !link.is_cluster
            || !info.is_managed(link)
            || count(&info.0["state"]["last_seq"]) > MAX_ACCEPTED
        {
            break;
        }
        has_deleted |= delete(link, &stream).await;
    }
    Ok(has_deleted)
}

/// Gives the volatile streams as many replicas as the catalog has. They have fewer if they were created without a server.
pub(crate) async fn restore_replicas(link: &Link) -> Result<()> {
    let Some(on_files) = streams::find(link, &link.names.stream(TOPOLOGY)).await? else {
        return Ok(());
    };
    for stream in VOLATILE.map(|purpose| link.names.stream(purpose)) {
        if let Some(mut info) = streams::find(link, &stream).await?
            && info.is_managed(link)
            && info.replicas() < on_files.replicas()
        {
            let mut config = info.0["config"].take();
            config["num_replicas"] = json!(on_files.replicas());
            // It is refused until the server is back.
            link.api(format!("STREAM.UPDATE.{stream}"), config).await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Describes a stream with three replicas. Each follower has its name, and the seconds since its last heartbeat.
    fn info(leader: Option<&str>, followers: [(&str, u64); 2]) -> StreamInfo {
        let replicas = followers.map(|(name, silence)| {
            json!({ "name": name, "current": true, "active": silence * 1_000_000_000 })
        });
        StreamInfo(json!({
            "config": { "num_replicas": 3 },
            "cluster": { "leader": leader, "replicas": replicas },
        }))
    }

    #[test]
    fn a_stream_is_kept_if_it_may_have_a_leader_beyond_a_partition() {
        let witness = info(Some("a"), [("b", 0), ("c", 9)]);
        let on = |others: [&str; 2]| info(None, others.map(|it| (it, 0)));
        assert!(has_no_leader_elsewhere(&on(["a", "c"]), &witness));
        assert!(!has_no_leader_elsewhere(&on(["d", "e"]), &witness));
        let cut_off = info(Some("a"), [("b", 9), ("c", 9)]);
        assert!(!has_no_leader_elsewhere(&on(["a", "c"]), &cut_off));
    }
}
