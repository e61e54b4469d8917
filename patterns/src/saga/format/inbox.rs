//! The stored form of messages to a saga.
//!
//! A sender commits a message under a key of its own, so its commit cannot conflict with the saga or with other senders. The
//! [delivery](crate::saga::inbox) then moves the message into the state of the saga.
//!
//! | key | message |
//! |---|---|
//! | `signal/SAGA/TIME` | a signal that has joined a commit |
//! | `fallback/HASH` | what is committed if a saga does not take a signal |
//! | `end/RUN/STEP/KIND` | the end of a child |
//! | `recall/RUN/STEP` | the cancellation of a child |
//! | `task/ID` | the wait for a task. Its worker commits `notice/ID` with the end |
//! | `wait/TOPIC/RUN/STEP` | the wait for an event |
//! | `event/TOPIC/POSITION` | an event, while it is kept |
//!
//! Further data about events is among the receipts:
//!
//! | key | receipt |
//! |---|---|
//! | `arrival/TOPIC/POSITION` | when an event was published. It outlives the event |
//! | a hash of topic and message ID | the position of the event and its time, against a repeat |
//! | `value/RECEIPT` | the fingerprint of the signal with this receipt |
//! | `fallback/HASH` | the fingerprint of a signal that has or had a fallback, against a repeat |
//! | `intake/QUEUE` | when the event was published that a subscription has last offered |

use std::time::Duration;

use chrono::{DateTime, Utc};
use postrider_core::Result;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use uuid::Uuid;

use super::{
    conversation::Conversation,
    info::SagaInfo,
    inputs::{End, Input, StepAddress},
    journal::Outcome,
    sent_signal::StepSignal,
    storage::{decode, encode},
};
use crate::{
    error::{HandlerError, codes},
    message::derived_id,
    store::{
        Deferred, Item, ItemChange, Tenant,
        kinds::{SAGA_MAIL, SAGA_RECEIPT},
    },
};

pub(crate) const SIGNALS: &str = "signal/";

