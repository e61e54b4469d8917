//! Commits a sender's fallback, once, for a signal that its saga does not take.

use std::error::Error as _;

use chrono::TimeDelta;
use postrider_core::{Error, ErrorKind, Result};
use serde::{Deserialize, Serialize, de::IgnoredAny};
use serde_json::Value;
use uuid::Uuid;

use super::{SagaClient, ended::dismissal};
use crate::{
    background::repeat_on_conflict,
    error::{SagaEnded, SagaError, codes},
    message::derived_id,
    saga::format::{FINISHED, Input, SagaInfo, SignalMessage, decode, encode},
    store::{Changes, Expected, ItemChange, kinds::SAGA_RECEIPT},
};

/// Longer than a receipt. Without either, the repeat of a signal that was taken would count as too late.
const RETENTION: TimeDelta = TimeDelta::days(90);

/// The stored end of a signal.
#[derive(Serialize, Deserialize)]
struct Settled {
    is_taken: bool,
    fingerprint: Value,
}

/// Marks an unread signal whose fallback was committed.
fn diverted_key(receipt: Uuid) -> String {
    format!("diverted/{receipt}")
}

impl SagaClient {
    pub(super) async fn signal_or_commit(
        &self,
        message: &SignalMessage,
        otherwise: Changes,
    ) -> Result<bool, SagaError> {
        let refused =
            |kind, why| Error::new(kind, "signal", why).with_context("saga", &*message.saga);
        let Some(key) = &message.key else {
            let why = "the signal has no key, so a repeat could commit the changes again; call `with_key`";
            return Err(refused(ErrorKind::Invalid, why).into());
        };
        let key = format!(
            "settled/{}",
            derived_id([&message.saga, &message.name, key].map(String::as_bytes))
        );
        let fingerprint = serde_json::json!(message.fingerprint);
        let (settled, saga) = match self.settled(&key).await? {
            Some(settled) => (settled, message.saga.clone()),
            None => {
                let (is_taken, saga, receipt) = self.offer_signal(message).await?;
                let settled = Settled { is_taken, fingerprint: fingerprint.clone() };
                let put = |key, data| {
                    ItemChange::put(SAGA_RECEIPT, key, data).due_at(self.now() + RETENTION)
                };
                let mut changes = Changes::new()
                    .item(put(key.clone(), encode(&settled)).expect(Expected::Absent));
                if !is_taken {
                    changes
                        .items
                        .extend(receipt.map(|receipt| put(diverted_key(receipt), encode(&()))));
                    changes = changes.and(otherwise);
                }
                match self.store.commit(changes).await {
                    // Unless a repeat has come first, the conflict is in the caller's changes.
                    Err(error) if error.kind() == ErrorKind::Conflict => {
                        (self.settled(&key).await?.ok_or(error)?, saga)
                    }
                    committed => committed.map(|()| (settled, saga))?,
                }
            }
        };
        if settled.fingerprint != fingerprint {
            let why = "the signal was not sent, because its key was used for another value; give each signal its own key";
            return Err(refused(ErrorKind::Mismatch, why).into());
        }
        if !settled.is_taken {
            repeat_on_conflict(|| self.dismiss_diverted(&saga)).await?;
        }
        Ok(settled.is_taken)
    }

    async fn settled(&self, key: &str) -> Result<Option<Settled>> {
        self.store.item(SAGA_RECEIPT, key).await?.map(|item| decode(key, &item.data)).transpose()
    }

    /// Returns whether a saga takes a signal, the ID of that saga, and the receipt if the signal was stored.
    async fn offer_signal(
        &self,
        message: &SignalMessage,
    ) -> Result<(bool, String, Option<Uuid>), SagaError> {
        let delivered = match self.deliver_signals(&message.saga, Some(message)).await {
            Err(error) if error.source().is_some_and(<dyn std::error::Error>::is::<SagaEnded>) => {
                return Ok((false, message.saga.clone(), None));
            }
            delivered => delivered?,
        };
        let saga = delivered.restart.unwrap_or_else(|| message.saga.clone());
        let is_taken =
            match self.reply::<IgnoredAny>(&saga, delivered.receipt.unwrap_or_default()).await {
                Err(SagaError::Refused(refusal)) => refusal.code() == codes::NO_REPLY,
                reply => reply.map(|_| true)?,
            };
        Ok((is_taken, saga, delivered.receipt))
    }

    /// Ends the problem of an ended saga if each of its unread signals has had its fallback.
    async fn dismiss_diverted(&self, saga_id: &str) -> Result<()> {
        let Some(item) = self.store.item(FINISHED, saga_id).await? else { return Ok(()) };
        let info = self.with_failing(SagaInfo::from_item(&item)?).await?;
        if info.failing.is_none() {
            return Ok(());
        }
        for input in info.inputs().iter().filter(|input| input.as_signal().is_some()) {
            let Input::Request { receipt, .. } = input else { return Ok(()) };
            if self.store.item(SAGA_RECEIPT, &diverted_key(*receipt)).await?.is_none() {
                return Ok(());
            }
        }
        self.store.commit(dismissal(&item)?).await
    }
}
