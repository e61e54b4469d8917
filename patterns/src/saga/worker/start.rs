//! Starts a saga with its first turn, each ID once.

use std::{sync::Arc, time::Duration};

use postrider_core::{Error, ErrorKind, Result};
use serde::Deserialize;

use super::{family::Family, instance::Instance};
use crate::{
    background::Backoff,
    saga::{
        client::{SagaClient, Start},
        engine::{Engine, Trigger},
        format::{JournalEntry, ReplyAddress, SagaInfo, storage},
        function::SagaFunction,
        steps::StepSaga,
    },
    store::Changes,
};

/// The delays while another task starts the same saga.
const MIN_DELAY: Duration = Duration::from_millis(10);
const MAX_DELAY: Duration = Duration::from_secs(10);

impl Instance {
    pub(super) fn client(self: &Arc<Self>) -> SagaClient {
        SagaClient {
            instance: Some(Arc::downgrade(self) as _),
            keys: self.keys.clone(),
            ..SagaClient::new(&self.store).on(&self.transport)
        }
    }

    /// Starts a saga, unless it was started before. Returns whether it is new. `reply` is ignored otherwise.
    pub(super) async fn start_once(
        self: &Arc<Self>,
        start: &Start<'_>,
        reply: Option<&ReplyAddress>,
    ) -> Result<bool> {
        let mut backoff = Backoff::new(MIN_DELAY, MAX_DELAY);
        loop {
            if self.try_start(start, reply).await? {
                return Ok(true);
            }
            if self.check_existing(start).await? {
                return Ok(false);
            }
            // Another task is starting it.
            backoff.wait().await;
        }
    }

    /// Returns the changes that start a saga for any instance. They are empty if it was started before.
    pub(super) async fn prepare_start(self: &Arc<Self>, start: &Start<'_>) -> Result<Changes> {
        if self.check_existing(start).await? {
            return Ok(Changes::new());
        }
        let Some(mut saga) = self.first_turn(start, None)? else {
            return self.client().prepare_pending(start).await;
        };
        let now = self.env.timestamp();
        saga.handle(Trigger::Started(None), now);
        saga.handle(Trigger::HandedOver, now);
        let changes = self.changes(&mut saga).await?;
        storage::check(&changes)?;
        changes.check()?;
        Ok(changes)
    }

    /// Returns false if a saga with this ID exists, or is being started.
    async fn try_start(
        self: &Arc<Self>,
        start: &Start<'_>,
        reply: Option<&ReplyAddress>,
    ) -> Result<bool> {
        let Some(mut saga) = self.first_turn(start, reply)? else {
            return Box::pin(self.client().start_pending(start)).await;
        };
        let Some(mut slot) = self.slots.reserve(start.saga_id) else { return Ok(false) };
        let now = self.env.timestamp();
        saga.handle(Trigger::Started(Some(self.room())), now);
        // A stop must wait for the commit, or it could not hand the saga over.
        let mut starting = Some(self.tasks.token());
        if !saga.is_at_rest() && !self.activate(&mut slot) {
            starting = None;
            saga.handle(Trigger::HandedOver, now);
        }
        let mut family = Family::default();
        let stored = self.commit(&mut saga, &mut family).await;
        if stored.is_ok() && !saga.is_at_rest() {
            self.spawn(slot, Some((saga, family)));
        } else {
            self.free(slot);
            self.await_child(saga, family);
        }
        drop(starting);
        match stored {
            Err(error) if error.kind() == ErrorKind::Conflict => Ok(false),
            stored => stored.map(|()| true),
        }
    }

    fn function(&self, start: &Start<'_>) -> Result<&SagaFunction> {
        self.function_named(start.name).map_err(|error| error.with_context("saga", start.saga_id))
    }

    pub(super) fn function_named(&self, name: &str) -> Result<&SagaFunction> {
        self.functions.get(name).ok_or_else(|| {
            let reason = format!("there is no saga function '{name}'; add it with `Sagas::on`");
            Error::new(ErrorKind::Invalid, "start", reason)
        })
    }

    /// Returns `None` if the turn has failed, and must be held.
    fn first_turn(
        &self,
        start: &Start<'_>,
        reply: Option<&ReplyAddress>,
    ) -> Result<Option<Engine>> {
        let function = self.function(start)?;
        // No release could correct a later step, because it is data.
        if start.name == StepSaga::NAME {
            for call in StepSaga::deserialize(&start.input).unwrap_or_default().calls() {
                self.steps.check(&call).map_err(|reason| start.invalid(reason))?;
            }
        }
        let now = self.env.timestamp();
        let mut info = SagaInfo::new(start.saga_id, start.name, self.env.new_id(), now);
        info.conversation = Some(start.conversation.clone());
        info.tag = start.tag.clone().or_else(|| function.tag_of(&start.input));
        reply.into_iter().for_each(|reply| info.add_reply(reply.clone()));
        let check = |entry: &JournalEntry| self.steps.check_entry(entry);
        Engine::start(info, function, start.input.clone(), self.options.hold_time, now, check)
            .map_err(|reason| start.invalid(reason))
    }

    /// Returns false if the saga does not exist.
    async fn check_existing(self: &Arc<Self>, start: &Start<'_>) -> Result<bool> {
        self.client().is_started(start, Some(self.function(start)?)).await
    }
}
