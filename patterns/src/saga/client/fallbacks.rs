//! Commits a sender's changes, once, if a saga does not take its signal.
//!
//! The fallback is stored before its signal, and waits in the inbox until the receipt of that has an answer.

use chrono::TimeDelta;
use postrider_core::{Error, ErrorKind, Escaped, Result};
use uuid::Uuid;

use super::{
    SagaClient,
    signals::{NO_SAGA, not_found, other_function},
};
use crate::{
    message::{derived_id, entity_of},
    saga::format::{
        FINISHED, FailureRecord, InboxMessage, Receipt, SagaInfo, SignalMessage, decode, encode,
        inbox::{self, Fallback},
    },
    store::{
        Changes, Deferred, Expected, ItemChange,
        kinds::{FAILING_SAGA, LINED_COMMAND, SAGA_RECEIPT},
    },
};

/// Longer than a receipt, and than providers repeat a webhook. A later repeat would find its saga ended.
const RETENTION: TimeDelta = TimeDelta::days(90);

/// Until then, only its sender delivers the signal.
const SENDING_TIME: TimeDelta = TimeDelta::seconds(2);

/// The pause between two looks at a receipt is the age of its signal, within these limits.
const MIN_PAUSE: TimeDelta = TimeDelta::milliseconds(250);
const MAX_PAUSE: TimeDelta = TimeDelta::seconds(30);

impl SagaClient {
    pub(super) async fn signal_or_commit(
        &self,
        signal: SignalMessage,
        otherwise: &Changes,
    ) -> Result<()> {
        let refused =
            |kind, why| Error::new(kind, "signal", why).with_context("saga", &*signal.saga);
        let Some(key) = &signal.key else {
            let why = "the signal has no key, so a repeat could commit the changes again; call `with_key`";
            return Err(refused(ErrorKind::Invalid, why));
        };
        // It would jump the line of its entity, and an erasure would not find it.
        if otherwise.items.iter().any(|it| it.kind == LINED_COMMAND)
            || otherwise.messages.iter().any(|it| entity_of(&it.envelope.message).is_some())
        {
            let why = "a kept command cannot wait for a signal; submit a task that sends it";
            return Err(refused(ErrorKind::Invalid, why));
        }
        let key = format!(
            "fallback/{}",
            derived_id([&signal.saga, &signal.name, key].map(String::as_bytes))
        );
        let (fingerprint, changes) = (encode(&signal.fingerprint), Deferred::new(otherwise)?);
        let fallback = Fallback { signal: signal.clone(), changes, delivered: None };
        loop {
            if let Some(first) = self.store.item(SAGA_RECEIPT, &key).await? {
                let why = "the signal was not sent, because its key was used for another value; give each signal its own key";
                return if first.data == fingerprint {
                    Ok(())
                } else {
                    Err(refused(ErrorKind::Mismatch, why))
                };
            }
            self.check_recipient(&signal).await?;
            let mark = ItemChange::put(SAGA_RECEIPT, &*key, fingerprint.clone())
                .due_at(self.now() + RETENTION);
            let mail = InboxMessage::Fallback(Box::new(fallback.clone())).post(key.clone());
            let changes = Changes::new().item(mark.expect(Expected::Absent));
            match self.store.commit(changes.item(mail.due_at(self.now() + SENDING_TIME))).await {
                Err(error) if error.kind() == ErrorKind::Conflict => {}
                committed => break committed?,
            }
        }
        if let Err(error) = self.advance_fallback(&key, 1, fallback).await {
            tracing::debug!(error = %Escaped(&error), "signal left to the inbox");
        }
        Ok(())
    }

    async fn check_recipient(&self, signal: &SignalMessage) -> Result<()> {
        let id = &*signal.saga;
        match self.find_with_lane(id).await? {
            Some((item, lane)) => {
                self.own_lane("signal", id, lane)?;
                let info = SagaInfo::from_item(&item)?;
                let other = signal.function.as_ref().filter(|name| **name != info.name);
                other.map_or(Ok(()), |name| Err(not_found(id, other_function(&info, name))))
            }
            None if signal.start.is_some() || self.about_to_start(id).await?.is_some() => Ok(()),
            None => Err(not_found(id, NO_SAGA)),
        }
    }

