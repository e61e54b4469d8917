//! Waits for the end of a saga, or for the reply to a signal.

use std::{any::TypeId, future::pending, sync::Arc, time::Duration};

use postrider_core::{Error, ErrorKind, Result};
use serde::de::DeserializeOwned;
use serde_json::Value;
use uuid::Uuid;

use super::{
    SagaClient, local::LocalInstance, outcomes::OutcomeReceiver, within_step::is_within_step,
};
use crate::{
    background::Backoff,
    codec::from_json_value,
    error::{HandlerError, SagaError, SagaProblem, codes},
    saga::format::{Receipt, SagaInfo, decode},
    store::kinds::SAGA_RECEIPT,
};

/// The delays between queries for the result of a saga that runs in another instance.
const BESIDE_INSTANCE: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(10));
const WITHOUT_INSTANCE: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(1));

/// The delays between searches for a held child. Each reads the journal.
const CHILD_SEARCHES: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// For so long, the store is not asked for the outcome of a saga that has a task here. Most sagas end earlier.
const MAX_TRUST: Duration = Duration::from_secs(1);

const MAX_REPLY_DELAY: Duration = Duration::from_millis(500);

/// The instance in this process, while a caller waits.
struct Local {
    instance: Option<Arc<dyn LocalInstance>>,
    was_stopped: bool,
    /// A step that waits for a saga must not take the place that the saga needs.
    _loan: Option<Box<dyn Send + Sync>>,
}

impl Local {
    fn of(client: &SagaClient) -> Self {
        let instance = client.local();
        let was_stopped = instance.as_ref().is_none_or(|it| it.stop().is_cancelled());
        let loan = instance.as_ref().filter(|_| is_within_step()).map(|it| it.lend_place());
        Self { instance, was_stopped, _loan: loan }
    }

    /// A handler that waits for a saga must not delay the end of its process.
    async fn stopped(&self, saga_id: &str) -> Error {
        match self.instance.as_ref().filter(|_| !self.was_stopped) {
            Some(instance) => instance.stop().cancelled().await,
            None => pending().await,
        }
        let reason = "this instance was stopped; another one continues the saga";
        Error::new(ErrorKind::Unknown, "run", reason).with_context("saga", saga_id)
    }
}

impl SagaClient {
    /// Waits until a saga has ended or is stuck, or until a descendant is held. It then has the problem of that one.
    pub(crate) async fn outcome(
        &self,
        saga_id: &str,
        mut outcome: Option<OutcomeReceiver>,
        is_new: bool,
    ) -> Result<SagaInfo> {
        let (local, env) = (Local::of(self), self.env());
        let mut backoff = if outcome.is_some() { BESIDE_INSTANCE } else { WITHOUT_INSTANCE };
        let (mut is_known, trusted_until) = (is_new, env.deadline(MAX_TRUST));
        let (mut searches, mut search_at) = (CHILD_SEARCHES, trusted_until);
        loop {
            if !is_known {
                let Some(mut info) = self.status(saga_id).await? else {
                    let reason = "the saga has ended, and was deleted after its retention time";
                    return Err(Error::new(ErrorKind::NotFound, "run", reason)
                        .with_context("saga", saga_id));
                };
                if info.has_outcome() {
                    return Ok(info);
                }
                if info.result.is_none() && env.now() >= search_at {
                    if let Some(child) = Box::pin(self.held_descendant(&info)).await? {
                        info.show_hold_of(&child);
                        return Ok(info);
                    }
                    search_at = env.deadline(searches.next_delay());
                }
            }
            tokio::select! {
                biased;
                Some(info) = async { outcome.as_mut()?.recv().await } => return Ok(info),
                // Another instance may run the saga.
                () = backoff.wait() => {
                    is_known = env.now() < trusted_until && local.instance.iter().any(|it| it.has_saga(saga_id));
                }
                error = local.stopped(saga_id) => return Err(error),
            }
        }
    }

    /// Waits for the reply to a signal.
    pub(crate) async fn reply<R: DeserializeOwned + 'static>(
        &self,
        saga_id: &str,
        receipt: Uuid,
    ) -> Result<R, SagaError> {
        let (local, mut backoff) =
            (Local::of(self), Backoff::new(Duration::from_millis(1), MAX_REPLY_DELAY));
        loop {
            let item = self.store.item(SAGA_RECEIPT, &receipt.to_string()).await?;
            match item.map(|item| decode(saga_id, &item.data)).transpose()? {
                Some(Receipt::Answered(Err(error))) if error.code() == Receipt::KEPT => {
                    return Err(SagaError::Stuck(error.message().to_owned().into()));
                }
                Some(Receipt::Answered(outcome)) => {
                    return decoded(saga_id, &outcome.map_err(SagaError::Refused)?);
                }
                Some(Receipt::Read) if TypeId::of::<R>() == TypeId::of::<()>() => {
                    return decoded(saga_id, &Value::Null);
                }
                Some(Receipt::Read) => {
                    let error = HandlerError::rejected(
                        codes::NO_REPLY,
                        "the saga has read the signal, but has not answered it",
                    );
                    return Err(SagaError::Refused(error));
                }
                Some(Receipt::Waiting) | None => {}
            }
            let delay = backoff.next_delay();
            if delay == MAX_REPLY_DELAY
                && let Some(info) = self.status(saga_id).await?.filter(SagaInfo::needs_help)
            {
                return Err(stuck(info));
            }
            tokio::select! {
                biased;
                () = tokio::time::sleep(delay) => {}
                error = local.stopped(saga_id) => return Err(error.into()),
            }
        }
    }
}

/// Returns the result of a saga that [has an outcome](SagaInfo::has_outcome).
pub(crate) fn result_of<T: DeserializeOwned>(info: SagaInfo) -> Result<T, SagaError> {
    match info.result {
        Some(Ok(result)) => decoded(&info.id, &result),
        Some(Err(error)) => Err(SagaError::Failed(error)),
        None => Err(stuck(info)),
    }
}

fn stuck(info: SagaInfo) -> SagaError {
    let is_held = info.is_stuck_by_hold();
    SagaError::Stuck(SagaProblem::new(info.problem.unwrap_or_default(), is_held))
}

fn decoded<T: DeserializeOwned>(saga_id: &str, value: &Value) -> Result<T, SagaError> {
    from_json_value(value).map_err(|error| {
        let error = Error::new(ErrorKind::Invalid, "run", "cannot decode the result of the saga")
            .with_source(error);
        SagaError::Other(error.with_context("saga", saga_id))
    })
}
