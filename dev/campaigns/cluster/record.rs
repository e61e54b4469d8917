//! What happened in a run, as the input of the checker.

use std::{
    fmt::Write,
    fs,
    sync::{Arc, Mutex},
    time::Duration,
};

use postrider::core::Env;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Pattern {
    Calls,
    Gather,
    StreamedReplies,
    Commands,
    Queries,
    DurableEvents,
    OrderedEvents,
    EphemeralEvents,
    Tasks,
    DelayedTasks,
    Retries,
    DeadLetters,
    Cancellation,
    Routing,
    Streams,
    Discovery,
    Configuration,
    Outbox,
    Sagas,
    EventSourcing,
}

impl Pattern {
    pub(crate) const ALL: [Self; 20] = [
        Self::Calls,
        Self::Gather,
        Self::StreamedReplies,
        Self::Commands,
        Self::Queries,
        Self::DurableEvents,
        Self::OrderedEvents,
        Self::EphemeralEvents,
        Self::Tasks,
        Self::DelayedTasks,
        Self::Retries,
        Self::DeadLetters,
        Self::Cancellation,
        Self::Routing,
        Self::Streams,
        Self::Discovery,
        Self::Configuration,
        Self::Outbox,
        Self::Sagas,
        Self::EventSourcing,
    ];

    /// Whether each instance receives each message.
    pub(crate) const fn is_broadcast(self) -> bool {
        matches!(self, Self::Gather | Self::EphemeralEvents | Self::Discovery | Self::Configuration)
    }

    /// Whether the messages of a client must arrive in order. The client then sends one at a time.
    pub(crate) const fn is_ordered(self) -> bool {
        matches!(self, Self::OrderedEvents | Self::Outbox | Self::Configuration)
    }
}

pub(crate) const CLIENTS: [u8; 2] = [0, 1];

/// The number of a service instance.
pub(crate) type Instance = u8;

/// Each client numbers its messages of each pattern from 1. The client is also their key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Id {
    pub(crate) pattern: Pattern,
    pub(crate) client: u8,
    pub(crate) number: u32,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Fact {
    Sent(Id),
    /// The client has the broker's confirm, or the right reply.
    Accepted(Id),
    Failed(Id, String),
    Handled(Id, Instance),
    /// The handler of an ordered event has started.
    Entered(Id, Instance),
    /// It has returned or was cancelled.
    Left(Id, Instance),
    Starting(Instance),
    StartFailed(Instance, String),
    Stopping(Instance),
    Ready(Instance, bool),
    Disconnected(Instance),
    /// Only for readers of the record.
    Note(String),
}

/// The facts in the order of their times, which count from the start of the run.
pub(crate) type Record = [(Duration, Fact)];

/// Collects the facts of all clients and instances on one virtual host.
#[derive(Debug, Clone)]
pub(crate) struct Recorder {
    start: Instant,
    facts: Arc<Mutex<Vec<(Duration, Fact)>>>,
}

impl Recorder {
    pub(crate) fn new(start: Instant) -> Self {
        Self { start, facts: Arc::default() }
    }

    pub(crate) fn add(&self, fact: Fact) {
        let mut facts = self.facts.lock().unwrap();
        facts.push((Env::system().now() - self.start, fact));
    }

    pub(crate) fn has(&self, matches: impl Fn(&Fact) -> bool) -> bool {
        self.facts.lock().unwrap().iter().any(|(_, fact)| matches(fact))
    }

    pub(crate) fn facts(&self) -> Vec<(Duration, Fact)> {
        self.facts.lock().unwrap().clone()
    }
}

/// The time in which a node was not available.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Outage {
    pub(crate) begin: Duration,
    /// When the broker and the clients could know of it, or a drain was complete. Time before that does not count towards the limits.
    pub(crate) detected: Duration,
    /// When the node was certainly gone.
    pub(crate) complete: Duration,
    /// When the node was told to return.
    pub(crate) end: Duration,
}

/// Where the records are kept, to find the cause of a violation.
pub(crate) const FOLDER: &str = env!("CARGO_TARGET_TMPDIR");

pub(crate) fn save(name: &str, outages: &[Outage], record: &Record) {
    let mut text = format!("{outages:.2?}\n");
    for (time, fact) in record {
        writeln!(text, "{:.2} {fact:?}", time.as_secs_f64()).unwrap();
    }
    save_text(name, &text);
}

pub(crate) fn save_text(name: &str, text: &str) {
    fs::create_dir_all(FOLDER).unwrap();
    fs::write(format!("{FOLDER}/cluster-{name}.txt"), text).unwrap();
}
