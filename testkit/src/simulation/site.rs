//! The processes of a scenario.

use std::{
    fmt::Display,
    mem,
    sync::{Arc, Mutex},
    time::Duration,
};

use postrider_core::{Env, Transport};
use postrider_patterns::{RunningService, Store, store::InMemoryStore};
use postrider_transport_inmemory::{Broker, InMemory};
use tokio::{
    sync::Semaphore,
    task::JoinSet,
    time::{sleep, sleep_until},
};
use tokio_util::sync::CancellationToken;

use super::{
    Incident, Simulation,
    fault::Planned,
    inject::Injector,
    link::{Host, Link, Trouble, World},
    store::StoreLink,
    timeline::Timeline,
    transport::BrokerLink,
};
#[cfg(feature = "sqlx09-sqlite")]
use crate::sqlite::Database;
use crate::{hooks::HookedStore, lock};

#[cfg(feature = "sqlx09-sqlite")]
const NO_FILE: &str = "the simulation has no file; call `with_sqlite` first";

/// The time in which accepted work ends, or is named as a problem.
const SETTLING_TIME: Duration = Duration::from_secs(120);

/// A process that ignores its stop is killed after this time.
const GRACE_PERIOD: Duration = Duration::from_secs(40);

const RESTART_PAUSE: Duration = Duration::from_millis(500);

/// In milliseconds.
const LATENCIES: [u64; 4] = [1, 2, 5, 20];

/// The broker, the store and the processes of one seed.
#[derive(Debug)]
pub struct Site {
    seed: u64,
    duration: Duration,
    world: Arc<World>,
    /// Also runs the timers of the broker while all processes are dead.
    observer: Arc<dyn Transport>,
    faults: Mutex<JoinSet<()>>,
}

/// One run of a program, with its own connections. Create its client with
/// `Postrider::new(process.transport()).with_store(process.store())`.
#[derive(Debug, Clone)]
pub struct Process {
    link: Arc<Link>,
    transport: Arc<dyn Transport>,
    store: Arc<dyn Store>,
    is_new_release: bool,
    #[cfg(feature = "sqlx09-sqlite")]
    pool: Option<sqlx::SqlitePool>,
}

impl Site {
    #[cfg_attr(not(feature = "sqlx09-sqlite"), allow(clippy::unused_async))]
    pub(super) async fn new(seed: u64, simulation: &Simulation, timeline: &Arc<Timeline>) -> Self {
        let (env, chance) = (Env::simulated(seed), Env::simulated(!seed));
        let world = World {
            broker: Broker::new(env.clone()),
            store: Arc::new(InMemoryStore::new(env.clone())),
            latency: LATENCIES[chance.random() as usize % LATENCIES.len()],
            timeline: Arc::clone(timeline),
            hosts: Mutex::default(),
            incidents: Mutex::default(),
            moments: Mutex::default(),
            #[cfg(feature = "sqlx09-sqlite")]
            database: None,
            env,
            chance,
        };
        #[cfg(feature = "sqlx09-sqlite")]
        let world = if simulation.has_file {
            let database = Database::open(&world.env).await;
            World { store: Arc::clone(&database.store), database: Some(database), ..world }
        } else {
            world
        };
        let duration = simulation.duration;
        let observer = Arc::new(InMemory::connect_to(&world.broker).expect("a running broker"));
        Self { seed, duration, world: Arc::new(world), observer, faults: Mutex::default() }
    }

    pub(super) fn inject(&self, faults: &[Planned]) {
        let injector = Injector::new(&self.world, &self.observer, self.duration);
        *lock(&self.faults) = faults.iter().map(|it| injector.clone().run(*it)).collect();
    }

    /// The seed, for example to choose a workload.
    #[must_use]
    pub const fn seed(&self) -> u64 {
        self.seed
    }

    /// The virtual time since the start of the scenario.
    #[must_use]
    pub fn elapsed(&self) -> Duration {
        self.world.timeline.elapsed()
    }

    /// A connection for your checks. Only an outage of the broker affects it.
    #[must_use]
    pub const fn transport(&self) -> &Arc<dyn Transport> {
        &self.observer
    }

