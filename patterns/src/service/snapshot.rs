//! The serialisable description of a running service.
//!
//! Instances of different versions read each other's snapshots, so every field has a default, and unknown values become
//! `Unknown`.

use std::collections::BTreeMap;

use chrono::{DateTime, Utc};
use serde::{Deserialize, Serialize};

use super::Reassignment;
use crate::message::Route;

/// What one instance of a service does, and how it is doing. [`ServiceMonitor::snapshot`](super::ServiceMonitor::snapshot)
/// returns it.
///
/// An unknown number is `None`, or `null` in JSON. That happens right after the start, during an outage, and when the broker gives
/// no message counts.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ServiceSnapshot {
    /// The [version](Self::VERSION) of the format.
    pub version: u32,
    /// The name of the service.
    pub service: String,
    /// The ID of the instance, which is new after each start.
    pub instance: String,
    /// The name of the machine.
    pub host: String,
    /// When the instance started.
    pub started_at: DateTime<Utc>,
    /// When the snapshot was taken, by the clock of the instance.
    pub taken_at: DateTime<Utc>,
    /// `running`, `draining` or `stopped`.
    pub phase: String,
    /// Whether the instance works without a restart.
    pub live: bool,
    /// Whether the instance can handle messages.
    pub ready: bool,
    /// What needs attention, the most severe first.
    pub problems: Vec<Problem>,
    /// The parts, in the order of their start.
    pub parts: Vec<PartSnapshot>,
    /// The messages that the instance has sent since its start, or has announced that it sends.
    ///
    /// It has at most 512 routes, and no replies. At most 64 of the routes belong to routers and other untyped messages. Services
    /// that share a connection have the same routes. A message from the outbox appears in the service that stored it, even if
    /// another service relays it.
    pub sends: Vec<Route>,
    /// The outbox of the service's stores. `None` without a store, and until it has been read.
    ///
    /// It covers only the service's tenant.
    pub outbox: Option<OutboxSnapshot>,
}

impl ServiceSnapshot {
    /// The current version of the format. New fields do not change it.
    pub const VERSION: u32 = 1;
}

/// A part of a service.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct PartSnapshot {
    /// The name, such as `worker send_email`. Its first word is the kind of the part.
    pub name: String,
    /// `consuming`, `held`, `stalled`, `paused` or `ended`, as [`PartState`](super::PartState).
    pub state: String,
    /// The messages for which the part has handlers.
    pub handles: Vec<Route>,
    /// The queues that the part consumes.
    pub queues: Vec<QueueSnapshot>,
    /// The queues, exchanges and bindings that the part declares, such as `queue 'send_email'`.
    pub declares: Vec<String>,
    /// The latest failure, even if the part has succeeded since.
    ///
    /// It is cut to 1,000 bytes. Rejected calls and rejected saga steps are left out.
    pub last_error: Option<LastError>,
    /// The error of the latest message that this instance has dead-lettered.
    pub last_dead_letter: Option<LastError>,
    /// The work that waits: messages in queues or the outbox, parked tasks, unfinished sagas, or events that a projection has
    /// not handled. All instances share it. `None` if it is unknown.
    pub backlog: Option<u64>,
    /// For a projection, the number of positions between its checkpoint and the newest event.
    pub projection_lag: Option<u64>,
    /// For sagas, the number of stuck ones in the store.
    pub stuck_sagas: Option<u64>,
    /// The tasks of all instances that wait for a [limit](crate::Limit) of this worker, up to 15 seconds ago.
    ///
    /// With very many parked tasks, that interval grows to at most ten minutes, and an idle instance can show an older count. The
    /// same holds for the gauge `postrider.parked.tasks`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parked_tasks: Option<u64>,
    /// The fields of [`RunStats`](crate::RunStats) since the start of the instance, by their names.
    pub counters: BTreeMap<String, u64>,
    /// Whether an operator has [paused](crate::operations::Fleet::pause) the part.
    pub is_paused: bool,
    /// Why the part cannot be paused.
    pub pause_refusal: Option<String>,
    /// The 20 messages that its handlers have had for the longest time, the oldest first.
    pub running: Vec<RunningMessage>,
    /// The number of all messages in its handlers. `None` if the instance does not report them.
    pub running_count: Option<u64>,
}

/// A task, event or request that a handler or its middleware has now.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct RunningMessage {
    /// The message ID, or else the correlation ID.
    pub id: Option<String>,
    /// The type of the message, or else its routing key.
    pub message_type: String,
    /// The attempt, from 1.
    pub attempt: u32,
    /// The milliseconds from the start of this attempt until the snapshot.
    pub age_ms: u64,
}

