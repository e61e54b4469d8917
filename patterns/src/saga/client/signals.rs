//! Brings signals into the state of their saga, in one order.

use std::{borrow::Cow, collections::BTreeSet, iter::successors};

use chrono::TimeDelta;
use postrider_core::{Error, ErrorKind, Escaped, Result};
use uuid::Uuid;

use super::{SagaClient, ended::restarted_id, open_saga::OpenSaga};
use crate::{
    background::repeat_on_conflict,
    error::SagaEnded,
    message::derived_id,
    saga::format::{
        FINISHED, FailureRecord, InboxMessage, Input, MAX_SIGNALS, RECEIPT_TIME, Receipt,
        Recipient, SagaInfo, SentSignal, SignalMessage, StepSignal, UNFINISHED, encode, inbox,
        storage, unstarted,
    },
    store::{
        Changes, Expected, Item, ItemChange, ItemQuery, Tenant,
        kinds::{SAGA_MAIL, SAGA_RECEIPT},
    },
};

/// The delay before the next attempt to deliver a signal, to a saga that has room and to one that has none.
const SOON: TimeDelta = TimeDelta::milliseconds(50);
const WHEN_FULL: TimeDelta = TimeDelta::seconds(1);

pub(super) const NO_SAGA: &str =
    "no saga has this ID; it has not started, or was deleted after its retention time";
pub(super) const BEHIND_OTHERS: &str = "earlier signals still wait for the saga; retry later";

/// Where signals go.
enum Target {
    Unfinished(OpenSaga),
    Finished(Item, SagaInfo),
    New(Tenant, SagaInfo),
}

#[derive(Default)]
pub(crate) struct Delivered {
    /// The keys of the committed signals that have left the inbox.
    pub(crate) moved: Vec<String>,
    /// That of the caller's own signal, if it has a key.
    pub(crate) receipt: Option<Uuid>,
    /// Whether committed signals remain, because the saga has no room.
    pub(crate) has_more: bool,
    /// The ID of the restart to which the caller's own signal has gone.
    pub(super) restart: Option<String>,
    /// Whether the caller's own signal is an undo that was not sent, because another saga has the ID now.
    pub(super) has_other_saga: bool,
}

impl Target {
    fn info(&mut self) -> &mut SagaInfo {
        match self {
            Self::Unfinished(OpenSaga { info, .. })
            | Self::Finished(_, info)
            | Self::New(_, info) => info,
        }
    }
}

impl SignalMessage {
    /// The start time distinguishes sagas that have had the same ID, unless the signal is meant for any of them.
    pub(crate) fn receipt(&self, info: &SagaInfo) -> Option<Uuid> {
        let started = if self.starts_again { 0 } else { info.started_at.timestamp_millis() };
        let started = started.to_string();
        Some(derived_id(
            [&self.saga, &started, &self.name, self.key.as_ref()?].map(String::as_bytes),
        ))
    }

    fn is_for(&self, info: &SagaInfo) -> bool {
        self.function.as_ref().is_none_or(|name| *name == info.name)
    }

    /// Returns the same signal for the restart of its saga.
    pub(super) fn for_restart(&self, id: &str) -> Self {
        Self { saga: id.to_owned(), start: None, ..self.clone() }
    }

    /// `may_move` is whether the end of the saga may pass the signal on.
    pub(crate) fn input(&self, info: &SagaInfo, may_move: bool) -> Input {
        // Another function must not take it for a signal of its own.
        let name = match self.function.as_ref().filter(|_| !self.is_for(info)) {
            Some(function) => format!("{} (for a saga '{function}')", self.name),
            None => self.name.clone(),
        };
        let (value, sent_at) = (self.value.clone(), self.sent_at);
        let moves = may_move && self.starts_again && self.is_for(info) && info.parent.is_none();
        let next_input =
            self.start.as_ref().filter(|_| moves).map(|(_, it)| Box::new((it.clone(),)));
        match self.receipt(info).or(self.earlier_receipt) {
            Some(receipt) => {
                Input::Request { name, value, sent_at, receipt, undoes: None, next_input }
            }
            None => Input::Signal { name, value, sent_at: Some(sent_at), next_input },
        }
    }
}

impl SagaClient {
    /// Moves the committed signals of a saga into its state, and then adds `own`. Signals for a saga that was restarted
    /// go to its restart.
    pub(crate) async fn deliver_signals(
        &self,
        saga_id: &str,
        own: Option<&SignalMessage>,
    ) -> Result<Delivered> {
        // Signals for a restart may still wait under its earlier IDs. No deadline and no later signal may overtake them.
        let earlier: Vec<_> = successors(restarted_id(saga_id), |id| restarted_id(id)).collect();
        for id in earlier.into_iter().rev() {
            Box::pin(repeat_on_conflict(|| self.try_signals(id, None))).await?;
        }
        let mut delivered = repeat_on_conflict(|| self.try_signals(saga_id, own)).await?;
        let mut last = None;
        while let Some((id, own)) = delivered.restart.take().zip(own) {
            let own = own.for_restart(&id);
            delivered = Box::pin(repeat_on_conflict(|| self.try_signals(&id, Some(&own)))).await?;
            last = Some(id);
        }
        Ok(Delivered { restart: last, ..delivered })
    }

