//! The connection of a process to the store, which behaves as PostgreSQL does: it has a clock, and wakes all processes after a
//! commit. The wake-ups of other processes are often late or lost.

use std::{sync::Arc, time::Duration};

use chrono::{DateTime, Utc};
use postrider_core::{Error, ErrorKind, Result};
use postrider_patterns::{
    Changes, Store,
    store::{ItemChange, Topics, WakeUps, mark_call},
    upgrade,
};
use tokio::time::{sleep, sleep_until};

use super::{
    Fault,
    link::{Link, Trouble},
    moments,
    sagas::Turn,
};
use crate::{
    hooks::{Call, Hooks},
    lock,
};

/// How long a call waits for a silent store.
const TIMEOUT: Duration = Duration::from_secs(10);

/// A late wake-up takes this multiple of the time of a call.
const LATE_WAKE_UP: u32 = 20;
/// The kinds whose claims can fail. Work waits for each of them.
pub(super) const CLAIMED_KINDS: [&str; 5] = [
    "saga",
    "postrider.saga_mail",
    "postrider.task_dispatch",
    "postrider.limit_line",
    "postrider.run_time_schedule",
];

#[derive(Debug)]
pub(super) struct StoreLink(pub(super) Arc<Link>);

impl StoreLink {
    /// Fails with `kind` during an outage.
    async fn travel(&self, kind: ErrorKind) -> Result<()> {
        let link = &self.0;
        if let Some(end) = link.has(Trouble::StoreIsSilent) {
            let _call = mark_call();
            sleep_until(end.min(link.world.env.deadline(TIMEOUT))).await;
        }
        link.alive().await;
        match link.has(Trouble::StoreIsSilent).or(link.has(Trouble::StoreRefuses)) {
            Some(_) => Err(Error::new(kind, "query", "the store cannot be reached")),
            None => Ok(()),
        }
    }

    fn wake(&self, topics: Topics) {
        let Link { world, subscribers, .. } = &*self.0;
        if topics.is_empty() {
            return;
        }
        subscribers.wake(topics);
        let links: Vec<_> = lock(&world.hosts).iter().filter_map(|host| host.link()).collect();
        for other in links.into_iter().filter(|other| !Arc::ptr_eq(other, &self.0)) {
            match world.chance.random() % 8 {
                0..=2 => {}
                3 => {
                    let delay = world.next_latency() * LATE_WAKE_UP;
                    tokio::spawn(async move {
                        sleep(delay).await;
                        other.subscribers.wake(topics);
                    });
                }
                _ => other.subscribers.wake(topics),
            }
        }
    }

    fn lose_answer(&self, what: &str) -> Result<()> {
        match self.0.is_struck(Fault::UnknownCommit, what) {
            true => Err(Error::new(ErrorKind::Unknown, "commit", "the store has not answered")),
            false => Ok(()),
        }
    }
}

/// With other keys than its data calls for, a task or saga would be missing from lists.
fn check_index_keys(changes: &Changes) {
    let is_indexed =
        |it: &&ItemChange| ["postrider.task", "saga", "finished_saga"].contains(&&*it.kind);
    for change in changes.items.iter().filter(is_indexed) {
        let has_keys_of =
            |change_like: &ItemChange| change.index_keys == upgrade::index_keys(change_like);
        // A saga that is claimed by its commit may have the further keys of a released one.
        let released = || {
            let mut released = change.clone();
            released.owner = None;
            released
        };
        assert!(has_keys_of(change) || has_keys_of(&released()), "wrong index keys: {change:?}");
    }
}

impl Hooks for StoreLink {
    async fn before(&self, call: Call<'_>) -> Result<()> {
        let link = &self.0;
        // Polling makes most calls. They wait only once, and afterwards, so that their result can be outdated.
        if call.changes.is_some() || link.has(Trouble::StoreRefuses).is_some() {
            sleep(link.world.next_latency()).await;
        }
        if let Some(changes) = call.changes {
            check_index_keys(changes);
            link.reach("before a commit");
            link.reach_moment(|moments| {
                let name = format!("before it commits {}", moments.of_record(changes)?);
                Some(if changes.appends.is_empty() { link.with_activity(&name) } else { name })
            });
        }
        self.travel(ErrorKind::Unavailable).await?;
        if call.method.starts_with("claim") && self.seems_due(call.kind) {
            return Err(Error::new(ErrorKind::Unavailable, "claim", "the index is damaged"));
        }
        call.changes.map_or(Ok(()), |_| self.lose_answer("gets no answer to a commit that is lost"))
    }

    async fn after(&self, call: Call<'_>, rows: usize) -> Result<()> {
        let link = &self.0;
        link.world.timeline.call(&link.host.name, call, rows);
        let has_changed = call.changes.is_some() || (call.is_write && rows > 0);
        if has_changed {
            link.reach("after a commit");
        }
        if let Some(changes) = call.changes {
            link.reach_moment(|_| {
                Some(link.with_activity(&format!(
                    "after it has committed {}",
                    moments::of_changes(changes)?
                )))
            });
            if let Some(step) = Turn::all_in(changes).filter_map(|it| it.local_step()).last() {
                *lock(&link.activity) = format!(", after the start of a step '{step}'");
            }
        }
        sleep(link.world.next_latency()).await;
        self.travel(if call.is_write { ErrorKind::Unknown } else { ErrorKind::Unavailable })
            .await?;
        if has_changed {
            self.lose_answer("gets no answer to a commit that is applied")?;
        }
        if let Some(changes) = call.changes {
            self.wake(Topics::of(changes, link.world.env.timestamp()));
        }
        Ok(())
    }

    fn seems_due(&self, kind: &str) -> bool {
        CLAIMED_KINDS.iter().any(|it| *it == kind && self.0.has(Trouble::ClaimsFail(it)).is_some())
    }

    fn subscribe(&self, _store: &dyn Store, topics: Topics) -> WakeUps {
        self.0.subscribers.subscribe(topics)
    }

    fn clock(&self, store: &dyn Store) -> Option<DateTime<Utc>> {
        Some(store.timestamp())
    }
}
