use std::borrow::Cow;

use postrider_core::{Error, ErrorKind, Result};
use serde::{Deserialize, Serialize};

use super::info::{SagaInfo, SagaStatus};
use crate::{
    consumer::Context,
    error::{HandlerError, PublishError, truncate},
    pubsub::{Event, EventBus},
    store::Changes,
    telemetry,
};

/// The length of an error or a problem in an event that would be too large with all of it.
const SHORT_TEXT_BYTES: usize = 256;

/// The event `saga.started`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SagaStarted {
    /// The ID of the saga.
    pub saga_id: String,
    /// The name of its function.
    pub name: String,
}

/// The event `saga.completed`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SagaCompleted {
    /// The ID of the saga.
    pub saga_id: String,
    /// The name of its function.
    pub name: String,
}

/// The event `saga.compensated`: the saga has failed, and its steps were undone.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SagaCompensated {
    /// The ID of the saga.
    pub saga_id: String,
    /// The name of its function.
    pub name: String,
    /// Why the saga has failed.
    pub error: HandlerError,
}

/// The event `saga.stuck`: the saga cannot continue without an operator or a new release.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SagaStuck {
    /// The ID of the saga.
    pub saga_id: String,
    /// The name of its function.
    pub name: String,
    /// The reason, and what to do.
    pub problem: String,
}

macro_rules! keyed_by_saga {
    ($event:ty, $name:literal) => {
        impl Event for $event {
            const TYPE: &'static str = $name;
            const DECLARES_KEY: Option<bool> = Some(true);

            fn aggregate_id(&self) -> Option<Cow<'_, str>> {
                Some(Cow::Borrowed(&self.saga_id))
            }
        }
    };
}

keyed_by_saga!(SagaStarted, "saga.started");
keyed_by_saga!(SagaCompleted, "saga.completed");
keyed_by_saga!(SagaCompensated, "saga.compensated");
keyed_by_saga!(SagaStuck, "saga.stuck");

/// Publishes the event of a new status.
pub(crate) fn publish(
    bus: &EventBus,
    status: SagaStatus,
    info: &SagaInfo,
    cause: &Context,
) -> Result<Changes> {
    let event = encode(bus, status, info, cause, usize::MAX);
    event.or_else(|_too_large| encode(bus, status, info, cause, SHORT_TEXT_BYTES)).map_err(
        |error| {
            Error::new(ErrorKind::Invalid, "publish", "cannot encode the event of a saga")
                .with_context("saga", &info.id)
                .with_source(error)
        },
    )
}

fn encode(
    bus: &EventBus,
    status: SagaStatus,
    info: &SagaInfo,
    cause: &Context,
    max_text_bytes: usize,
) -> Result<Changes, PublishError> {
    let (saga_id, name) = (info.id.clone(), info.name.clone());
    let short = |text: &str| truncate(text, max_text_bytes).into_owned();
    match (status, &info.result) {
        (SagaStatus::Completed, _) => bus.outbox_from(cause, &SagaCompleted { saga_id, name }),
        (SagaStatus::Compensated, Some(Err(error))) => {
            let error = if error.message().len().max(error.code().len()) > max_text_bytes {
                error.abridged(short)
            } else {
                error.clone()
            };
            bus.outbox_from(cause, &SagaCompensated { saga_id, name, error })
        }
        (SagaStatus::Stuck, _) => {
            let problem = short(info.problem.as_deref().unwrap_or_default());
            bus.outbox_from(cause, &SagaStuck { saga_id, name, problem })
        }
        _ => bus.outbox_from(cause, &SagaStarted { saga_id, name }),
    }
}

/// Logs and counts a new status.
pub(crate) fn record(status: SagaStatus, info: &SagaInfo) {
    let SagaInfo { id: saga, name, .. } = info;

    let status = match status {
        SagaStatus::Stuck => {
            let problem = info.problem.as_deref();
            tracing::error!(saga, name, problem, "saga stuck");
            "stuck"
        }
        SagaStatus::Completed => "completed",
        SagaStatus::Compensated => "compensated",
        SagaStatus::Running | SagaStatus::Compensating => "started",
    };
    tracing::debug!(saga, name, status, "new status of a saga");
    telemetry::metrics::saga(name, status);
}
