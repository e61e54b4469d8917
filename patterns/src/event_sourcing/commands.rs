//! Runs the handler of a command on its entity.

use std::time::Duration;

use postrider_core::{Error, Escaped, HeaderValue};
use serde::Serialize;
use tokio::time::sleep;

use super::{Aggregate, Entity, Repository, erased_steps::is_of_earlier_life, recorded::LoadError};
use crate::{
    background::Conflicts,
    consumer::Context,
    error::{ErrorClass, HandlerError, codes},
    message::headers,
    store::{EventQuery, check_entity_id},
};

/// A command in a line waits for another release for this fraction of the time in which its entity has stood still, within these limits.
const WAIT_DIVISOR: u32 = 10;
const MIN_WAIT: Duration = Duration::from_millis(10);
const MAX_WAIT: Duration = Duration::from_secs(10);

/// For the crate `postrider`: the end of one run of a handler.
#[derive(Debug)]
#[allow(clippy::exhaustive_enums, reason = "it is hidden")]
pub enum Attempt<T> {
    /// The reply.
    Done(T),
    /// Nothing was committed, because another writer came first.
    Conflict(HandlerError),
}

impl<A: Aggregate> Repository<A> {
    /// For `ServiceBuilder::decide`, which describes it.
    #[doc(hidden)]
    pub async fn decide<T: Serialize>(
        &self,
        command_type: &str,
        context: &Context,
        decide: impl Fn(&mut Entity<A>) -> Result<T, HandlerError>,
    ) -> Result<T, HandlerError> {
        let decide = &decide;
        let attempt = |entity| async move {
            let (entity, reply) = self.decide_on(entity, decide)?;
            match self.save_with_reply(context, entity, reply).await {
                Err(error) if error.class() == ErrorClass::Conflict => Ok(Attempt::Conflict(error)),
                saved => saved.map(Attempt::Done),
            }
        };
        self.run_command(command_type, context, attempt).await
    }

    /// For the crate `postrider`: returns whether another writer has saved events since the entity was loaded.
    #[doc(hidden)]
    pub async fn has_changed(&self, entity: &Entity<A>) -> Result<bool, Error> {
        Ok(self.last_event(entity.id()).await?.1 != entity.saved_version())
    }

    /// For the crate `postrider`: passes the current entity of a command to `attempt`, until that has no conflict.
    #[doc(hidden)]
    pub async fn run_command<T, F: Future<Output = Result<Attempt<T>, HandlerError>>>(
        &self,
        command_type: &str,
        context: &Context,
        attempt: impl Fn(Entity<A>) -> F,
    ) -> Result<T, HandlerError> {
        let id = context.command()?.aggregate_id;
        check_entity_id(A::TYPE, &id)?;
        let _turn = while_wanted(context, self.take_turn(&id)).await?;
        let mut conflicts = Conflicts::new();
        let mut last_version = None;
        loop {
            let entity = match self.load_in_turn(&id).await {
                Ok(entity) => entity,
                Err(LoadError::Undecodable(error)) => {
                    let refusal = refusal(command_type, &error);
                    return Err(match self.wait_in_line(context, &id).await? {
                        Some(wait) => refusal.postponed_by(wait),
                        None => refusal,
                    });
                }
                Err(LoadError::Store(error)) => return Err(error.into()),
            };
            // Another writer has made progress. Any other conflict may be permanent.
            if last_version.replace(entity.version()) != Some(entity.version()) {
                conflicts.extend();
            }
            let conflict = match attempt(entity).await? {
                Attempt::Done(reply) => return Ok(reply),
                Attempt::Conflict(conflict) => conflict,
            };
            context.task_result().iter().for_each(|task| task.run.note_conflict());
            context.check_claim().await?;
            context.set_committing(false);
            let delay = conflicts.next_delay(&self.env).ok_or(conflict)?;
            while_wanted(context, sleep(delay)).await?;
        }
    }

    /// For `decide_in`: refuses the events of an undo if the entity of its step was erased in between. Another one may have its ID now.
    ///
    /// The undo counts as done, unless it `has_other_effects`. Then only an operator knows whether those are still due.
    #[doc(hidden)]
    pub async fn check_undo(
        &self,
        context: &Context,
        entity: &Entity<A>,
        has_other_effects: bool,
    ) -> Result<(), HandlerError> {
        let undone =
            context.message().headers.get(headers::UNDONE_ENTITY).and_then(HeaderValue::as_text);
        if entity.uncommitted().is_empty() || undone != Some(A::TYPE) {
            return Ok(());
        }
        let command = context.command()?;
        if command.aggregate_id != entity.id()
            || (entity.saved_version() > 0
                && !is_of_earlier_life(&*self.store, &A::stream(entity.id()), &command.id).await?)
        {
            return Ok(());
        }
        let code = if has_other_effects { codes::UNDO_IN_DOUBT } else { codes::ERASED };
        Err(HandlerError::rejected(
            code,
            "the undo has saved nothing, because the entity of its step was erased",
        ))
    }

    /// Returns how long a refused command waits for another release. `None` unless it holds up a line.
    async fn wait_in_line(&self, context: &Context, id: &str) -> Result<Option<Duration>, Error> {
        let message = context.message();
        // As a dead letter, it would hold its line until an operator redrives it.
        if message.headers.get(headers::LINE).is_none() {
            return Ok(None);
        }
        let newest =
            self.store.events(&EventQuery::stream(A::stream(id), 1).newest_first()).await?.pop();
        let since = newest.map(|event| event.time).max(message.timestamp);
        let standstill = since
            .and_then(|since| (context.env().timestamp() - since).to_std().ok())
            .unwrap_or_default();
        Ok(Some((standstill / WAIT_DIVISOR).clamp(MIN_WAIT, MAX_WAIT)))
    }
}

/// Leaves a command to another release, because this one cannot decode an event.
fn refusal(command_type: &str, error: &Error) -> HandlerError {
    tracing::warn!(command_type, error = %Escaped(error), "command not handled, because its entity cannot be loaded");
    HandlerError::unreadable_entity(command_type, error)
}

async fn while_wanted<F: Future>(context: &Context, waiting: F) -> Result<F::Output, HandlerError> {
    let output = context.cancellation().run_until_cancelled(waiting).await;
    output.ok_or_else(|| {
        let is_late = context.remaining() == Some(Duration::ZERO);
        let class = if is_late { ErrorClass::DeadlineExceeded } else { ErrorClass::Cancelled };
        HandlerError::new(class, "the command was not handled, because it was still waiting for other commands of its entity")
    })
}