    /// Delivers the signal if need be, and then ends the fallback or sets the time of the next look. `version` is that of its item.
    pub(crate) async fn advance_fallback(
        &self,
        key: &str,
        version: u64,
        mut fallback: Fallback,
    ) -> Result<()> {
        let end = Changes::new().item(inbox::deletion(key).expect(Expected::Version(version)));
        if fallback.delivered.is_none() {
            match self.deliver_signals(&fallback.signal.saga, Some(&fallback.signal)).await {
                // The saga has ended.
                Err(error) if error.kind() == ErrorKind::NotFound => {
                    return self.fall_back(end, &fallback, None).await;
                }
                delivered => {
                    let delivered = delivered?;
                    let saga = delivered.restart.unwrap_or_else(|| fallback.signal.saga.clone());
                    fallback.delivered = Some((saga, delivered.receipt.unwrap_or_default()));
                }
            }
        }
        let (saga, receipt) = fallback.delivered.clone().unwrap_or_default();
        let state = self.store.item(SAGA_RECEIPT, &receipt.to_string()).await?;
        let changes = match state.map(|item| decode(&saga, &item.data)).transpose()? {
            Some(Receipt::Read | Receipt::Answered(Ok(_))) => end,
            Some(Receipt::Answered(Err(refusal))) if refusal.code() != Receipt::KEPT => {
                return self.fall_back(end, &fallback, Some((&saga, receipt))).await;
            }
            _ => {
                let pause = (self.now() - fallback.signal.sent_at).clamp(MIN_PAUSE, MAX_PAUSE);
                let again = InboxMessage::Fallback(Box::new(fallback)).post(key.to_owned());
                Changes::new()
                    .item(again.due_at(self.now() + pause).expect(Expected::Version(version)))
            }
        };
        self.store.commit(changes).await
    }

    /// Commits the sender's changes with `end`. `unread` is the saga that may keep the signal, and its receipt.
    async fn fall_back(
        &self,
        end: Changes,
        fallback: &Fallback,
        unread: Option<(&str, Uuid)>,
    ) -> Result<()> {
        let own = fallback.changes.changes()?;
        let mut failed = None;
        let conflict = loop {
            let forget = match unread {
                Some((saga, receipt)) => self.forget_unread(saga, receipt).await?,
                None => Changes::new(),
            };
            // The fallbacks of other signals change the same saga. Any other conflict would recur.
            if let Some((_, conflict)) = failed.take_if(|(before, _)| *before == forget) {
                break conflict;
            }
            match self.store.commit(end.clone().and(own.clone()).and(forget.clone())).await {
                Err(error) if error.kind() == ErrorKind::Conflict => failed = Some((forget, error)),
                committed => return committed,
            }
        };
        let SignalMessage { saga, name, .. } = &fallback.signal;
        // Another instance may have committed them.
        for change in &end.items {
            if self.store.item(&change.kind, &change.key).await?.is_none() {
                return Ok(());
            }
        }
        for new in own.items.iter().filter(|it| it.expected == Expected::Absent) {
            if self.store.item(&new.kind, &new.key).await?.is_some() {
                let why = format!(
                    "the saga '{saga}' has not taken the signal '{name}', and the task for that case waits until its ID '{}' is free",
                    new.key
                );
                return Err(Error::new(ErrorKind::Invalid, "signal", why));
            }
        }
        Err(conflict)
    }

    /// Returns the changes that take a signal from an ended saga, so that no operator acts on it too.
    async fn forget_unread(&self, saga_id: &str, receipt: Uuid) -> Result<Changes> {
        let Some(item) = self.store.item(FINISHED, saga_id).await? else {
            return Ok(Changes::new());
        };
        let mut info = SagaInfo::from_item(&item)?;
        if !info.remove_unread(receipt) {
            return Ok(Changes::new());
        }
        let put = info.put(FINISHED, None).expect(Expected::Version(item.version));
        let changes = Changes::new().item(ItemChange { due: item.due, ..put });
        if self.store.item(FAILING_SAGA, saga_id).await?.is_none() {
            return Ok(changes);
        }
        let lane = self.store.lane(FINISHED, saga_id).await?;
        let problem = FailureRecord::of_unread(&info, lane, &self.env());
        Ok(changes.item(problem.unwrap_or_else(|| ItemChange::delete(FAILING_SAGA, saga_id))))
    }
}
