//! What a saga stores, and what follows from that without its function.
//!
//! These values are stored in the form of something else. A replay compares journals, so their forms must not change:
//!
//! | value | stored as |
//! |---|---|
//! | a command, or a signal to another saga | a call to a reserved service; see [`journal`] |
//! | the version of a request | a suffix of its method |
//! | the number of an equal step | a suffix of its key |
//! | the mark of an unsettled result, or of a skipped undo | a retired [patch](patches) |
//! | the position and the arrival of an event, the progress of a subscription, a restart | a receipt; see [`inbox`] |

mod condition;
mod conversation;
mod display;
mod encoded;
mod failed_attempts;
pub(super) mod failing;
pub(super) mod holds;
pub(super) mod inbox;
pub(super) mod indexes;
mod info;
mod input_fingerprint;
mod inputs;
mod journal;
mod lanes;
pub(super) mod patches;
mod payload;
mod progress;
mod reply_address;
mod sent_signal;
mod shape;
pub(super) mod status_events;
mod step_state;
pub(super) mod storage;
pub(super) mod trace;
pub(super) mod unstarted;
pub(crate) mod upgrade;

pub(crate) use self::{
    condition::Condition,
    conversation::Conversation,
    encoded::Encoded,
    failing::{CHECK_ATTEMPTS_AFTER, FailureRecord, is_indispensable, read_attempts},
    holds::{Hold, is_recorded, next_attempt},
    inbox::{Arrived, InboxMessage, KeptEvent, RECEIPT_TIME, Receipt, SignalMessage, Wait, Watch},
    info::{MAX_SIGNALS, id_parts, short_run},
    inputs::{End, Input, Seen, StepAddress, id_taken},
    journal::{Addressee, CommandParams, Method, NUMBER_MARK, whole_millis},
    lanes::{
        Lack, Lanes, check_tenant, function_lane, is_parked, lane_of_others, parked, patch_lane,
        patched_function, unparked,
    },
    patches::{Patches, UNSETTLED},
    payload::{Route, first_name},
    reply_address::ReplyAddress,
    sent_signal::{Recipient, SentSignal, StepSignal},
    shape::{Match, Shape, fingerprint, hash},
    storage::{
        FINISHED, LEVELS_IN_JOURNAL, LEVELS_IN_STATE, PAGE, UNFINISHED, check_id, commit, decode,
        encode, journal_name, read_journal, storable,
    },
};
pub use self::{
    failed_attempts::FailedAttempts,
    info::{SagaInfo, SagaStatus},
    input_fingerprint::InputFingerprint,
    journal::{Action, Call, Cause, JournalEntry, Outcome, StepId, StepRequest},
    payload::Payload,
    progress::{Effect, Progress, StepProgress, StepStatus},
    status_events::{SagaCompensated, SagaCompleted, SagaStarted, SagaStuck},
};
