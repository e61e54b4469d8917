use std::{fmt, sync::Arc, time::Duration};

use postrider_core::{ConnectionState, Error, ErrorKind, Result, Topology, Transport};
use serde::{Deserialize, Serialize};
use tokio::{
    sync::Mutex,
    time::{Instant, sleep, timeout, timeout_at},
};

use super::{
    FleetProblem, Overview,
    answers::{Answers, Surveyor},
    lookups::look_up,
    merge::merge,
    names,
    problems::{self, count},
    store_problems,
};
use crate::{
    message::Naming,
    service::{
        ProblemKind, Severity,
        remote::{
            catalogue::{self, Entries},
            wire::{Entry, Link, MAX_INTERVAL, RETENTION},
        },
    },
    store::Store,
};

/// The first survey on a broker creates replicated queues.
const OPEN_TIMEOUT: Duration = Duration::from_secs(15);

/// Each read of the catalogue hides it from other tools, and adds to the log of its queue.
const CATALOGUE_MAX_AGE: Duration = Duration::from_secs(5);

/// An instance can miss a notice while it reconnects, or find no marker yet on its node.
const NOTICES: u32 = 5;
const NOTICE_INTERVAL: Duration = Duration::from_millis(200);

/// The services on one broker, as an operator sees them.
///
/// Clones share one temporary queue, which the first operation declares, and take turns. The [module](super) has an example.
#[derive(Clone)]
pub struct Fleet {
    link: Link,
    store: Option<Arc<dyn Store>>,
    timeout: Duration,
    needs_whole_names: bool,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    surveyor: Option<Surveyor>,
    /// What has been read or answered so far, so that a service stays listed while another tool reads the catalogue.
    catalogue: Entries,
    read_at: Option<Instant>,
}

/// The result of [`Fleet::pause`] or [`Fleet::resume`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct PauseReport {
    /// The name of the service.
    pub service: String,
    /// The whole name of the part.
    pub part: String,
    /// The known instances that have the part.
    pub instances: usize,
    /// Those that have confirmed the change. The others apply it when they reach the broker again.
    pub confirmed: usize,
    /// The messages that the part was still handling then.
    pub unsettled: u64,
}

impl Fleet {
    /// Creates a fleet with the names of the transport's [`Defaults`](crate::Defaults), without I/O.
    #[must_use]
    pub fn new(transport: &Arc<dyn Transport>) -> Self {
        let (link, timeout) = (Link::new(transport), Duration::from_secs(1));
        Self { link, store: None, timeout, needs_whole_names: false, state: Arc::default() }
    }

    /// Sets the names that the services use.
    #[must_use]
    pub fn naming(mut self, naming: Naming) -> Self {
        (self.link.naming, self.state) = (naming, Arc::default());
        self
    }

    /// Adds the problems that only the store knows, such as those of stopped services. Default: no store.
    #[must_use]
    pub fn store(mut self, store: Arc<dyn Store>) -> Self {
        self.store = Some(store);
        self
    }

    /// Sets how long to wait for the instances, and then for the counts of queues. The store has both times.
    /// Default: 1 second.
    #[must_use]
    pub const fn timeout(mut self, limit: Duration) -> Self {
        self.timeout = limit;
        self
    }

    /// Makes [`pause`](Self::pause) and [`resume`](Self::resume) refuse a piece of a name, with
    /// [`ErrorKind::NotFound`] and the whole name. Use it for names that a person has typed. Default: a piece is accepted.
    #[must_use]
    pub const fn whole_names(mut self) -> Self {
        self.needs_whole_names = true;
        self
    }

    /// Returns the state of all services, as soon as the connected instances have answered. Cancellation safe.
    ///
    /// Silent instances, unreadable answers and a failing store are problems in the overview.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::Unavailable`] if the broker is unreachable.
    /// - [`ErrorKind::Unsupported`] on a broker without temporary queues.
    /// - Errors of [`Transport::declare`], such as a missing permission.
    pub async fn survey(&self) -> Result<Overview> {
        let in_broker = async {
            let (mut overview, found) = self.gather(None).await?;
            look_up(&self.link, &mut overview, self.deadline()).await;
            Ok::<_, Error>((overview, found))
        };
        let in_store = async { Ok(self.survey_store().await) };
        let ((mut overview, mut found), stored) = tokio::try_join!(in_broker, in_store)?;
        found.extend(store_problems::unreported(stored, &overview));
        problems::collect(&mut overview, found);
        Ok(overview)
    }

    /// Returns only the problems in the [store](Self::store), including its outage. This works while the broker is down.
    /// Cancellation safe.
    #[doc(hidden)]
    pub async fn survey_store(&self) -> Vec<FleetProblem> {
        let Some(store) = &self.store else { return Vec::new() };
        store_problems::read(store, &self.link, self.timeout.saturating_mul(2)).await
    }

