//! Sends the signal of a step to another saga, and withdraws or undoes it. The key of the step is that of the signal.

use std::{collections::BTreeSet, time::Duration};

use chrono::{DateTime, Utc};
use postrider_core::{Error, ErrorKind, Result};
use uuid::Uuid;

use super::{
    SagaClient,
    signals::{BEHIND_OTHERS, NO_SAGA, not_found},
    start::Start,
};
use crate::{
    background::repeat_on_conflict,
    saga::{
        engine::Withdrawn,
        format::{
            Call, Cause, Conversation, JournalEntry, Receipt, Recipient, SagaInfo, SagaStatus,
            SentSignal, SignalMessage, StepAddress, StepSignal, read_journal,
        },
    },
    store::{Changes, Expected, kinds::SAGA_RECEIPT},
};

/// The usual time from the start of a step until its signal has started a saga, with a difference of clocks.
const SENDING_TIME: Duration = Duration::from_secs(10);

impl SagaClient {
    fn step_message(&self, call: &Call, key: &str, step: StepSignal) -> Result<SignalMessage> {
        let to = call.addressee.as_ref().expect("the call is a signal");
        let start = to.start.as_ref().map(|input| Start::new(&to.function, &to.id, input));
        Ok(SignalMessage {
            function: Some(to.function.clone()),
            start: start.transpose()?.map(|it| (self.tenant.clone(), it.input)),
            starts_again: to.starts_again,
            key: Some(key.to_owned()),
            step: Some(Box::new(step)),
            ..self.message(&to.id, &call.method, &call.params)?
        })
    }

    /// `undoable` is the step, if another signal undoes it.
    pub(crate) async fn send_step_signal(
        &self,
        call: &Call,
        key: &str,
        undoable: Option<&StepAddress>,
        conversation_id: &str,
    ) -> Result<()> {
        let step = undoable.cloned().map_or(StepSignal::Plain, StepSignal::Undoable);
        let mut message = self.step_message(call, key, step)?;
        if message.start.is_some() {
            message.conversation = Conversation::with_id(conversation_id.to_owned());
        }
        self.deliver_signals(&message.saga, Some(&message)).await.map(drop)
    }

    /// Sends an undo to the saga that has the first signal. If that saga was undone, so was all that the signal has caused.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::NotFound`] if that saga has completed or is gone.
    pub(crate) async fn undo_step_signal(
        &self,
        undo: &Call,
        key: &str,
        first: &Withdrawn,
        step: &StepAddress,
    ) -> Result<()> {
        if SentSignal::read(&*self.store, key).await?.is_some() {
            return Ok(());
        }
        let mut tried = None;
        let recipient = loop {
            let (recipient, receipt) = self.recipient_of(first).await?;
            // Otherwise the first signal may just have been passed on to the next saga.
            if tried.replace(recipient.clone()).as_ref() == Some(&recipient) {
                break recipient;
            }
            let undoing = StepSignal::Undo(step.clone(), receipt, recipient.clone());
            let message = self.step_message(undo, key, undoing)?.for_restart(&recipient.id);
            match self.deliver_signals(&recipient.id, Some(&message)).await {
                Ok(delivered) if !delivered.has_other_saga => return Ok(()),
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        };
        let current = self.status(&recipient.id).await?.filter(|saga| recipient.is(saga));
        let ended = match current {
            Some(saga) => Some(saga),
            None => self.ended_sagas(&recipient.id, |saga| recipient.is(saga)).await?.pop(),
        };
        match ended.map(|saga| saga.status) {
            Some(SagaStatus::Compensated) => Ok(()),
            Some(_) => Err(not_found(
                &recipient.id,
                "the saga has ended. Unless it has left the first signal unread, take that back by hand",
            )),
            None => Err(not_found(
                &recipient.id,
                "the saga that has received the first signal was deleted",
            )),
        }
    }

    /// Returns the saga that has a signal, and its receipt.
    async fn recipient_of(&self, signal: &Withdrawn) -> Result<(Recipient, Option<Uuid>)> {
        let store = &*self.store;
        let message = self.step_message(&signal.call, &signal.key, StepSignal::Plain)?;
        let sent = SentSignal::read(store, &signal.key).await?;
        let id = sent.as_ref().map_or(&message.saga, |sent| &sent.recipient.id);
        // The signal may be on its way to the next saga.
        if self.deliver_signals(id, None).await?.has_more {
            return Err(Error::new(ErrorKind::Rejected, "signal", BEHIND_OTHERS));
        }
        if let Some(sent) = sent {
            let sent = SentSignal::read(store, &sent.receipt.to_string()).await?.unwrap_or(sent);
            return Ok((sent.recipient, Some(sent.receipt)));
        }
        self.search_recipient(&message, signal.started_at).await
    }

    /// A stored signal can lack its record. Then the first saga that has run since its sending has the signal, unless it has
    /// passed it on.
    async fn search_recipient(
        &self,
        signal: &SignalMessage,
        sent_at: DateTime<Utc>,
    ) -> Result<(Recipient, Option<Uuid>)> {
        let id = &signal.saga;
        let mut sagas = self.ended_sagas(id, |saga| saga.ended_at >= Some(sent_at)).await?;
        sagas.sort_by_key(|saga| saga.ended_at);
        sagas.extend(self.status(id).await?);
        let first = sagas.first().ok_or_else(|| not_found(id, NO_SAGA))?;
        let receipt = signal.receipt(first);
        // One that has started much later has the signal only if it has its own receipt.
        if first.started_at <= sent_at + SENDING_TIME
            || (!signal.starts_again && self.is_repeat(receipt, &BTreeSet::new()).await?)
        {
            for saga in &sagas {
                if self.may_have(saga, signal).await? {
                    return Ok((Recipient::new(id, saga), receipt));
                }
            }
        }
        Err(not_found(id, "another saga may have had this ID when it got the first signal"))
    }

    async fn may_have(&self, saga: &SagaInfo, signal: &SignalMessage) -> Result<bool> {
        let is_unread =
            saga.unread_signals().any(|unread| unread == (&*signal.name, &signal.value));
        if is_unread || saga.earlier_runs > 0 {
            return Ok(true);
        }
        let journal = read_journal(&*self.store, &saga.id, &saga.journal()).await?;
        let is_read = |entry: &JournalEntry| matches!(&entry.cause, Cause::Replied(_, Ok(value)) if *value == signal.value);
        Ok(journal.iter().any(is_read))
    }

    /// Returns whether the signal was stored. Otherwise its receipt makes the saga ignore it, if it still arrives.
    pub(crate) async fn withdraw_step_signal(&self, call: &Call, key: &str) -> Result<bool> {
        repeat_on_conflict(|| async {
            if SentSignal::read(&*self.store, key).await?.is_some() {
                return Ok(true);
            }
            let mut message = self.step_message(call, key, StepSignal::Plain)?;
            let mut next = self.status(&message.saga).await?;
            while let Some((id, saga)) = next.and_then(|saga| Some((message.receipt(&saga)?, saga)))
            {
                let put = Receipt::withdrawn().put(id, self.now());
                if let Some(item) = self.store.item(SAGA_RECEIPT, &put.key).await? {
                    return Ok(Some(item.data) != put.data);
                }
                // The signal may have followed a restart.
                next = self.restart_of(&saga).await?.filter(|_| !message.starts_again);
                match &next {
                    Some(restart) => message = message.for_restart(&restart.id),
                    None => {
                        self.store
                            .commit(Changes::new().item(put.expect(Expected::Absent)))
                            .await?;
                    }
                }
            }
            Ok(false)
        })
        .await
    }
}