/// A queue that a part consumes. The numbers of the broker are some seconds old, and `None` if they are unknown.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct QueueSnapshot {
    /// The name of the queue.
    pub name: String,
    /// Messages that wait in the broker.
    ///
    /// Prefetched messages, delayed messages and those that wait for a retry are left out.
    pub waiting: Option<u64>,
    /// Messages that this instance is handling. The first partition of an ordered subscription counts those of all.
    pub unsettled: u64,
    /// Messages that this instance has received, and that wait for a free handler.
    pub prefetched: u64,
    /// The queue of its dead letters.
    pub dead_letter_queue: Option<String>,
    /// Messages in that queue.
    pub dead_letters: Option<u64>,
    /// When this instance last noticed that messages had left the dead-letter queue, for example by a redrive. A
    /// [dead letter](PartSnapshot::last_dead_letter) from before that time may be gone.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dead_letters_removed_at: Option<DateTime<Utc>>,
    /// The dead letters that this instance has written since it has counted the queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) uncounted_dead_letters: Option<u64>,
}

/// The messages in an outbox. The numbers are some seconds old, and all instances share them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct OutboxSnapshot {
    /// Messages that wait for a relay.
    pub waiting: u64,
    /// How long the oldest of them has waited at least, in seconds. 0 if none waits.
    pub oldest_age_seconds: u64,
    /// Messages that a relay has [set aside](crate::outbox::UnpublishedMessage).
    pub unpublished: u64,
}

/// The latest failure of a part.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct LastError {
    /// When it happened.
    pub at: DateTime<Utc>,
    /// The error, with its code. It can contain text of messages.
    pub message: String,
}

/// Something that needs the attention of an operator.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Problem {
    /// How much it affects the service.
    pub severity: Severity,
    /// What is wrong.
    pub kind: ProblemKind,
    /// The name of the affected part, if it concerns only one.
    pub part: Option<String>,
    /// What to repair: the name of a queue, projection or schedule, or the ID of a saga or task.
    pub subject: Option<String>,
    /// A sentence with the cause. It can contain text of messages.
    pub message: String,
    /// For work that waits for an absent tenant: the move that repairs the problem.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reassignment: Option<Reassignment>,
    /// Whether the message names the repair, which is not the usual one of its kind.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) names_repair: bool,
    /// For a problem of an outbox: a name that is the same in all services with its store.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) store: Option<String>,
}

impl Problem {
    pub(crate) const fn new(severity: Severity, kind: ProblemKind, message: String) -> Self {
        Self {
            severity,
            kind,
            part: None,
            subject: None,
            message,
            reassignment: None,
            names_repair: false,
            store: None,
        }
    }

    pub(crate) fn of_part(mut self, part: &str) -> Self {
        self.part = Some(part.to_owned());
        self
    }

    pub(crate) fn about(mut self, subject: &str) -> Self {
        self.subject = Some(subject.to_owned());
        self
    }
}

/// How much a [`Problem`] affects a service. The most severe sorts first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Severity {
    /// The service is not ready.
    Down,
    /// Some work makes no progress or is late, but the service is ready.
    Degraded,
    /// The service works, but something waits for an operator.
    #[default]
    #[serde(other)]
    Notice,
}

/// The kind of a [`Problem`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ProblemKind {
    /// No instance of the service answers.
    NoInstance,
    /// The broker is unreachable, blocks publishers, or waits for a lock.
    Broker,
    /// The store is unreachable, refuses changes, or has another time than the instance. Or background work on it keeps failing.
    Store,
    /// A queue, exchange or consumer is missing.
    Missing,
    /// A part has ended, is stalled, cannot store a dead letter, or receives messages that it does not know.
    Part,
    /// A projection fails at an event, stands still, or has missed events.
    Projection,
    /// A saga is stuck, or one of its steps keeps failing.
    Saga,
    /// Messages stay in the outbox, or could not be published.
    Outbox,
    /// Messages wait for a long time in a queue, or for a limit.
    Backlog,
    /// A queue has dead letters.
    DeadLetters,
    /// An operator has paused a part.
    Paused,
    /// A schedule fails or does not run, or instances define it differently.
    Schedule,
    /// An instance has rejected the newest value of a setting.
    Setting,
    /// A kept command holds up the later ones of its entity, or no relay publishes them.
    Entity,
    /// A kind of a later version.
    #[default]
    #[serde(other)]
    Unknown,
}
