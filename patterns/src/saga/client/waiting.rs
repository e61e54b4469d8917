//! Waits for the end of a saga, or for the reply to a signal.

use std::{any::TypeId, future::pending, pin::pin, sync::Arc, time::Duration};

use postrider_core::{Error, ErrorKind, Result};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::{Instant, timeout, timeout_at};
use uuid::Uuid;

use super::{
    SagaClient, local::LocalInstance, outcomes::OutcomeReceiver, within_step::is_within_step,
};
use crate::{
    background::Backoff,
    codec::from_json_value,
    error::{HandlerError, SagaError, SagaProblem, codes},
    saga::format::{Receipt, SagaInfo, UNFINISHED, decode},
    store::{Board, kinds::SAGA_RECEIPT, known},
};

/// Until then, a caller beside an instance only waits for that instance.
const FIRST_LOOK: Duration = Duration::from_millis(10);
/// The delays between searches for a held child. Each reads the journal.
const CHILD_SEARCHES: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// For so long, the store is not asked for the outcome of a saga that has a task here. Most sagas end earlier.
const MAX_TRUST: Duration = Duration::from_secs(1);

/// How often a caller that waits for a reply looks whether the saga is stuck.
const STUCK_CHECK: Duration = Duration::from_millis(500);

type Condition<'a> = dyn Fn(&SagaInfo) -> bool + Sync + 'a;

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
        let trusted_until = env.deadline(MAX_TRUST);
        let mut own_outcome = pin!(async {
            match async { outcome.as_mut()?.recv().await }.await {
                Some(info) => info,
                None => pending().await,
            }
        });
        let in_store = async {
            let mut is_known = is_new && local.instance.is_some();
            let mut looks = Backoff::new(FIRST_LOOK, MAX_TRUST);
            while is_known {
                looks.wait().await;
                let is_here = local.instance.iter().any(|it| it.has_saga(saga_id));
                is_known = is_here && env.now() < trusted_until;
            }
            Box::pin(self.stored_outcome(saga_id, trusted_until, &|_| false)).await
        };
        tokio::select! {
            biased;
            info = &mut own_outcome => Ok(info),
            // Another instance may run the saga.
            info = in_store => info,
            error = local.stopped(saga_id) => Err(error),
        }
    }

    /// As [`outcome`](Self::outcome), but also returns an earlier state that `is_enough`.
    pub(super) async fn state_or_outcome(
        &self,
        saga_id: &str,
        is_enough: &Condition<'_>,
    ) -> Result<SagaInfo> {
        let local = Local::of(self);
        tokio::select! {
            biased;
            info = self.stored_outcome(saga_id, self.env().deadline(MAX_TRUST), is_enough) => info,
            error = local.stopped(saga_id) => Err(error),
        }
    }

    /// Looks for a held descendant from `search_at` on.
    async fn stored_outcome(
        &self,
        saga_id: &str,
        mut search_at: Instant,
        is_enough: &Condition<'_>,
    ) -> Result<SagaInfo> {
        let env = self.env();
        // Its end deletes this item.
        let watch = Board::of(&self.store).watch_items(&[(UNFINISHED, saga_id)]);
        let mut searches = CHILD_SEARCHES;
        loop {
            let item = self.store.item(UNFINISHED, saga_id).await?;
            let info = match item.as_ref().map(SagaInfo::from_item) {
                Some(Ok(info)) => Some(info),
                _ => self.status(saga_id).await?,
            };
            let Some(mut info) = info else {
                let reason = "the saga has ended, and was deleted after its retention time";
                return Err(
                    Error::new(ErrorKind::NotFound, "run", reason).with_context("saga", saga_id)
                );
            };
            if info.has_outcome() || is_enough(&info) {
                return Ok(info);
            }
            if env.now() >= search_at {
                if info.result.is_none()
                    && let Some(child) = self.held_descendant(&info).await?
                {
                    info.show_hold_of(&child);
                    return Ok(info);
                }
                search_at = env.deadline(searches.next_delay());
            }
            let _is_time = timeout_at(search_at, watch.changed([known(item.as_ref())])).await;
        }
    }

    /// Waits for the reply to a signal.
    pub(crate) async fn reply<R: DeserializeOwned + 'static>(
        &self,
        saga_id: &str,
        receipt: Uuid,
    ) -> Result<R, SagaError> {
        let (local, receipt) = (Local::of(self), receipt.to_string());
        let watch = Board::of(&self.store).watch_items(&[(SAGA_RECEIPT, &receipt)]);
        let mut may_be_stuck = false;
        loop {
            let item = self.store.item(SAGA_RECEIPT, &receipt).await?;
            let mark = known(item.as_ref());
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
            if may_be_stuck
                && let Some(info) = self.status(saga_id).await?.filter(SagaInfo::needs_help)
            {
                return Err(stuck(info));
            }
            tokio::select! {
                biased;
                changed = timeout(STUCK_CHECK, watch.changed([mark])) => may_be_stuck = changed.is_err(),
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