    /// Pauses a part on all instances of a service, including those that start or reconnect later.
    ///
    /// `part` is its name with or without its kind, or one of its queues. Without [`whole_names`](Self::whole_names), it can
    /// also be a piece of the name that fits no other part. Running handlers finish, and other messages wait in the queue.
    /// Not cancellation safe: instances may notice the pause only when they reconnect. Repeating the call is safe.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::NotFound`] for an unknown service or part, with the known names.
    /// - [`ErrorKind::Invalid`] if `part` fits several parts.
    /// - [`ErrorKind::Unsupported`] for a part that cannot be paused, with the reason.
    /// - The errors of [`survey`](Self::survey).
    pub async fn pause(&self, service: &str, part: &str) -> Result<PauseReport> {
        self.switch(service, part, true).await
    }

    /// Ends the [pause](Self::pause) of a part. Not cancellation safe: instances may notice it some seconds later.
    ///
    /// # Errors
    ///
    /// As [`pause`](Self::pause), but it accepts any part.
    pub async fn resume(&self, service: &str, part: &str) -> Result<PauseReport> {
        self.switch(service, part, false).await
    }

    /// Removes a retired service from the overview, and ends its pauses. Its queues remain. It is listed again when an
    /// instance starts. Not cancellation safe, but repeating the call is.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::NotFound`] for an unknown service, with the known names.
    /// - [`ErrorKind::Invalid`] while an instance answers.
    /// - The errors of [`survey`](Self::survey).
    pub async fn forget(&self, service: &str) -> Result<()> {
        let overview = self.gather_afresh().await?;
        let found = names::service(&overview, service)?;
        if !found.instances.is_empty() {
            let instances = count(found.instances.len() as u64, "running instance");
            let why = format!("the service '{service}' has {instances}; stop it first");
            return Err(Error::new(ErrorKind::Invalid, "forget", why));
        }
        let parts = found.parts.iter().filter(|part| part.can_pause);
        let markers = parts.map(|part| self.link.pause_marker(service, &part.name));
        self.link.transport.remove(&markers.fold(Topology::new(), Topology::queue)).await?;
        let state = &mut *self.state.lock().await;
        let publisher = &*self.open(&mut state.surveyor).await?.publisher;
        let entry = Entry::forgotten(service, self.link.transport.env().timestamp());
        let entry = catalogue::write(&self.link, publisher, entry).await?;
        state.catalogue.0.insert(service.to_owned(), entry);
        Ok(())
    }

    async fn switch(&self, service: &str, part: &str, is_paused: bool) -> Result<PauseReport> {
        let overview = self.gather_afresh().await?;
        let part = names::part(names::service(&overview, service)?, part, self.needs_whole_names)?;
        let marker = Topology::new().queue(self.link.pause_marker(service, &part.name));
        let transport = &self.link.transport;
        if !is_paused {
            transport.remove(&marker).await?;
        } else if let Some(reason) = &part.pause_refusal {
            let why = format!("'{}' cannot be paused: {reason}", part.name);
            return Err(Error::new(ErrorKind::Unsupported, "pause", why));
        } else if transport.capabilities().provisioned {
            let why = "a pause is a queue; connect without `topology=provisioned`, as a user that may create it";
            return Err(Error::new(ErrorKind::Unsupported, "pause", why));
        } else {
            transport.declare(&marker).await?;
        }
        let (service, instances) = (service.to_owned(), part.instances);
        let mut report =
            PauseReport { service, part: part.name.clone(), instances, ..PauseReport::default() };
        for _ in 0..NOTICES {
            let (overview, _problems) = self.gather(Some(&report.service)).await?;
            report.count(&overview, is_paused);
            if report.confirmed == report.instances {
                break;
            }
            sleep(NOTICE_INTERVAL).await;
        }
        Ok(report)
    }

    fn deadline(&self) -> Instant {
        self.link.transport.env().deadline(self.timeout)
    }

