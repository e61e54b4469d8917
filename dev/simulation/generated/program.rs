//! The program of a saga, as data.

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Program {
    pub(super) body: Node,
    /// Whether the function returns an error after its body.
    pub(super) fails: bool,
    /// Work and children, one after the other. If there are none, the saga has no pivot.
    pub(super) after_pivot: Vec<Node>,
    pub(super) next_run: Option<Box<Self>>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum Node {
    Work(Work),
    Child {
        program: Box<Program>,
        has_undo: bool,
    },
    Wait(Channel),
    /// In milliseconds.
    Sleep(u64),
    Sequence(Vec<Self>),
    Join(Vec<Self>),
    Race(Vec<Self>),
    Loop(usize, Box<Self>),
    /// An attempt. The function handles its error.
    Tolerate(Box<Self>),
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Work {
    pub(super) kind: Kind,
    pub(super) millis: u64,
    pub(super) has_undo: bool,
    pub(super) flaw: Option<Flaw>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Kind {
    Call,
    Local,
    Task,
    /// To another saga, which does the work.
    Signal,
}

/// How a handler behaves until an operator repairs it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Flaw {
    Rejects,
    /// It fails for good after its effect.
    Breaks,
    /// Only its first attempt fails.
    Stumbles,
    /// It also ignores a cancellation.
    Hangs,
}

/// Where inputs come from. Events have a key, and signals a type.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Channel {
    Event(u32),
    /// The service keeps this type for a few seconds.
    BriefEvent(u32),
    Signal(u32),
}

impl Channel {
    /// Any number of steps wait for it, also at the same time. Its senders may ask for a reply.
    pub(super) const SHARED_SIGNAL: Self = Self::Signal(0);
    /// Each belongs to one race.
    pub(super) const RACING_SIGNALS: [Self; 2] = [Self::Signal(1), Self::Signal(2)];
    /// Its sender has another type, so an operator must send it again.
    pub(super) const UNREADABLE_SIGNAL: Self = Self::Signal(3);
}