    async fn try_signals(&self, saga_id: &str, own: Option<&SignalMessage>) -> Result<Delivered> {
        // The state is read first, so that its version also guards the inbox.
        let mut target = self.signal_target(saga_id).await?;
        let mut messages = self.committed_signals(saga_id).await?;
        if messages.is_empty() && own.is_none() {
            return Ok(Delivered::default());
        }
        if let Some(Target::Finished(item, info)) = &target {
            let all: Vec<_> = messages.iter().map(|(_, it)| it).chain(own).collect();
            if self.starts_again(&all, info).await? {
                Box::pin(self.set_aside(item, info)).await?;
                target = None;
            }
        }
        if let Some(Target::Finished(_, info)) = &target
            && let Some(restart) = Box::pin(self.restart_of(info)).await?
        {
            Box::pin(self.forward(&mut messages, saga_id, &restart.id)).await?;
            let follows =
                match own.filter(|own| !own.starts_again).map(|own| (own, own.step.as_deref())) {
                    None | Some((_, Some(StepSignal::Undo(..)))) => false,
                    // The restart has not had it, whatever its key.
                    Some((_, None)) => true,
                    // A late attempt of a step must not repeat a signal that its undo no longer finds.
                    Some((own, Some(_))) => {
                        !self.is_repeat(own.receipt(info), &BTreeSet::new()).await?
                    }
                };
            if follows || (own.is_none() && messages.is_empty()) {
                return Ok(Delivered {
                    restart: follows.then_some(restart.id),
                    ..Delivered::default()
                });
            }
        }
        if target.is_none() {
            let mut all = messages.iter().map(|(_, it)| it).chain(own);
            let started = all.find_map(|message| self.started_by(message));
            target = started.map(|(tenant, info)| Target::New(tenant, info));
        }
        if let Some(StepSignal::Undo(.., recipient)) = own.and_then(|own| own.step.as_deref())
            && !target.as_mut().is_some_and(|target| recipient.is(target.info()))
        {
            return Ok(Delivered { has_other_saga: true, ..Delivered::default() });
        }
        let Some(target) = target else {
            if own.is_some() {
                return Err(not_found(saga_id, NO_SAGA));
            }
            let keys = messages.into_iter().map(|(item, _)| item.key);
            return self.drop_signals(saga_id, keys.collect()).await;
        };
        self.add_signals(target, messages, own).await
    }

    /// Moves the committed signals that do not start a saga again to the inbox of a restart.
    async fn forward(
        &self,
        messages: &mut Vec<(Item, SignalMessage)>,
        from: &str,
        to: &str,
    ) -> Result<()> {
        let mut changes = Changes::new();
        for (item, message) in messages.extract_if(.., |(_, message)| !message.starts_again) {
            let key = item.key.replacen(&inbox::signal_prefix(from), &inbox::signal_prefix(to), 1);
            changes = changes.item(InboxMessage::Signal(message.for_restart(to)).post(key));
            changes =
                changes.item(inbox::deletion(item.key).expect(Expected::Version(item.version)));
        }
        if changes.is_empty() { Ok(()) } else { self.store.commit(changes).await }
    }

