//! The result of a survey. All its text comes from the network, and must be escaped where it is shown.

use std::collections::BTreeMap;

use chrono::{DateTime, Utc};
use postrider_core::Result;
use serde::{Deserialize, Serialize};

use super::names;
use crate::service::{
    LastError, Problem, ProblemKind, Reassignment, Route, RouteKind, ServiceSnapshot, Severity,
};

/// All services on a broker. [`Fleet::survey`](super::Fleet::survey) returns it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Overview {
    /// When the survey ended.
    pub taken_at: DateTime<Utc>,
    /// What needs attention, the most severe first. A problem of several instances, or of a shared outbox, appears once.
    pub problems: Vec<FleetProblem>,
    /// The services by name, including those without an instance.
    pub services: Vec<ServiceOverview>,
    /// The queues that the services consume, by name.
    pub queues: Vec<QueueOverview>,
    /// Which service sends what to which.
    pub edges: Vec<Edge>,
}

impl Overview {
    /// Returns the service with this name.
    #[must_use]
    pub fn service(&self, name: &str) -> Option<&ServiceOverview> {
        self.services.iter().find(|service| service.name == name)
    }

    /// Returns the queue with this name.
    #[must_use]
    pub fn queue(&self, name: &str) -> Option<&QueueOverview> {
        self.queues.iter().find(|queue| queue.name == name)
    }

    /// Keeps what concerns one service, and the problems without a service.
    ///
    /// # Errors
    ///
    /// [`NotFound`](postrider_core::ErrorKind::NotFound), with the names of the known services.
    pub fn only(mut self, service: &str) -> Result<Self> {
        let parts = &names::service(&self, service)?.parts;
        let queues: Vec<_> = parts.iter().flat_map(|part| part.queues.clone()).collect();
        let is_it = |name: &Option<String>| name.as_deref() == Some(service);
        self.services.retain(|it| it.name == service);
        self.queues.retain(|it| queues.contains(&it.name));
        self.problems
            .retain(|it| it.service.is_none() || it.services().any(|name| name == service));
        self.edges.retain(|it| is_it(&it.from) || is_it(&it.to));
        Ok(self)
    }
}

/// A [`Problem`], with where it was found.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct FleetProblem {
    /// `None` for a problem in the store or the broker that belongs to no known service.
    pub service: Option<String>,
    /// The IDs of the instances that report it.
    pub instances: Vec<String>,
    /// How much it affects the service.
    pub severity: Severity,
    /// What is wrong.
    pub kind: ProblemKind,
    /// The name of the affected part, if it concerns only one.
    pub part: Option<String>,
    /// What to repair: the name of a consumed queue or of a projection, or the ID of a saga or task.
    pub subject: Option<String>,
    /// A sentence with the cause.
    pub message: String,
    /// For work that waits for an absent tenant: the move that repairs the problem.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reassignment: Option<Reassignment>,
    /// As in [`Problem`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) names_repair: bool,
    /// The further services that have the problem, because they share an outbox.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub other_services: Vec<String>,
    /// As in [`Problem`].
    #[serde(skip)]
    pub(super) store: Option<String>,
}

impl FleetProblem {
    /// Returns [`service`](Self::service) and [`other_services`](Self::other_services).
    pub fn services(&self) -> impl Iterator<Item = &str> {
        self.service.iter().chain(&self.other_services).map(String::as_str)
    }
    pub(super) fn new(severity: Severity, kind: ProblemKind, message: String) -> Self {
        Self { severity, kind, message, ..Self::default() }
    }

    pub(super) fn of(service: &str, problem: Problem) -> Self {
        let Problem { severity, kind, part, subject, message, reassignment, names_repair, store } =
            problem;
        let service = Some(service.to_owned());
        Self {
            service,
            instances: Vec::new(),
            severity,
            kind,
            part,
            subject,
            message,
            reassignment,
            names_repair,
            other_services: Vec::new(),
            store,
        }
    }
}

