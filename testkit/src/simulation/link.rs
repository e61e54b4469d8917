//! The state that the faults change: of the whole site, of a host, and of the one process that runs on it.

use std::{
    sync::{Arc, Mutex, MutexGuard, Weak},
    time::Duration,
};

use chrono::TimeDelta;
use futures_util::FutureExt;
use postrider_core::{Env, Transport};
use postrider_patterns::Store;
use postrider_transport_inmemory::{Broker, InMemory};
use tokio::{sync::oneshot, time::Instant};
use tokio_util::sync::CancellationToken;

use super::{Fault, Incident, moments::Moments, timeline::Timeline};
use crate::lock;
#[cfg(feature = "sqlx09-sqlite")]
use crate::sqlite::Database;

/// Of each flaky fault in a run. Duplicates of messages that are copied would otherwise multiply without end.
const MAX_STRIKES: usize = 40;

#[derive(Debug)]
pub(super) struct World {
    pub(super) env: Env,
    /// Apart from `env`, so that the IDs of messages do not depend on the number of calls.
    pub(super) chance: Env,
    pub(super) broker: Broker,
    pub(super) store: Arc<dyn Store>,
    /// The longest time that an answer of the broker or the store takes, in milliseconds.
    pub(super) latency: u64,
    pub(super) timeline: Arc<Timeline>,
    pub(super) hosts: Mutex<Vec<Arc<Host>>>,
    pub(super) incidents: Mutex<Vec<Incident>>,
    pub(super) moments: Mutex<Moments>,
    /// It has the store then.
    #[cfg(feature = "sqlx09-sqlite")]
    pub(super) database: Option<Database>,
}

impl World {
    pub(super) fn one_in(&self, cases: u64) -> bool {
        self.chance.random().is_multiple_of(cases)
    }

    pub(super) fn next_latency(&self) -> Duration {
        Duration::from_millis(1 + self.chance.random() % self.latency)
    }

    pub(super) fn record(&self, fault: Fault, subject: &str, length: Duration, what: &str) {
        let start = self.timeline.elapsed();
        let incident = Incident { fault, subject: subject.to_owned(), start, end: start + length };
        lock(&self.incidents).push(incident);
        match length.is_zero() {
            true => self.timeline.fault(subject, what.to_owned()),
            false => self.timeline.fault(subject, format!("{what}, for {length:.1?}")),
        }
    }
}

/// What outlasts the processes with one name.
#[derive(Debug)]
pub(super) struct Host {
    pub(super) name: String,
    /// Its index among the instances of its program, and their number. `None` for a client, which is never stopped.
    pub(super) instance: Option<(usize, usize)>,
    state: Mutex<HostState>,
}

#[derive(Debug, Default)]
pub(super) struct HostState {
    pub(super) link: Weak<Link>,
    pub(super) is_new_release: bool,
    pub(super) clock_error: TimeDelta,
    /// The faults that last, each with its end.
    pub(super) troubles: Vec<(Trouble, Instant)>,
    pub(super) traps: Vec<Trap>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Trouble {
    Dead,
    Disconnected,
    StoreRefuses,
    StoreIsSilent,
    /// With the kind of the items.
    ClaimsFail(&'static str),
    /// The fault strikes some of the operations.
    Flaky(Fault),
}

/// A kill or a lost connection that waits for an operation.
#[derive(Debug)]
pub(super) struct Trap {
    pub(super) fault: Fault,
    pub(super) length: Duration,
    /// The number of points that it lets pass.
    pub(super) skips: usize,
    pub(super) sprung: oneshot::Sender<()>,
}

impl Host {
    pub(super) fn new(name: String, instance: Option<(usize, usize)>) -> Arc<Self> {
        Arc::new(Self { name, instance, state: Mutex::default() })
    }

    pub(super) fn state(&self) -> MutexGuard<'_, HostState> {
        lock(&self.state)
    }

    pub(super) fn link(&self) -> Option<Arc<Link>> {
        self.state().link.upgrade().filter(|link| !link.ended.is_cancelled())
    }

    pub(super) fn suffer(&self, trouble: Trouble, length: Duration, env: &Env) {
        self.state().troubles.push((trouble, env.deadline(length)));
    }

    /// Returns the end of a trouble that it has now.
    pub(super) fn has(&self, trouble: Trouble, env: &Env) -> Option<Instant> {
        let state = self.state();
        let ends = state.troubles.iter().filter(|it| it.0 == trouble).map(|it| it.1);
        ends.max().filter(|end| env.now() < *end)
    }

    /// Kills the process, or cuts its connection. `when` continues the line of the timeline.
    pub(super) fn strike(&self, world: &World, fault: Fault, length: Duration, when: &str) {
        let Some(link) = self.link() else { return };
        if fault == Fault::Kill {
            world.record(fault, &self.name, length, &format!("is killed{when}"));
            self.suffer(Trouble::Dead, length, &world.env);
            link.end();
        } else {
            world.record(fault, &self.name, length, &format!("loses its connection{when}"));
            self.suffer(Trouble::Disconnected, length, &world.env);
            link.connection.lose_connection();
        }
    }
}

/// Connects one process to the broker and the store.
#[derive(Debug)]
pub(super) struct Link {
    pub(super) world: Arc<World>,
    pub(super) host: Arc<Host>,
    pub(super) connection: InMemory,
    /// Its SIGTERM.
    pub(super) stop: CancellationToken,
    pub(super) ended: CancellationToken,
    /// A channel for each subscriber of the store, because one channel would wake them in a random order.
    pub(super) subscribers: postrider_patterns::store::Subscribers,
    /// The work that the process has last begun. It distinguishes moments that look the same.
    pub(super) activity: Mutex<String>,
}

impl Link {
    /// Tasks of the process may live on, but none of their calls returns.
    pub(super) fn end(&self) {
        self.ended.cancel();
        self.connection.lose_connection();
        // Otherwise a restart of the broker would restore it. Closing a lost connection does not wait.
        let _closed = self.connection.close(Duration::ZERO).now_or_never();
    }