    async fn add_signals(
        &self,
        mut target: Target,
        messages: Vec<(Item, SignalMessage)>,
        own: Option<&SignalMessage>,
    ) -> Result<Delivered> {
        let (mut delivered, mut changes, mut receipts) =
            (Delivered::default(), Changes::new(), BTreeSet::new());
        for (item, message) in messages {
            let added = match delivered.moved.len() {
                // More may follow, which `own` must not overtake.
                MAX_SIGNALS => Err(Error::new(ErrorKind::Rejected, "signal", BEHIND_OTHERS)),
                _ => self.add_signal(&mut target, &message, &mut receipts).await,
            };
            match added {
                Err(error) if error.kind() == ErrorKind::Rejected && own.is_none() => {
                    delivered.has_more = true;
                    let due =
                        self.now() + if delivered.moved.is_empty() { WHEN_FULL } else { SOON };
                    let later = ItemChange::put(SAGA_MAIL, item.key, item.data).due_at(due);
                    if delivered.moved.is_empty() {
                        // A change of the state would only wake the saga.
                        let later = later.expect(Expected::Version(item.version));
                        self.store.commit(Changes::new().item(later)).await?;
                        return Ok(delivered);
                    }
                    changes = changes.item(later);
                    break;
                }
                added => changes = changes.and(added?).item(inbox::deletion(&*item.key)),
            }
            delivered.moved.push(item.key);
        }
        if let Some(message) = own {
            let saga_id = &message.saga;
            if let Some(name) = message.function.as_ref().filter(|_| !message.is_for(target.info()))
            {
                return Err(not_found(saga_id, other_function(target.info(), name)));
            }
            delivered.receipt = message.receipt(target.info());
            let is_repeat = self.is_repeat(delivered.receipt, &receipts).await?;
            if matches!(target, Target::Finished(..)) && !is_repeat {
                return Err(has_ended(saga_id));
            }
            if is_repeat {
                self.check_key(message, target.info()).await?;
                if delivered.moved.is_empty() {
                    return Ok(delivered);
                }
            }
            changes = changes.and(self.add_signal(&mut target, message, &mut receipts).await?);
        }
        self.save_signals(target, changes).await?;
        Ok(delivered)
    }

    async fn committed_signals(&self, saga_id: &str) -> Result<Vec<(Item, SignalMessage)>> {
        let query =
            ItemQuery::new(SAGA_MAIL, MAX_SIGNALS + 1).with_prefix(inbox::signal_prefix(saga_id));
        let mut messages = Vec::new();
        for item in self.store.items(&query).await? {
            if let InboxMessage::Signal(message) = InboxMessage::from_item(&item)? {
                messages.push((item, message));
            }
        }
        Ok(messages)
    }

    /// Whether one of these signals replaces a saga that has ended.
    async fn starts_again(&self, messages: &[&SignalMessage], ended: &SagaInfo) -> Result<bool> {
        for message in messages.iter().filter(|it| it.starts_again && it.is_for(ended)) {
            if !self.is_repeat(message.receipt(ended), &BTreeSet::new()).await? {
                return Ok(!self.may_be_undone(ended).await?);
            }
        }
        Ok(false)
    }

    fn started_by(&self, message: &SignalMessage) -> Option<(Tenant, SagaInfo)> {
        let ((tenant, input), name) = (message.start.clone()?, message.function.as_ref()?);
        let mut info = unstarted::of_client(
            &message.saga,
            name,
            input,
            message.conversation.clone(),
            &self.env(),
        );
        info.tag.clone_from(&message.tag);
        // For its sender, the saga exists from the signal on, and so must not miss later events in silence. A signal that starts
        // it again may be from the time of its predecessor.
        if !message.starts_again {
            info.started_at = info.started_at.min(message.sent_at);
        }
        Some((tenant, info))
    }

    /// Returns the saga that a committed signal is going to start, if no saga has the ID.
    pub(super) async fn about_to_start(&self, saga_id: &str) -> Result<Option<SagaInfo>> {
        let messages = self.committed_signals(saga_id).await?;
        Ok(messages.iter().find_map(|(_, message)| Some(self.started_by(message)?.1)))
    }

    async fn signal_target(&self, saga_id: &str) -> Result<Option<Target>> {
        if let Some(open) = self.open(saga_id).await? {
            return Ok(Some(Target::Unfinished(open)));
        }
        let Some(item) = self.store.item(FINISHED, saga_id).await? else { return Ok(None) };
        Ok(Some(SagaInfo::from_item(&item).map(|info| Target::Finished(item.clone(), info))?))
    }

    /// Fails if the key of a signal was used for another value, which would hide this one.
    pub(super) async fn check_key(&self, message: &SignalMessage, saga: &SagaInfo) -> Result<()> {
        let Some((receipt, own)) = message.receipt(saga).zip(message.fingerprint) else {
            return Ok(());
        };
        match self.store.item(SAGA_RECEIPT, &value_key(receipt)).await? {
            Some(first) if first.data != encode(&own) => {
                let why = "the signal was not sent, because its key was used for another value; give each signal its own key";
                // A conflict would be repeated. The typed client returns this as one.
                Err(Error::new(ErrorKind::Mismatch, "signal", why)
                    .with_context("saga", &*message.saga))
            }
            _ => Ok(()),
        }
    }

    pub(super) async fn is_repeat(
        &self,
        receipt: Option<Uuid>,
        new: &BTreeSet<Uuid>,
    ) -> Result<bool> {
        let Some(id) = receipt else { return Ok(false) };
        Ok(new.contains(&id) || self.store.item(SAGA_RECEIPT, &id.to_string()).await?.is_some())
    }

