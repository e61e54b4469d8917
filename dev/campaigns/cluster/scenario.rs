//! Runs the workload while nodes fail, over several protocols at once.

use std::time::Duration;

use futures_util::future::join_all;
use postrider::core::Env;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::{
    checker::{History, Limits, Report, check},
    client::Pace,
    deployment::Deployment,
    nodes::{DEFAULT_TICK_SECONDS, HEARTBEAT_SECONDS, VirtualHost, brokers, set_tick_seconds},
    record::{Fact, Outage, save, save_text},
};

/// For everything that has no limit of its own.
pub(crate) const PATIENCE: Duration = Duration::from_secs(240);

/// Trouble that the return of a node causes needs some time to show.
const AFTERMATH: Duration = Duration::from_secs(4);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    Kill,
    Drain,
    Freeze,
    Partition,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Scenario {
    pub(crate) name: &'static str,
    fault: Fault,
    /// They fail one after the other. The first one has all queues, instance 0 and client 0.
    nodes: &'static [usize],
}

pub(crate) const SCENARIOS: [Scenario; 6] = [
    Scenario { name: "kill-1", fault: Fault::Kill, nodes: &[1] },
    Scenario { name: "kill-2", fault: Fault::Kill, nodes: &[2] },
    Scenario { name: "kill-3", fault: Fault::Kill, nodes: &[3] },
    Scenario { name: "rolling-restart", fault: Fault::Drain, nodes: &[1, 2, 3] },
    Scenario { name: "freeze", fault: Fault::Freeze, nodes: &[2] },
    Scenario { name: "partition", fault: Fault::Partition, nodes: &[3] },
];

#[derive(Debug, Clone)]
pub(crate) struct Settings {
    pub(crate) schemes: Vec<String>,
    /// With time limits, the full pace and a short heartbeat, which all need a machine that is not busy.
    pub(crate) is_timed: bool,
    pub(crate) tick_seconds: u64,
    pub(crate) plants_loss: bool,
}

struct Run {
    start: Instant,
    hosts: Vec<VirtualHost>,
    deployments: Vec<Deployment>,
    options: String,
}

impl Scenario {
    /// Returns a report for each protocol.
    pub(crate) async fn run(self, settings: &Settings) -> Vec<Report> {
        let limits = match self.fault {
            _ if !settings.is_timed => Limits::UNTIMED,
            Fault::Drain => Limits::DRAIN,
            Fault::Kill => Limits::OUTAGE,
            Fault::Freeze | Fault::Partition => Limits::SILENCE,
        };
        // An outage ends when all have recovered, or when the limits have clearly passed.
        let patience = PATIENCE.min(limits.without_work.saturating_mul(2));
        if self.fault.is_silent() {
            set_tick_seconds(settings.tick_seconds).await;
        }
        let mut run = Run::start(self.nodes[0], settings).await;
        let unrecovered = run.recover(run.now(), PATIENCE).await;
        assert!(unrecovered.is_empty(), "no results before the first fault: {unrecovered:?}");
        if settings.plants_loss {
            join_all(run.deployments.iter().map(Deployment::plant_loss)).await;
        }

        let mut outages = Vec::new();
        for &node in self.nodes {
            // Otherwise the last outage would measure how fast two cores reconnect five instances.
            if !outages.is_empty() {
                let stopping = join_all(run.deployments.iter().map(Deployment::stop_last_instance));
                timeout(PATIENCE, stopping).await.expect("the instance stops");
                sleep(AFTERMATH).await;
                run.recover(run.now(), patience).await;
            }
            outages.push(run.outage(self.fault, node, patience).await);
            sleep(AFTERMATH).await;
            run.recover(run.now(), patience).await;
        }
        let end = run.now();
        let planted = usize::from(settings.plants_loss);
        let records =
            join_all(run.deployments.iter().map(|each| each.settle(planted, PATIENCE))).await;
        let reports: Vec<_> =
            records.iter().map(|record| check(record, &outages, end, limits)).collect();
        for (host, report) in run.hosts.iter().zip(&reports) {
            if !report.violations.is_empty() {
                save_text(
                    &format!("{}-{}-consumers", self.name, host.scheme),
                    &host.consumers().await,
                );
            }
        }
        run.finish(self.name, &outages, &records).await;
        if self.fault.is_silent() {
            set_tick_seconds(DEFAULT_TICK_SECONDS).await;
        }
        reports
    }
}