    /// The store without any faults, for your checks.
    #[must_use]
    pub fn store(&self) -> &Arc<dyn Store> {
        &self.world.store
    }

    /// A pool without any faults, to create and check your tables. Requires the feature `sqlx09-sqlite`.
    ///
    /// # Panics
    ///
    /// Without [`Simulation::with_sqlite`].
    #[cfg(feature = "sqlx09-sqlite")]
    #[must_use]
    pub fn pool(&self) -> &sqlx::SqlitePool {
        &self.world.database.as_ref().expect(NO_FILE).pool
    }

    /// The faults that have happened so far.
    #[must_use]
    pub fn incidents(&self) -> Vec<Incident> {
        lock(&self.world.incidents).clone()
    }

    /// Runs `count` instances of a service, named `{name}-1` and so on, and waits until each has started. `start` runs
    /// again after each kill and deploy, and if a fault makes it fail.
    ///
    /// A kill drops the service, but not the tasks that your code has spawned. Their calls of the broker and the store never return.
    ///
    /// # Panics
    ///
    /// If `start` fails before any fault.
    pub async fn services<F, E>(
        &self,
        name: &str,
        count: usize,
        start: impl Fn(Process) -> F + Send + Sync + 'static,
    ) where
        F: Future<Output = Result<RunningService, E>> + Send + 'static,
        E: Display,
    {
        let start = Arc::new(start);
        let mut first_starts = Vec::new();
        for host in self.add_hosts(name, count) {
            let (start, started) = (Arc::clone(&start), Arc::new(Semaphore::new(0)));
            first_starts.push(Arc::clone(&started));
            let main = move |process: Process| {
                let (starting, started) = (start(process.clone()), Arc::clone(&started));
                async move {
                    let service = starting.await.map_err(|error| format!("{error:#}"));
                    started.close();
                    let Link { world, host, .. } = &*process.link;
                    match service {
                        Ok(service) => drop(service.run_until(process.stopped()).await),
                        Err(error) => {
                            let has_cause = !lock(&world.incidents).is_empty();
                            assert!(has_cause, "{} cannot start: {error}", host.name);
                            world.timeline.note(&host.name, format!("cannot start: {error}"));
                        }
                    }
                }
            };
            tokio::spawn(supervise(Arc::clone(&self.world), host, main, true));
        }
        for started in first_starts {
            let _closed = started.acquire().await;
        }
    }

    /// Runs `count` instances of any program, as [`services`](Self::services) does. `main` runs again after each kill and deploy,
    /// unless it has returned before. It should return when it is [stopped](Process::stopped).
    pub fn processes<F>(
        &self,
        name: &str,
        count: usize,
        main: impl Fn(Process) -> F + Send + Sync + 'static,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        let main = Arc::new(main);
        for host in self.add_hosts(name, count) {
            let main = Arc::clone(&main);
            tokio::spawn(supervise(Arc::clone(&self.world), host, move |it| main(it), false));
        }
    }

    /// Returns connections for the scenario itself. They meet all faults but kills and deploys.
    pub async fn client(&self, name: &str) -> Process {
        let host = Host::new(name.to_owned(), None);
        lock(&self.world.hosts).push(Arc::clone(&host));
        Process::connect(&self.world, &host).await
    }

    fn add_hosts(&self, name: &str, count: usize) -> Vec<Arc<Host>> {
        let host = |index| Host::new(format!("{name}-{}", index + 1), Some((index, count)));
        let hosts: Vec<_> = (0..count).map(host).collect();
        lock(&self.world.hosts).extend(hosts.iter().cloned());
        hosts
    }

    /// Waits for the [duration](super::Simulation::duration) of the faults, and until all of them have ended. Instances stay in
    /// the release that their last deploy has given them. Not cancellation safe.
    pub async fn end_faults(&self) {
        sleep(self.duration.saturating_sub(self.elapsed())).await;
        let faults = mem::take(&mut *lock(&self.faults));
        faults.join_all().await;
        self.world.timeline.note("", "the faults have ended".to_owned());
    }

    /// Waits for the [end of the faults](Self::end_faults), and then for two minutes, in which the services catch up.
    pub async fn settle(&self) {
        self.end_faults().await;
        sleep(SETTLING_TIME).await;
    }
}