    /// Returns the change that stores its receipt. `receipts` are those of this commit.
    async fn add_signal(
        &self,
        target: &mut Target,
        message: &SignalMessage,
        receipts: &mut BTreeSet<Uuid>,
    ) -> Result<Changes> {
        let is_finished = matches!(target, Target::Finished(..));
        // The first signal stays, or a saga that never reads it would start again for ever.
        let is_first = matches!(target, Target::New(_, info) if info.inputs().is_empty());
        let info = target.info();
        let receipt = message.receipt(info);
        if self.is_repeat(receipt, receipts).await? {
            return Ok(Changes::new());
        }
        let mut input = message.input(info, !is_finished && !is_first);
        let now = self.now();
        let mut changes = Changes::new();
        if is_finished {
            info.keep_unread(input);
        } else {
            if let Some(sent) = self.sent_signal(message, info).await? {
                if let Input::Request { undoes, .. } = &mut input {
                    *undoes = sent.undoes;
                }
                let keys = message.key.iter().cloned().chain([sent.receipt.to_string()]);
                changes.items.extend(keys.map(|key| sent.put(key, now)));
            }
            info.add_input(input)?;
        }
        receipts.extend(receipt);
        changes.items.extend(receipt.zip(message.fingerprint).map(|(receipt, fingerprint)| {
            ItemChange::put(SAGA_RECEIPT, value_key(receipt), encode(&fingerprint))
                .due_at(now + RECEIPT_TIME)
        }));
        let state = if is_finished { Receipt::unread() } else { Receipt::Waiting };
        changes.items.extend(match message.earlier_receipt {
            Some(id) => Some(state.put(id, now)),
            // A step may withdraw its signal at the same time.
            None => receipt.map(|id| state.put(id, now).expect(Expected::Absent)),
        });
        Ok(changes)
    }

    /// Returns the record of a signal that this saga gets, if an undo concerns it.
    async fn sent_signal(
        &self,
        message: &SignalMessage,
        saga: &SagaInfo,
    ) -> Result<Option<SentSignal>> {
        let recipient = || Recipient::new(&saga.id, saga);
        if let Some(receipt) = message.earlier_receipt {
            let earlier = SentSignal::read(&*self.store, &receipt.to_string()).await?;
            return Ok(earlier.map(|sent| SentSignal { recipient: recipient(), ..sent }));
        }
        let (sender, undoes) = match message.step.as_deref() {
            None | Some(StepSignal::Plain) => return Ok(None),
            Some(StepSignal::Undoable(sender)) => (sender.clone(), None),
            Some(StepSignal::Undo(sender, undoes, _)) => (sender.clone(), *undoes),
        };
        Ok(message.receipt(saga).map(|receipt| SentSignal {
            sender,
            receipt,
            recipient: recipient(),
            undoes,
        }))
    }

    async fn save_signals(&self, target: Target, mut changes: Changes) -> Result<()> {
        let changes = match target {
            // It does not solve the problem of a stuck saga.
            Target::Unfinished(open) => return self.save(open, changes).await,
            Target::Finished(item, info) => {
                if info.encode() != item.data {
                    let lane = self.store.lane(FINISHED, &item.key).await?;
                    changes.items.extend(FailureRecord::of_unread(&info, lane, &self.env()));
                }
                let put = info.put(FINISHED, None).expect(Expected::Version(item.version));
                changes.item(ItemChange { due: item.due, ..put })
            }
            Target::New(tenant, info) => {
                unstarted::changes(&info, &tenant, self.now()).and(changes)
            }
        };
        storage::check(&changes)?;
        self.store.commit(changes).await
    }

    /// The saga existed when the signals were prepared, so its retention has ended since.
    async fn drop_signals(&self, saga_id: &str, moved: Vec<String>) -> Result<Delivered> {
        let absent = [UNFINISHED, FINISHED]
            .map(|kind| ItemChange::delete(kind, saga_id).expect(Expected::Absent));
        let deletions = absent.into_iter().chain(moved.iter().map(inbox::deletion));
        self.store.commit(deletions.fold(Changes::new(), Changes::item)).await?;
        tracing::error!(saga = %Escaped(&saga_id), signals = moved.len(), "signals dropped; their saga was deleted");
        Ok(Delivered { moved, ..Delivered::default() })
    }
}

pub(super) fn other_function(info: &SagaInfo, expected: &str) -> String {
    format!("the saga with this ID has the function '{}', not '{expected}'", info.name)
}

pub(crate) fn not_found(saga_id: &str, reason: impl Into<Cow<'static, str>>) -> Error {
    Error::new(ErrorKind::NotFound, "signal", reason).with_context("saga", saga_id)
}

pub(super) fn has_ended(saga_id: &str) -> Error {
    not_found(saga_id, "the saga has ended").with_source(SagaEnded)
}

fn value_key(receipt: Uuid) -> String {
    format!("value/{receipt}")
}