impl Fault {
    /// Whether only missing heartbeats reveal it.
    const fn is_silent(self) -> bool {
        matches!(self, Self::Freeze | Self::Partition)
    }
}

impl Run {
    async fn start(node: usize, settings: &Settings) -> Self {
        let start = Env::system().now();
        let options = if settings.is_timed {
            format!("?heartbeat={HEARTBEAT_SECONDS}")
        } else {
            String::new()
        };
        let hosts = join_all(settings.schemes.iter().map(|each| VirtualHost::create(each))).await;
        let urls = |host: &VirtualHost| [0, 1, 2].map(|next| host.url(node + next, &options));
        let pace = if settings.is_timed { Pace::FULL } else { Pace::LIGHT };
        let deployments =
            join_all(hosts.iter().map(|host| Deployment::start(start, urls(host), pace)));
        let deployments = timeout(PATIENCE, deployments).await.expect("the instances start");
        Self { start, hosts, deployments, options }
    }

    fn now(&self) -> Duration {
        Env::system().now() - self.start
    }

    async fn command(&self, arguments: &[&str]) {
        for deployment in &self.deployments {
            deployment.recorder.add(Fact::Note(format!("brokers {}", arguments.join(" "))));
        }
        brokers(arguments).await;
    }

    async fn outage(&mut self, fault: Fault, node: usize, patience: Duration) -> Outage {
        if fault != Fault::Drain {
            let holding = join_all(self.deployments.iter().map(Deployment::hold_a_key));
            timeout(PATIENCE, holding).await.expect("instance 0 is the active consumer");
        }
        let (which, begin) = (&*format!("--node={node}"), self.now());
        let mut detected = begin;
        match fault {
            Fault::Kill => self.command(&["kill", which]).await,
            Fault::Drain => {
                // It returns when the queues have new leaders. After split votes, that takes the broker up to 10 seconds.
                self.command(&["drain", which]).await;
                detected = self.now();
                self.command(&["stop", which]).await;
            }
            Fault::Freeze => self.command(&["freeze", which, "--until-detected"]).await,
            Fault::Partition => self.command(&["partition", which, "--until-detected"]).await,
        }
        let complete = self.now();
        // The heartbeat of the clients is shorter than that of the nodes.
        let detected = if fault.is_silent() { complete } else { detected };
        for (deployment, host) in self.deployments.iter_mut().zip(&self.hosts) {
            deployment.add_instance(host.url(node, &self.options));
        }
        self.recover(complete, patience).await;
        let end = self.now();
        self.deployments.iter().for_each(Deployment::release_keys);
        match fault {
            Fault::Kill | Fault::Drain => self.command(&["start", which]).await,
            Fault::Freeze => self.command(&["thaw", which]).await,
            Fault::Partition => self.command(&["heal"]).await,
        }
        Outage { begin, detected, complete, end }
    }

    /// Waits until everything has a result for a message sent after `from`. Returns what has none in time.
    async fn recover(&self, from: Duration, patience: Duration) -> Vec<String> {
        let deadline = self.now() + patience;
        loop {
            sleep(Duration::from_secs(1)).await;
            let now = self.now();
            let of =
                |each: &Deployment| History::new(&each.recorder.facts()).unrecovered(from, now);
            let unrecovered: Vec<_> = self.deployments.iter().flat_map(of).collect();
            let is_hopeless = || self.deployments.iter().any(Deployment::has_failed_to_start);
            if unrecovered.is_empty() || now > deadline || is_hopeless() {
                return unrecovered;
            }
        }
    }

    /// Saves the records, and deletes the virtual hosts.
    async fn finish(self, name: &str, outages: &[Outage], records: &[Vec<(Duration, Fact)>]) {
        join_all(self.deployments.into_iter().map(Deployment::close)).await;
        for (host, record) in self.hosts.iter().zip(records) {
            save(&format!("{name}-{}", host.scheme), outages, record);
        }
        join_all(self.hosts.into_iter().map(VirtualHost::delete)).await;
    }
}
