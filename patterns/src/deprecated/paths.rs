//! Old paths. Each module is exported by the module of the same name.

pub(crate) mod root {
    #[cfg(feature = "metrics")]
    pub use super::middleware::Measure;
    pub use super::{
        middleware::{InMemorySeen, Seen, SeenClaim, SeenKey, Trace},
        pubsub::UnknownEvents,
        rpc::{InMemoryInbox, Inbox},
    };
    pub use crate::deprecated::trace_context::{NoTraceContext, TraceContext};

    #[doc(hidden)]
    #[deprecated(note = "use `consumer::Retries`")]
    pub type Tries = crate::Retries;

    #[doc(hidden)]
    #[deprecated(note = "use `consumer` and `pubsub`")]
    pub mod consuming {
        pub use crate::{KeyFailure, Outcome, RunStats, Running, StopReport};
    }

    #[doc(hidden)]
    #[deprecated(note = "use `consumer` and `error`")]
    pub mod handler {
        pub use crate::{Context, ErrorClass, HandlerError, codes, error::UnknownClass};
    }

    #[doc(hidden)]
    #[deprecated(note = "use `message`")]
    pub mod naming {
        pub use crate::Naming;
    }

    #[doc(hidden)]
    #[deprecated(note = "use `consumer` and `message`")]
    pub mod resilience {
        pub use super::Tries;
        pub use crate::{Decision, Jitter, RetryPolicy, dead_letter_route, dead_letter_topology};
    }
}

// Constants have today's values, so that comparisons with received messages hold.
pub(crate) mod codes {
    #[doc(hidden)]
    #[deprecated(note = "use `KEY_BLOCKED`")]
    pub const KEY_PARKED: &str = crate::codes::KEY_BLOCKED;
    #[doc(hidden)]
    #[deprecated(note = "use `RELEASED`")]
    pub const GIVEN_BACK: &str = crate::codes::RELEASED;
    #[doc(hidden)]
    #[deprecated(note = "use `NOT_HANDLED`")]
    pub const NOT_BEGUN: &str = crate::codes::NOT_HANDLED;
    #[doc(hidden)]
    #[deprecated(note = "use `NO_REPLY`")]
    pub const NOT_ANSWERED: &str = crate::codes::NO_REPLY;
}

pub(crate) mod headers {
    #[doc(hidden)]
    #[deprecated(note = "use `BLOCKED_KEY`")]
    pub const PARKED_KEY: &str = crate::headers::BLOCKED_KEY;
    #[doc(hidden)]
    #[deprecated(note = "use `BLOCKED_NUMBER`")]
    pub const PARKED_NUMBER: &str = crate::headers::BLOCKED_NUMBER;
}

pub(crate) mod middleware {
    #[cfg(feature = "metrics")]
    pub use crate::deprecated::measure::Measure;
    pub use crate::deprecated::{
        key_stores::{InMemorySeen, Seen, SeenClaim, SeenKey},
        trace::Trace,
    };

    #[doc(hidden)]
    #[deprecated(note = "use `MAX_WAIT`")]
    pub const LONGEST_WAIT: std::time::Duration = crate::middleware::MAX_WAIT;
}

pub(crate) mod pubsub {
    #[doc(hidden)]
    #[deprecated(note = "use `Subscription::ignore_unknown_events`")]
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
    #[non_exhaustive]
    pub enum UnknownEvents {
        #[default]
        Ignore,
        DeadLetter,
    }
}

pub(crate) mod routing {
    #[doc(hidden)]
    #[deprecated(note = "use `InputQueues`")]
    pub type Intake = crate::routing::InputQueues;
}

pub(crate) mod rpc {
    pub use crate::{
        deprecated::key_stores::{Claim, InMemoryInbox, Inbox, InboxKey},
        idempotency::StoredReply,
    };
}