impl Process {
    async fn connect(world: &Arc<World>, host: &Arc<Host>) -> Self {
        let connection = loop {
            let has = |trouble| host.has(trouble, &world.env);
            if let Some(end) = has(Trouble::Dead).or(has(Trouble::Disconnected)) {
                sleep_until(end).await;
            } else if let Ok(connection) = InMemory::connect_to(&world.broker) {
                break connection;
            } else {
                sleep(RESTART_PAUSE).await;
            }
        };
        let link = Arc::new(Link {
            world: Arc::clone(world),
            host: Arc::clone(host),
            connection,
            stop: CancellationToken::new(),
            ended: CancellationToken::new(),
            subscribers: postrider_patterns::store::Subscribers::default(),
            activity: Mutex::default(),
        });
        host.state().link = Arc::downgrade(&link);
        let is_new_release = host.state().is_new_release;
        let (clock, own) = (world.env.clone(), Arc::clone(host));
        let env = world.env.with_clock(move || Some(clock.timestamp() + own.state().clock_error));
        Self {
            transport: Arc::new(BrokerLink { link: Arc::clone(&link), env }),
            store: HookedStore::new(&world.store, StoreLink(Arc::clone(&link))),
            #[cfg(feature = "sqlx09-sqlite")]
            pool: Self::open_pool(&link).await,
            is_new_release,
            link,
        }
    }

    #[cfg(feature = "sqlx09-sqlite")]
    async fn open_pool(link: &Arc<Link>) -> Option<sqlx::SqlitePool> {
        let (own, ended) = (Arc::downgrade(link), link.ended.clone());
        let may_commit = move || own.upgrade().is_some_and(|it| it.commits_transaction());
        let pool = link.world.database.as_ref()?.pool(may_commit).await;
        // The task keeps the link for as long as the process lives, also if its code keeps only the pool.
        let (closing, link) = (pool.clone(), Arc::clone(link));
        tokio::spawn(async move {
            ended.cancelled().await;
            drop(link);
            closing.close().await;
        });
        Some(pool)
    }

    /// Its pool with four connections to the file of the store. A kill rolls back its open transactions. Requires the feature
    /// `sqlx09-sqlite`.
    ///
    /// # Panics
    ///
    /// Without [`Simulation::with_sqlite`].
    #[cfg(feature = "sqlx09-sqlite")]
    #[must_use]
    pub const fn pool(&self) -> &sqlx::SqlitePool {
        self.pool.as_ref().expect(NO_FILE)
    }

    /// Its name in the timeline, which a restart keeps.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.link.host.name
    }

    /// Its connection to the broker. The [`Env`] of this transport has the clock of the process.
    #[must_use]
    pub const fn transport(&self) -> &Arc<dyn Transport> {
        &self.transport
    }

    /// Its connection to the store.
    #[must_use]
    pub const fn store(&self) -> &Arc<dyn Store> {
        &self.store
    }

    /// Whether a [deploy](super::Fault::Deploy) has started it. Choose the handlers and messages of your next release by this.
    #[must_use]
    pub const fn is_new_release(&self) -> bool {
        self.is_new_release
    }

    /// Waits until a deploy asks the process to stop, as SIGTERM does. It is killed 40 seconds later. Cancellation safe.
    pub async fn stopped(&self) {
        self.link.stop.cancelled().await;
    }
}

/// Restarts the process of a host, as an orchestrator does.
async fn supervise<F: Future<Output = ()>>(
    world: Arc<World>,
    host: Arc<Host>,
    main: impl Fn(Process) -> F,
    is_service: bool,
) {
    loop {
        let process = Process::connect(&world, &host).await;
        let link = Arc::clone(&process.link);
        world.timeline.note_start(&host.name, process.is_new_release);
        let overdue = async {
            link.stop.cancelled().await;
            sleep(GRACE_PERIOD).await;
        };
        let has_returned = tokio::select! {
            biased;
            () = link.ended.cancelled() => false,
            () = overdue => false,
            () = main(process) => true,
        };
        link.end();
        if has_returned && !link.stop.is_cancelled() {
            if !is_service {
                return;
            }
            sleep(RESTART_PAUSE).await;
        }
    }
}
