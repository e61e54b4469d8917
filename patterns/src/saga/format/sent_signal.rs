//! Records which saga has the signal of a step, because several sagas can have one ID in turn.
//!
//! Each record is stored under the receipt of its signal, where it follows a signal that is passed on to the next saga. A copy
//! under the idempotency key of the step lets the sender find that receipt. Both stay as long as the sender does.

use std::time::Duration;

use chrono::{DateTime, Utc};
use postrider_core::Result;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{
    info::{SagaInfo, next_run_id},
    inputs::StepAddress,
    storage::{FINISHED, UNFINISHED, decode, encode},
};
use crate::store::{Changes, Duty, Item, ItemChange, Next, Store, kinds::SENT_SIGNAL};

/// Most senders have ended after this time.
const CHECK_AFTER: Duration = Duration::from_secs(24 * 60 * 60);

/// One saga with all its runs.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Recipient {
    pub(crate) id: String,
    started_at_ms: i64,
    run_id: Uuid,
    earlier_runs: u64,
}

impl Recipient {
    pub(crate) fn new(id: &str, saga: &SagaInfo) -> Self {
        Self {
            id: id.to_owned(),
            started_at_ms: saga.started_at.timestamp_millis(),
            run_id: saga.run_id(),
            earlier_runs: saga.earlier_runs,
        }
    }

    /// Whether this is the same saga, in this run or a later one.
    pub(crate) fn is(&self, saga: &SagaInfo) -> bool {
        let runs = self.earlier_runs..saga.earlier_runs;
        self.started_at_ms == saga.started_at.timestamp_millis()
            && runs.fold(self.run_id, |run, _| next_run_id(run)) == saga.run_id()
    }
}

/// What the signal of a step has beyond that of a client.
#[derive(Debug, Clone)]
pub(crate) enum StepSignal {
    Plain,
    /// The step has an undo.
    Undoable(StepAddress),
    /// It undoes the signal with this receipt, which only this recipient may get.
    Undo(StepAddress, Option<Uuid>, Recipient),
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct SentSignal {
    pub(crate) sender: StepAddress,
    pub(crate) receipt: Uuid,
    pub(crate) recipient: Recipient,
    /// The receipt of the signal that this one undoes.
    pub(crate) undoes: Option<Uuid>,
}

impl SentSignal {
    pub(crate) fn put(&self, key: impl Into<String>, now: DateTime<Utc>) -> ItemChange {
        ItemChange::put(SENT_SIGNAL, key, encode(self)).due_at(now + CHECK_AFTER)
    }

    pub(crate) async fn read(store: &dyn Store, key: &str) -> Result<Option<Self>> {
        store.item(SENT_SIGNAL, key).await?.map(|item| decode(key, &item.data)).transpose()
    }

    /// Deletes the records of runs that can no longer undo their steps.
    pub(crate) async fn sweep(duty: &Duty<'_>) -> Result<Next> {
        let unless_needed = |item: Item| async move {
            let Self { sender, .. } = decode(&item.key, &item.data)?;
            // In this order, a sender is found that ends or is reopened between the queries.
            for kind in [UNFINISHED, FINISHED, UNFINISHED] {
                let Some(saga) = duty.store().item(kind, &sender.saga).await? else { continue };
                let is_over = |saga: SagaInfo| {
                    saga.run_id() != sender.run_id || (kind == FINISHED && saga.parent.is_none())
                };
                return Ok(SagaInfo::from_item(&saga).is_ok_and(is_over).then(Changes::new));
            }
            Ok(Some(Changes::new()))
        };
        duty.sweep_with(CHECK_AFTER, unless_needed).await
    }
}
