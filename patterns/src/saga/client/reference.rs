//! The typed client of one saga.

use std::{
    fmt,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use postrider_core::{Error, ErrorKind, Result};
use serde::de::{DeserializeOwned, IgnoredAny};

use super::{
    SagaClient,
    local::LocalInstance,
    signals::{has_ended, not_found, other_function},
    start::Start,
    waiting::result_of,
    within_step::within_handler,
};
use crate::{
    codec::{fingerprint, from_json_value},
    consumer::{Context, Outgoing},
    error::{HandlerError, SagaError, codes},
    saga::{
        format::{InboxMessage, SagaInfo, SagaStatus, SignalMessage, inbox, storage},
        function::{SagaId, SagaInput, SagaWithStatus, Signal, assert_signal},
    },
    store::Changes,
};

/// One saga, by its ID and the type of its input. It needs only the store: neither the function nor a service.
///
/// # Errors
///
/// All methods return the errors of the store. After [`ErrorKind::Unknown`], a start or a signal may have been stored, as it may
/// if its future is dropped. Repeating a start is safe, and so is repeating a signal that has a [key](Self::with_key).
///
/// | kind | cause |
/// |---|---|
/// | [`ErrorKind::NotFound`] | no saga of this type has the ID, or it has ended before a signal and has no running [restart](SagaClient::restart) |
/// | [`ErrorKind::Conflict`] | a start has the ID of a saga with another type or input, or the saga belongs to another tenant |
/// | [`ErrorKind::Rejected`] | 100 signals or 256 KiB wait for the saga already |
/// | [`ErrorKind::Invalid`] | the ID is empty or exceeds 1,019 bytes, or JSON cannot represent a value |
#[must_use = "it does nothing until a method is called"]
pub struct SagaRef<I> {
    client: Result<SagaClient>,
    id: SagaId<I>,
    start: Option<Result<serde_json::Value>>,
    tag: Option<String>,
    starts_again: bool,
    key: Option<String>,
    handler: Option<Context>,
}

impl SagaClient {
    /// Returns the typed client of the saga with this ID, which need not exist yet.
    ///
    /// Prefer `Postrider::saga`.
    pub fn saga<I: SagaInput>(&self, id: impl Into<SagaId<I>>) -> SagaRef<I> {
        SagaRef::new(Ok(self.clone()), id.into(), None)
    }
}

impl<I: SagaInput> SagaRef<I> {
    /// For the crate `postrider`.
    #[doc(hidden)]
    pub const fn new(client: Result<SagaClient>, id: SagaId<I>, handler: Option<Context>) -> Self {
        Self { client, id, start: None, tag: None, starts_again: false, key: None, handler }
    }

    /// The ID.
    #[must_use]
    pub const fn id(&self) -> &SagaId<I> {
        &self.id
    }

    /// Starts the saga, unless it was started before. When this returns, the saga is stored.
    ///
    /// # Errors
    ///
    /// See [`SagaRef`]. If this process has the function, also [`ErrorKind::Invalid`] if its first turn breaks a rule.
    pub async fn start(&self, input: &I) -> Result<SagaId<I>> {
        self.start_once(input).await.map(|_is_new| self.id.clone())
    }

    fn start_with(&self, input: &I) -> Result<Start<'_>> {
        let mut start = self.client()?.start_of(I::NAME, self.id.as_str(), input)?;
        start.tag = input.declared_tag();
        Ok(start)
    }

    async fn start_once(&self, input: &I) -> Result<bool> {
        let (client, start) = (self.client()?, self.start_with(input)?);
        if let Some(instance) = self.instance() {
            return instance.start(&start).await.map_err(taken_id);
        }
        client.start_pending(&start).await.map_err(taken_id)
    }

    /// Returns changes that start the saga if they are committed. They are empty if it was started before. If it is started
    /// between this call and the commit, that fails with [`ErrorKind::Conflict`]. Cancellation safe.
    ///
    /// # Errors
    ///
    /// As [`start`](Self::start).
    pub async fn start_on_commit(&self, input: &I) -> Result<Changes> {
        let (client, start) = (self.client()?, self.start_with(input)?);
        match self.instance() {
            Some(instance) => instance.start_on_commit(&start).await,
            None => client.prepare_pending(&start).await,
        }
        .map_err(taken_id)
    }

    /// [Starts](Self::start) the saga, and waits for its [result](Self::result). It continues if the future is dropped.
    ///
    /// # Errors
    ///
    /// Those of both.
    pub async fn run(&self, input: &I) -> Result<I::Output, SagaError> {
        let outcome = self.instance().map(|it| it.outcomes().subscribe(self.id.as_str()));
        let is_new = self.start_once(input).await?;
        let waiting = self.client()?.outcome(self.id.as_str(), outcome, is_new);
        result_of(within_handler(self.handler.as_ref(), waiting).await?)
    }

    /// Waits until the saga has ended, without a time limit, and returns its result. Cancellation safe.
    ///
    /// # Errors
    ///
    /// - [`SagaError::Failed`] if the saga has failed and its steps were undone
    /// - [`SagaError::Stuck`] if it needs an operator or a new release
    /// - [`SagaError::Other`] with the errors of [`SagaRef`], or if the service in this process stops. Call this again then
    pub async fn result(&self) -> Result<I::Output, SagaError> {
        let outcome = self.instance().map(|it| it.outcomes().subscribe(self.id.as_str()));
        if let Some(result) = self.try_result().await? {
            return Ok(result);
        }
        let waiting = self.client()?.outcome(self.id.as_str(), outcome, true);
        result_of(within_handler(self.handler.as_ref(), waiting).await?)
    }

    /// As [`result`](Self::result), but returns `None` instead of waiting.
    ///
    /// # Errors
    ///
    /// As [`result`](Self::result).
    pub async fn try_result(&self) -> Result<Option<I::Output>, SagaError> {
        Some(self.info().await?).filter(SagaInfo::has_outcome).map(result_of).transpose()
    }

    /// Returns the state of the saga, with its [failing](SagaInfo::failing) step. Cancellation safe.
    ///
    /// # Errors
    ///
    /// See [`SagaRef`].
    pub async fn status(&self) -> Result<SagaInfo> {
        self.client()?.with_failing(self.info().await?).await
    }

    async fn info(&self) -> Result<SagaInfo> {
        if self.starts_again {
            // A committed signal may be about to replace the saga that has ended.
            self.client()?.deliver_signals(self.id.as_str(), None).await?;
        }
        let why = match self.client()?.status(self.id.as_str()).await? {
            Some(info) if info.name == I::NAME => return Ok(info),
            Some(info) => other_function(&info, I::NAME),
            None => format!("no saga '{}' has this ID", I::NAME),
        };
        Err(Error::new(ErrorKind::NotFound, "read", why).with_context("saga", self.id.as_str()))
    }

    /// Returns what the function has last [set](crate::saga::SagaOf::set_status) as its status, in the type that the saga
    /// declares. `None` before that. Cancellation safe.
    ///
    /// # Errors
    ///
    /// As [`own_status`](Self::own_status).
    pub async fn declared_status(&self) -> Result<Option<I::Status>>
    where
        I: SagaWithStatus,
    {
        self.own_status().await
    }

    /// As [`declared_status`](Self::declared_status), for a saga that declares none. Cancellation safe.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the status is no `T`. Otherwise see [`SagaRef`].
    pub async fn own_status<T: DeserializeOwned>(&self) -> Result<Option<T>> {
        own_status_of(&self.info().await?)
    }

    /// Waits without a time limit until the saga has [set](crate::saga::SagaOf::set_status) a status that `is_wanted`, and returns that
    /// status. It returns at once if the current one is. Cancellation safe.
    ///
    /// It can miss a status that a later one soon replaces, so accept the later ones too. The status of a saga that has failed no
    /// longer counts.
    ///
    /// # Errors
    ///
    /// - those of [`result`](Self::result), if the saga fails or is stuck first
    /// - [`SagaError::Refused`] with the code [`NO_REPLY`](codes::NO_REPLY) if it succeeds without such a status
    /// - those of [`own_status`](Self::own_status)
    pub async fn wait_for_status(
        &self,
        is_wanted: impl Fn(&I::Status) -> bool + Sync,
    ) -> Result<I::Status, SagaError>
    where
        I: SagaWithStatus,
    {
        let wanted = |info: &SagaInfo| match info.status {
            SagaStatus::Running | SagaStatus::Completed => {
                own_status_of(info).map(|status| status.filter(&is_wanted))
            }
            _ => Ok(None),
        };
        let is_enough = |info: &SagaInfo| !matches!(wanted(info), Ok(None));
        let mut info = self.info().await?;
        if !is_enough(&info) {
            let waiting = self.client()?.state_or_outcome(self.id.as_str(), &is_enough);
            info = within_handler(self.handler.as_ref(), waiting).await?;
        }
        if let Some(status) = wanted(&info)? {
            return Ok(status);
        }
        result_of::<IgnoredAny>(info)?;
        let why = "the saga has succeeded without the awaited status";
        Err(SagaError::Refused(HandlerError::rejected(codes::NO_REPLY, why)))
    }

    /// [Cancels](SagaClient::cancel) the saga, with its children and tasks. Its result is then [`SagaError::Failed`], with `reason` as
    /// the message. Not cancellation safe, but idempotent.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the saga has succeeded or passed its pivot. Otherwise see [`SagaRef`].
    pub async fn cancel(&self, reason: &str) -> Result<()> {
        if matches!(self.info().await?.result, Some(Err(_))) {
            return Ok(());
        }
        match self.client()?.cancel(self.id.as_str(), reason).await {
            // It has failed just now.
            Err(error) if error.kind() == ErrorKind::NotFound => {
                if matches!(self.info().await?.result, Some(Err(_))) { Ok(()) } else { Err(error) }
            }
            cancelled => cancelled.map_err(taken_id),
        }
    }

    /// Lets a signal start the saga with `input`, if no saga has the ID. A saga that has ended does not start again.
    pub fn or_start(mut self, input: &I) -> Self {
        self.start = Some(Start::new(I::NAME, self.id.as_str(), input).map(|start| start.input));
        self.tag = input.declared_tag();
        self
    }

    /// As [`or_start`](Self::or_start), but a signal also starts a new saga if the one with this ID has ended.
    ///
    /// The ended saga stays until its retention ends, under an ID that begins with `{id}/ended-`. The
    /// [key](Self::with_key) of such a signal counts for both sagas, so a repeat starts nothing.
    ///
    /// If a saga ends without reading such a signal, the next saga gets it, and the signals that have followed it. Only the
    /// signal that has started a saga stays [unread](SagaInfo::unread_signals) there.
    pub fn or_start_again(mut self, input: &I) -> Self {
        self.starts_again = true;
        self.or_start(input)
    }

    /// Gives a signal a key. For 7 days, the saga ignores further signals with this type and key, and their senders receive
    /// the first reply. One with another value fails with [`ErrorKind::Conflict`].
    pub fn with_key(mut self, key: impl fmt::Display) -> Self {
        self.key = Some(key.to_string());
        self
    }

    /// Sends a signal, and returns when it is stored. If the saga ends without reading it, it remains among the
    /// [unread signals](SagaInfo::unread_signals). To act on that, use [`signal_or_commit`](Self::signal_or_commit).
    ///
    /// # Errors
    ///
    /// See [`SagaRef`].
    pub async fn signal<S: Signal>(&self, signal: &S) -> Result<()> {
        let mut message = self.message(signal)?;
        let outgoing = self.derive_key(signal, &mut message);
        let delivered = self.client()?.deliver_signals(self.id.as_str(), Some(&message)).await;
        delivered.map(|_| outgoing.into_iter().for_each(Outgoing::finish)).map_err(taken_id)
    }

    /// Sends a signal, and waits without a time limit until the saga has read and answered it.
    ///
    /// # Errors
    ///
    /// - [`SagaError::Refused`] if the saga has refused it. The code is
    ///   [`SIGNAL_UNREAD`](crate::codes::SIGNAL_UNREAD) if the saga has ended without reading it, and
    ///   [`NO_REPLY`](crate::codes::NO_REPLY) if it has dropped the handle of the reply
    /// - [`SagaError::Stuck`] if the saga is stuck, or cannot decode the signal. It keeps the signal
    /// - [`SagaError::Other`] with the errors of [`SagaRef`], or if the service in this process stops
    pub async fn ask<S: Signal>(&self, signal: &S) -> Result<S::Reply, SagaError> {
        let (client, mut message) = (self.client()?, self.message(signal)?);
        let outgoing = self.derive_key(signal, &mut message);
        message.key.get_or_insert_with(|| client.env().new_id().to_string());
        let delivered =
            client.deliver_signals(self.id.as_str(), Some(&message)).await.map_err(taken_id)?;
        outgoing.into_iter().for_each(Outgoing::finish);
        let id = delivered.restart.as_deref().unwrap_or(self.id.as_str());
        let waiting = client.reply(id, delivered.receipt.unwrap_or_default());
        within_handler(self.handler.as_ref(), waiting).await
    }

    /// Sends a signal, and stores `otherwise` with it. Use it for a payment that races a deadline, with the task that refunds it.
    ///
    /// It returns as soon as both are stored. If the saga has ended, ends without reading the signal, or
    /// [refuses](crate::saga::SignalReply::refuse) it, any instance with sagas commits `otherwise` within a minute. That can have tasks
    /// and published events. If a task's ID is in use, the service reports a problem, and commits them once the ID is free.
    ///
    /// The signal needs a [key](Self::with_key). For 90 days, a repeat with that key has no effect. So after an error or a dropped
    /// future, call it again.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::Invalid`] without a key, or if `otherwise` has a kept command or the events of an entity
    /// - [`ErrorKind::Conflict`] if the key was used for another value
    /// - [`ErrorKind::NotFound`] if no saga has the ID, because it may still start
    /// - the errors of the store
    pub async fn signal_or_commit<S: Signal>(&self, signal: &S, otherwise: Changes) -> Result<()> {
        let (client, message) = (self.client()?, self.message(signal)?);
        Box::pin(client.signal_or_commit(message, &otherwise)).await.map_err(taken_id)
    }

    /// Returns changes that send a signal if they are committed. They never conflict, and the limit on waiting signals does not
    /// apply. Such signals arrive in the order of these calls, if they are committed in that order. Cancellation safe.
    ///
    /// # Errors
    ///
    /// See [`SagaRef`]. If the saga ends after this call, the signal remains among its [unread](SagaInfo::unread_signals) ones.
    pub async fn signal_on_commit<S: Signal>(&self, signal: &S) -> Result<Changes> {
        let (client, message, id) = (self.client()?, self.message(signal)?, self.id.as_str());
        match client.find_with_lane(id).await? {
            Some((_, lane)) => {
                client.own_lane("signal", id, lane).map_err(taken_id)?;
                if !self.starts_again && !client.goes_on(self.info().await?).await? {
                    return Err(has_ended(id));
                }
                if message.fingerprint.is_some() {
                    client.check_key(&message, &self.info().await?).await.map_err(taken_id)?;
                }
            }
            None if message.start.is_some() || client.status(id).await?.is_some() => {}
            None => {
                let why = "no saga has this ID; to start it with the signal, add `or_start`";
                return Err(not_found(id, why));
            }
        }
        // It would block the later ones if it did not fit into an empty inbox.
        let mut empty = SagaInfo::new(id, I::NAME, client.env().new_id(), client.now());
        empty.add_input(message.input(&empty, true))?;
        let (time, number) =
            (client.now().timestamp_micros(), client.prepared.fetch_add(1, Relaxed));
        let key = format!("{}{time:020}/{number:020}/{}", inbox::signal_prefix(id), empty.run_id());
        let changes = Changes::new().item(InboxMessage::Signal(message).post(key));
        storage::check(&changes).map(|()| changes)
    }

    fn message<S: Signal>(&self, signal: &S) -> Result<SignalMessage> {
        const { assert_signal::<I, S>() };
        let client = self.client()?;
        let start = self.start.clone().transpose()?.map(|input| (client.tenant.clone(), input));
        let (function, key) = (Some(I::NAME.to_owned()), self.key.clone());
        Ok(SignalMessage {
            conversation: start.as_ref().map(|_| client.conversation.clone()).unwrap_or_default(),
            fingerprint: self.key.as_ref().and_then(|key| fingerprint(key.as_bytes(), signal)),
            function,
            start,
            tag: self.tag.clone(),
            starts_again: self.starts_again,
            key,
            ..client.message(self.id.as_str(), S::NAME, signal)?
        })
    }

    /// Gives the signal of a handler the same key in each run of that handler, unless it has one.
    fn derive_key<S: Signal>(&self, signal: &S, message: &mut SignalMessage) -> Option<Outgoing> {
        let handler = self.handler.as_ref().filter(|_| message.key.is_none())?;
        let outgoing = handler.outgoing(&("signal", self.id.as_str(), S::NAME, signal))?;
        message.key = Some(outgoing.key().to_string());
        Some(outgoing)
    }

    fn client(&self) -> Result<&SagaClient> {
        self.client.as_ref().map_err(Clone::clone)
    }

    /// Returns the instance in this process, if it has the function.
    fn instance(&self) -> Option<Arc<dyn LocalInstance>> {
        self.client.as_ref().ok()?.local().filter(|it| it.has_function(I::NAME))
    }
}

fn own_status_of<T: DeserializeOwned>(info: &SagaInfo) -> Result<Option<T>> {
    info.own_status.as_ref().map(from_json_value).transpose().map_err(|error| {
        let why = format!("cannot decode the status of the saga: {error}");
        Error::new(ErrorKind::Invalid, "read", why).with_context("saga", &*info.id)
    })
}

/// A mismatch would count as a fault of the server, although the caller has reused an ID.
fn taken_id(error: Error) -> Error {
    match error.kind() {
        ErrorKind::Mismatch => Error::new(ErrorKind::Conflict, "start", error.message().to_owned()),
        _ => error,
    }
}

impl<I> fmt::Debug for SagaRef<I> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SagaRef")
            .field("id", &self.id)
            .field("key", &self.key)
            .finish_non_exhaustive()
    }
}