    /// Never returns in a process that has ended.
    pub(super) async fn alive(&self) {
        if self.ended.is_cancelled() {
            std::future::pending::<()>().await;
        }
    }

    /// Springs a trap that is due. `point` completes "is killed".
    pub(super) fn reach(&self, point: &str) {
        let mut state = self.host.state();
        state.traps.retain(|trap| !trap.sprung.is_closed());
        let Some(trap) = state.traps.first_mut().filter(|_| !self.ended.is_cancelled()) else {
            return;
        };
        if trap.skips > 0 {
            trap.skips -= 1;
            return;
        }
        let Trap { fault, length, sprung, .. } = state.traps.remove(0);
        drop(state);
        self.host.strike(&self.world, fault, length, &format!(" {point}"));
        sprung.send(()).unwrap_or_default();
    }

    /// Springs a kill that is aimed at this [moment](super::moments). Its name completes "is killed".
    pub(super) fn reach_moment(&self, name: impl FnOnce(&mut Moments) -> Option<String>) {
        if self.host.instance.is_none() || self.ended.is_cancelled() {
            return;
        }
        let mut moments = lock(&self.world.moments);
        let Some(name) = (!moments.traps.is_empty()).then(|| name(&mut moments)).flatten() else {
            return;
        };
        let Some(Trap { fault, length, sprung, .. }) = moments.reach(name.clone()) else { return };
        drop(moments);
        self.host.strike(&self.world, fault, length, &format!(" {name}"));
        sprung.send(()).unwrap_or_default();
    }

    /// Names a moment that does not show its work.
    pub(super) fn with_activity(&self, name: &str) -> String {
        format!("{name}{}", lock(&self.activity))
    }

    /// Runs inside the commit of a transaction of sqlx. Returns whether the process lives to complete it.
    #[cfg(feature = "sqlx09-sqlite")]
    pub(super) fn commits_transaction(&self) -> bool {
        self.reach("inside a transaction");
        self.reach_moment(|_| Some(self.with_activity("inside a transaction")));
        if self.ended.is_cancelled() {
            return false;
        }
        self.world.timeline.transaction(&self.host.name);
        // The process ends before it learns of the commit.
        self.reach("after a transaction");
        self.reach_moment(|_| Some(self.with_activity("after a transaction")));
        true
    }

    pub(super) fn has(&self, trouble: Trouble) -> Option<Instant> {
        self.host.has(trouble, &self.world.env)
    }

    /// Returns whether a [flaky](Trouble::Flaky) fault strikes this operation, and records that.
    pub(super) fn is_struck(&self, fault: Fault, what: &str) -> bool {
        let count = || lock(&self.world.incidents).iter().filter(|it| it.fault == fault).count();
        let is_struck = self.has(Trouble::Flaky(fault)).is_some()
            && self.world.one_in(5)
            && count() < MAX_STRIKES;
        if is_struck {
            self.world.record(fault, &self.host.name, Duration::ZERO, what);
        }
        is_struck
    }
}
