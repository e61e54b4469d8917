//! What a saga stores, and what follows from that without its function.
//!
//! Earlier releases reject unknown fields in journals, states and inbox messages. Give new data its own kind of item. These
//! stored values look like something else, so that those releases read or refuse them correctly:
//!
//! | value | stored as |
//! |---|---|
//! | a command, or a signal to another saga | a call to a reserved service; see [`journal`] |
//! | the version of a request | a suffix of its method |
//! | the number of an equal step | a suffix of its key |
//! | the mark of an unsettled result | a retired [patch](patches) |
//! | the position and the arrival of an event, the progress of a subscription, a restart | a receipt; see [`inbox`] |

mod condition;
mod display;
mod encoded;
mod failed_attempts;
pub(super) mod failing;
pub(super) mod holds;
pub(super) mod inbox;
pub(super) mod info;
pub(super) mod inputs;
pub(super) mod journal;
pub(super) mod lanes;
pub(super) mod patches;
pub(super) mod payload;
mod progress;
mod reply_address;
pub(super) mod shape;
pub(super) mod status_events;
mod step_state;
pub(super) mod storage;
pub(super) mod trace;
pub(super) mod unstarted;

pub(crate) use self::{
    condition::Condition,
    encoded::Encoded,
    failing::FailureRecord,
    holds::Hold,
    inbox::{InboxMessage, KeptEvent, Receipt, SignalMessage, Wait, Watch},
    inputs::{End, Input, Seen, StepAddress},
    journal::{Addressee, CommandParams, Method},
    lanes::Lanes,
    patches::Patches,
    payload::Route,
    reply_address::ReplyAddress,
    shape::{Match, Shape},
    trace::Trace,
};
pub use self::{
    failed_attempts::FailedAttempts,
    info::{SagaInfo, SagaStatus},
    journal::{Action, Call, Cause, JournalEntry, Outcome, StepId, StepRequest},
    payload::Payload,
    progress::{Effect, Progress, StepProgress, StepStatus},
    status_events::{SagaCompensated, SagaCompleted, SagaStarted, SagaStuck},
};