/// A service with all its instances.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ServiceOverview {
    /// The name of the service.
    pub name: String,
    /// The severity of its worst problem. `None` if it has none.
    pub severity: Option<Severity>,
    /// The last known time at which an instance ran.
    pub last_seen: DateTime<Utc>,
    /// For how many seconds after that an instance may still have run or been connected. 0 while one answers.
    pub last_seen_margin_seconds: u64,
    /// The instances that have answered, the oldest first.
    pub instances: Vec<ServiceSnapshot>,
    /// The parts of all instances, or else those of the last one.
    pub parts: Vec<PartOverview>,
}

/// A part on all instances of its service.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct PartOverview {
    /// The name, such as `worker send_email`.
    pub name: String,
    /// The worst [state](crate::service::PartSnapshot::state) of its instances, or `down` without an instance.
    pub state: String,
    /// The worst problem of the part, or one that keeps an instance from being ready.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<FleetProblem>,
    /// Whether an operator has paused it.
    pub is_paused: bool,
    /// Whether [`Fleet::pause`](super::Fleet::pause) accepts it.
    pub can_pause: bool,
    /// Why it cannot be paused.
    pub pause_refusal: Option<String>,
    /// The number of instances that have it.
    pub instances: usize,
    /// The names of its queues.
    pub queues: Vec<String>,
    /// The messages for which it has handlers.
    pub handles: Vec<Route>,
    /// The work that waits, if it is known.
    pub backlog: Option<u64>,
    /// The part of the backlog that waits in a store for a [limit](crate::Limit).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub parked_tasks: Option<u64>,
    /// The latest failure on any instance.
    pub last_error: Option<LastError>,
    /// The sums of the counters of its instances. They fall when an instance stops.
    pub counters: BTreeMap<String, u64>,
}

impl PartOverview {
    /// Returns a word for operators: the [state](Self::state), but `consuming` only for a part without a problem.
    #[must_use]
    pub fn condition(&self) -> &str {
        let Some(problem) = self.problem.as_ref().filter(|_| self.state == "consuming") else {
            return &self.state;
        };
        match (problem.severity, problem.kind) {
            (Severity::Down, _) => "not ready",
            (_, ProblemKind::Backlog) => "behind",
            (_, ProblemKind::DeadLetters) => "dead letters",
            (Severity::Notice, _) => "notice",
            (_, ProblemKind::Projection | ProblemKind::Saga | ProblemKind::Schedule) => "failing",
            _ => "degraded",
        }
    }
}

/// A consumed queue. The numbers of the broker are read during the survey, and `None` if they are unknown.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct QueueOverview {
    /// The name of the queue.
    pub name: String,
    /// The service that consumes it; the first one by name if there are several.
    pub service: String,
    /// The part of that service.
    pub part: String,
    /// Messages that wait in the broker.
    pub waiting: Option<u64>,
    /// Its consumers, including those of other programs.
    pub consumers: Option<u32>,
    /// Messages that the instances are handling.
    pub unsettled: u64,
    /// Messages that the instances have received, and that wait for a free handler.
    pub prefetched: u64,
    /// The queue of its dead letters.
    pub dead_letter_queue: Option<String>,
    /// Messages in that queue.
    pub dead_letters: Option<u64>,
    /// The [counters](PartOverview::counters) of its parts. A part with several queues has them on its first one.
    pub counters: BTreeMap<String, u64>,
}

/// A type of message on its way from one service to another.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Edge {
    /// The sending service. `None` if no known service has sent such a message.
    pub from: Option<String>,
    /// The receiving service. `None` if no known service handles the message.
    pub to: Option<String>,
    /// The part of the receiving service.
    pub part: Option<String>,
    /// The pattern.
    pub kind: RouteKind,
    /// The type of the event or task, or the name of the method.
    pub message_type: String,
}