    async fn open<'a>(&self, surveyor: &'a mut Option<Surveyor>) -> Result<&'a mut Surveyor> {
        let unavailable = |why: String| Error::new(ErrorKind::Unavailable, "survey", why);
        let health = self.link.transport.health();
        if health.state == ConnectionState::Reconnecting {
            let cause = health.connect_error.unwrap_or_else(|| "it was lost".to_owned());
            return Err(unavailable(format!("there is no connection to the broker: {cause}")));
        }
        let opened = match surveyor.take() {
            Some(opened) => opened,
            None => timeout(OPEN_TIMEOUT, Surveyor::open(&self.link))
                .await
                .map_err(|_| unavailable("the broker did not answer in time".to_owned()))??,
        };
        Ok(surveyor.insert(opened))
    }

    async fn gather_afresh(&self) -> Result<Overview> {
        self.state.lock().await.read_at = None;
        Ok(self.gather(None).await?.0)
    }

    /// Returns what the instances and the catalogue report, and what kept the survey from being complete.
    async fn gather(&self, changed: Option<&str>) -> Result<(Overview, Vec<FleetProblem>)> {
        let State { surveyor: slot, catalogue, read_at } = &mut *self.state.lock().await;
        let surveyor = self.open(slot).await?;
        let (env, deadline) = (self.link.transport.env(), self.deadline());
        let is_fresh = read_at.is_some_and(|time| env.now() - time < CATALOGUE_MAX_AGE);
        // The other half is for reading what other readers leave.
        let patience = env.deadline(self.timeout / 2);
        let reading = async {
            if is_fresh {
                return Ok(Ok(true));
            }
            timeout_at(deadline, catalogue::read(&self.link, catalogue, patience)).await
        };
        let (answers, read) = tokio::join!(surveyor.ask(changed, deadline), reading);
        // The next survey declares everything again.
        let answers = answers.inspect_err(|_| *slot = None)?;
        let mut found = self.gaps(&answers);
        let cause = match read {
            Ok(Ok(true)) => None,
            Ok(Ok(false)) => Some(
                "another program is reading it, or the broker has paused deliveries".to_owned(),
            ),
            Ok(Err(error)) => {
                *slot = slot.take().filter(|_| error.kind() != ErrorKind::NotFound);
                Some(error.to_string())
            }
            Err(_elapsed) => Some("the broker did not answer in time".to_owned()),
        };
        match cause {
            Some(cause) => found.push(notice(format!(
                "stopped services may be missing, because their catalogue was not read: {cause}"
            ))),
            None if !is_fresh => *read_at = Some(env.now()),
            None => {}
        }
        let now = env.timestamp();
        for snapshot in answers.snapshots.values() {
            let known = catalogue.0.get(&snapshot.service);
            let interval =
                known.map_or(MAX_INTERVAL, |it| Duration::from_secs(it.interval_seconds));
            catalogue.add(Entry::of(snapshot.clone(), now, interval));
        }
        catalogue.0.retain(|_, entry| entry.written_at > now - RETENTION);
        Ok((merge(answers.snapshots.into_values(), catalogue, now), found))
    }

    fn gaps(&self, answers: &Answers) -> Vec<FleetProblem> {
        let mut found = Vec::new();
        let degraded = |why| FleetProblem::new(Severity::Degraded, ProblemKind::Broker, why);
        let health = self.link.transport.health();
        let is_incomplete = !answers.is_counted() || answers.silent() > 0;
        if health.state == ConnectionState::Blocked {
            let why = "the broker blocks publishers, so no instance can answer; it lacks memory or disk space";
            found.push(FleetProblem { severity: Severity::Down, ..degraded(why.to_owned()) });
        } else if let Some(cause) = health.obstacle.filter(|_| is_incomplete) {
            let why = format!("instances cannot answer, because {cause}");
            found.push(FleetProblem { severity: Severity::Down, ..degraded(why) });
        } else if !answers.is_counted() {
            found.push(degraded("the broker did not count the instances in time".to_owned()));
        } else if answers.silent() > 0 {
            let silent = count(answers.silent() as u64, "connected instance");
            found.push(degraded(format!("{silent} did not answer within {:?}", self.timeout)));
        }
        if let Some(reason) = answers.unreadable.first() {
            let answers = count(answers.unreadable.len() as u64, "answer");
            found.push(notice(format!("{answers} could not be read: {reason}")));
        }
        found
    }
}

fn notice(message: String) -> FleetProblem {
    FleetProblem::new(Severity::Notice, ProblemKind::Broker, message)
}

impl PauseReport {
    fn count(&mut self, overview: &Overview, is_paused: bool) {
        let instances = overview.service(&self.service).into_iter().flat_map(|it| &it.instances);
        let parts: Vec<_> = instances
            .filter_map(|it| it.parts.iter().find(|part| part.name == self.part))
            .collect();
        let queues = parts.iter().flat_map(|part| &part.queues);
        self.unsettled = queues.map(|queue| queue.unsettled).fold(0, u64::saturating_add);
        self.instances = self.instances.max(parts.len());
        self.confirmed = parts.iter().filter(|part| part.is_paused == is_paused).count();
    }
}

impl fmt::Debug for Fleet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Fleet").field("broker", &self.link.transport.url()).finish_non_exhaustive()
    }
}
