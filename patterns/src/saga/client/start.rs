//! Starts a saga without its function, and recognises a repeated start.

use std::fmt::Display;

use postrider_core::{Error, ErrorKind, Escaped, Result};
use serde::Serialize;
use serde_json::Value;

use super::{SagaClient, sealed_inputs::InputKeys, to_input};
use crate::{
    background::repeat_on_conflict,
    codec::sealed::subjects_only,
    saga::{
        format::{
            Cause, Conversation, JournalEntry, SagaInfo, Shape, check_id, decode, journal_name,
            storage, unstarted,
        },
        function::SagaFunction,
    },
    store::Changes,
};

/// A request to start a saga.
pub(crate) struct Start<'a> {
    pub(crate) name: &'a str,
    pub(crate) saga_id: &'a str,
    pub(crate) input: Value,
    pub(crate) tag: Option<String>,
    shape: Shape,
    /// Those of the caller, which may differ from those of the instance that starts the saga.
    pub(crate) keys: InputKeys,
    pub(crate) conversation: Conversation,
}

impl<'a> Start<'a> {
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the ID or the input cannot be stored.
    pub(crate) fn new(name: &'a str, saga_id: &'a str, input: &impl Serialize) -> Result<Self> {
        check_id(saga_id).map_err(|reason| Error::new(ErrorKind::Invalid, "start", reason))?;
        let json = to_input(input)?;
        Ok(Self {
            name,
            saga_id,
            shape: Shape::with_random(input, &json),
            input: json,
            tag: None,
            keys: InputKeys::default(),
            conversation: Conversation::default(),
        })
    }

    pub(crate) fn invalid(&self, reason: impl Display) -> Error {
        Error::new(ErrorKind::Invalid, "start", reason.to_string())
            .with_context("saga", self.saga_id)
    }
}

impl SagaClient {
    /// Returns the request for a start by this client.
    pub(crate) fn start_of<'a>(
        &self,
        name: &'a str,
        saga_id: &'a str,
        input: &impl Serialize,
    ) -> Result<Start<'a>> {
        let (keys, conversation) = (self.keys.clone(), self.conversation.clone());
        Ok(Start { keys, conversation, ..Start::new(name, saga_id, input)? })
    }
    /// Returns the changes that start a saga without its function. They are empty if it was started before.
    pub(crate) async fn prepare_pending(&self, start: &Start<'_>) -> Result<Changes> {
        if self.is_started(start, None).await? {
            return Ok(Changes::new());
        }
        let mut info = unstarted::of_client(
            start.saga_id,
            start.name,
            start.input.clone(),
            start.conversation.clone(),
            &self.env(),
        );
        info.tag.clone_from(&start.tag);
        let changes = unstarted::changes(&info, &self.tenant, self.now());
        storage::check(&changes)?;
        changes.check()?;
        Ok(changes)
    }

    /// Starts a saga without its function. Returns whether it is new.
    pub(crate) async fn start_pending(&self, start: &Start<'_>) -> Result<bool> {
        repeat_on_conflict(|| async {
            let changes = self.prepare_pending(start).await?;
            if changes.is_empty() {
                return Ok(false);
            }
            self.store.commit(changes).await.map(|()| true)
        })
        .await
    }

    pub(crate) async fn is_started(
        &self,
        start: &Start<'_>,
        function: Option<&SagaFunction>,
    ) -> Result<bool> {
        let Start { name, saga_id, .. } = start;
        let Some((item, lane)) = self.find_with_lane(saga_id).await? else { return Ok(false) };
        self.own_lane("start", saga_id, lane)?;
        let info = SagaInfo::from_item(&item)?;
        let first = self.store.journal(&journal_name(saga_id), 1, 1).await?;
        let first =
            first.first().map(|entry| decode::<JournalEntry>(saga_id, entry)).transpose()?;
        let earlier = match first.map(|entry| entry.cause) {
            Some(Cause::Started(input)) => Some(input),
            _ => info.start_input,
        };
        if let Some(earlier) = earlier.filter(|_| info.name == *name)
            && self.is_same_input(start, function, earlier).await?
        {
            return Ok(true);
        }
        let reason = "a saga with this ID was started with another name or input. Use a new ID";
        Err(Error::new(ErrorKind::Mismatch, "start", reason).with_context("saga", *saga_id))
    }

    async fn is_same_input(
        &self,
        start: &Start<'_>,
        function: Option<&SagaFunction>,
        earlier: Value,
    ) -> Result<bool> {
        let Start { saga_id, input, shape, keys, .. } = start;
        if *input == earlier {
            return Ok(true);
        }
        let shape = function
            .map_or_else(|| shape.clone(), |function| function.shape_of_input(input, shape));
        if shape.matches_input(input, &earlier) {
            return Ok(true);
        }
        // Each repeat seals its values again.
        if !shape.matches_input(&subjects_only(input), &subjects_only(&earlier)) {
            return Ok(false);
        }
        let mut inputs = [input.clone(), earlier];
        let is_revealed = keys.reveal(&self.keys, &mut inputs).await?;
        let [input, earlier] = inputs.each_ref().map(subjects_only);
        let is_same = shape.matches_input(&input, &earlier);
        if is_same && !is_revealed {
            tracing::warn!(saga = %Escaped(saga_id), "a repeated start has sealed fields that this client cannot read; the first input stays");
        }
        Ok(is_same)
    }
}