/// How long the key of a signal or the ID of an event is recognised.
pub(crate) const RECEIPT_TIME: Duration = Duration::from_secs(7 * 24 * 60 * 60);

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum InboxMessage {
    Signal(SignalMessage),
    Ended(StepAddress, End),
    /// Stored ones can have the further field `is_chosen`, which is ignored.
    #[serde(rename = "recall")]
    CancelChild {
        child: String,
        by: StepAddress,
    },
    Watch(StepAddress, Watch),
    Wait(Wait),
    Event(KeptEvent),
    Fallback(Box<Fallback>),
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Fallback {
    pub(crate) signal: SignalMessage,
    pub(crate) changes: Deferred,
    /// The ID of the saga that has the signal, and its receipt.
    pub(crate) delivered: Option<(String, Uuid)>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SignalMessage {
    pub(crate) saga: String,
    /// The function that the saga must have.
    pub(crate) function: Option<String>,
    /// The tenant and the input with which it starts an absent saga.
    pub(crate) start: Option<(Tenant, Value)>,
    /// That of the saga that it starts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) tag: Option<String>,
    /// Whether it also replaces a saga that has ended.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) starts_again: bool,
    pub(crate) name: String,
    pub(crate) value: Value,
    pub(crate) sent_at: DateTime<Utc>,
    pub(crate) key: Option<String>,
    /// The receipt of a signal that an ended saga has passed on. It is stored already.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) earlier_receipt: Option<Uuid>,
    /// That of the saga that it starts.
    #[serde(default, skip_serializing_if = "Conversation::is_new")]
    pub(crate) conversation: Conversation,
    /// That of the value, if a repeat with the same key must have the same.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) fingerprint: Option<Uuid>,
    /// The signal of a step never waits in the inbox, so this is not stored.
    #[serde(skip)]
    pub(crate) step: Option<Box<StepSignal>>,
}

/// What a saga needs of its task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Watch {
    End,
    /// A redrive can follow a failure: after the pivot, or during a hold.
    Success,
    Cancellation,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Wait {
    pub(crate) of: StepAddress,
    pub(crate) topic: Uuid,
    /// The position of the last event that the saga has received.
    pub(crate) after: i64,
    pub(crate) since: DateTime<Utc>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct KeptEvent {
    pub(crate) topic: Uuid,
    /// Its arrival in microseconds, made to grow with each event of the topic.
    pub(crate) position: i64,
    pub(crate) until: DateTime<Utc>,
    pub(crate) tenant: Tenant,
    pub(crate) data: Value,
}

/// The times of an event. They are stored apart from its inbox message.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Arrived {
    pub(crate) published_at: DateTime<Utc>,
    pub(crate) until: DateTime<Utc>,
    pub(crate) tenant: Tenant,
}

/// The state of a signal with a key.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Receipt {
    Waiting,
    Read,
    Answered(Outcome),
}

impl InboxMessage {
    pub(crate) fn from_item(item: &Item) -> Result<Self> {
        decode(&item.key, &item.data)
    }

    /// Returns the change that hands the message to the delivery.
    pub(crate) fn post(&self, key: String) -> ItemChange {
        ItemChange::put(SAGA_MAIL, key, encode(self)).due_at(DateTime::UNIX_EPOCH)
    }

    pub(crate) fn post_end(to: StepAddress, end: End) -> ItemChange {
        // A later end must not overwrite one that the delivery is about to delete.
        let kind = (u8::from(end.is_settled), u8::from(end.outcome.is_ok()));
        let key = format!("{}{}/{}{}", end_prefix(to.run_id), to.step, kind.0, kind.1);
        Self::Ended(to, end).post(key)
    }
}

impl Receipt {
    /// The code of the answer to a signal that the saga keeps, because it cannot decode it.
    pub(crate) const KEPT: &str = "SIGNAL_UNDECODABLE";

    pub(crate) fn undecodable(problem: String) -> Self {
        Self::Answered(Err(HandlerError::invalid(problem).with_code(Self::KEPT)))
    }

    /// The answer to a signal after the end of its saga.
    pub(crate) fn unread() -> Self {
        let why = "the saga has ended without reading the signal";
        Self::Answered(Err(HandlerError::rejected(codes::SIGNAL_UNREAD, why)))
    }

    pub(crate) fn withdrawn() -> Self {
        let why = "the sender has withdrawn the signal";
        Self::Answered(Err(HandlerError::rejected(codes::WITHDRAWN, why)))
    }

    pub(crate) fn put(&self, id: Uuid, now: DateTime<Utc>) -> ItemChange {
        ItemChange::put(SAGA_RECEIPT, id.to_string(), encode(self)).due_at(now + RECEIPT_TIME)
    }
}

/// Returns the messages that bring the unread signals of an ended saga to the next one, ahead of all others.
pub(crate) fn passed_on(info: &SagaInfo, tenant: &Tenant) -> Vec<ItemChange> {
    let message = |(index, input): (usize, &Input)| {
        let (name, value) = input.as_signal()?;
        let start = input.next_input();
        let message = SignalMessage {
            saga: info.id.clone(),
            function: Some(info.name.clone()),
            start: start.map(|it| (tenant.clone(), it.clone())),
            tag: None,
            starts_again: start.is_some(),
            name: name.to_owned(),
            value: value.clone(),
            sent_at: input.time().or(info.ended_at)?,
            key: None,
            earlier_receipt: input.receipt(),
            conversation: Conversation::default(),
            fingerprint: None,
            step: None,
        };
        let key = format!("{}{:020}/{index:020}/{}", signal_prefix(&info.id), 0, info.run_id());
        Some(InboxMessage::Signal(message).post(key))
    };
    info.split_inputs().1.iter().enumerate().filter_map(message).collect()
}

pub(crate) fn topic(event: &str, key: &str) -> Uuid {
    derived_id(["topic", event, key].map(str::as_bytes))
}

pub(crate) fn signal_prefix(saga_id: &str) -> String {
    format!("{SIGNALS}{}/", derived_id([saga_id.as_bytes()]))
}

pub(crate) fn end_prefix(run_id: Uuid) -> String {
    format!("end/{run_id}/")
}

pub(crate) fn wait_prefix(topic: Uuid) -> String {
    format!("wait/{topic}/")
}

pub(crate) fn own_wait_prefix(topic: Uuid, run_id: Uuid) -> String {
    format!("{}{run_id}/", wait_prefix(topic))
}

pub(crate) fn wait_key(topic: Uuid, of: &StepAddress) -> String {
    format!("{}{}", own_wait_prefix(topic, of.run_id), of.step)
}

pub(crate) fn event_prefix(topic: Uuid) -> String {
    format!("event/{topic}/")
}

pub(crate) fn event_key(topic: Uuid, position: i64) -> String {
    format!("{}{position:020}", event_prefix(topic))
}

pub(crate) fn arrival_prefix(topic: Uuid) -> String {
    format!("arrival/{topic}/")
}

pub(crate) fn arrival_key(topic: Uuid, position: i64) -> String {
    format!("{}{position:020}", arrival_prefix(topic))
}

pub(crate) fn intake_key(tenant: &Tenant, queue: &str) -> String {
    format!("intake/{}", derived_id([tenant.as_str(), queue].map(str::as_bytes)))
}

pub(crate) fn deletion(key: impl Into<String>) -> ItemChange {
    ItemChange::delete(SAGA_MAIL, key)
}
