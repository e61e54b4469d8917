//! Continues the trace and the baggage of the code that has started a saga, on any instance.
//!
//! They are in an item beside the saga. A stored item can outlast its saga, so it has its own cleanup.

use std::{collections::BTreeMap, time::Duration};

use chrono::{DateTime, Utc};
use postrider_core::{Escaped, Message, Result};
use serde::{Deserialize, Serialize};
use tracing::Span;
use uuid::Uuid;

use super::{
    info::SagaInfo,
    storage::{UNFINISHED, encode},
};
use crate::{
    message::headers,
    store::{Changes, Duty, Item, ItemChange, Next, Store, kinds::SAGA_TRACE},
    telemetry,
};

/// When the cleanup first looks whether the saga of an item has ended, and how often after that.
const FIRST_CHECK: Duration = Duration::from_secs(60 * 60);
const CHECK_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);

#[derive(Serialize, Deserialize)]
pub(crate) struct Trace {
    /// The ID of a saga can be used again.
    run_id: Uuid,
    headers: BTreeMap<String, String>,
}

impl Trace {
    /// Returns the current trace for a new saga, if the program exports traces and has one.
    pub(crate) fn current(info: &SagaInfo) -> Option<Self> {
        let mut message = Message::new("");
        telemetry::write_current(&mut message);
        let header = |name: &str| {
            let value = message.headers.get(name)?.as_text()?;
            Some((name.to_owned(), value.to_owned()))
        };
        let names = [headers::TRACEPARENT, headers::TRACESTATE, headers::BAGGAGE];
        let headers: BTreeMap<_, _> = names.into_iter().filter_map(header).collect();
        (!headers.is_empty()).then(|| Self { run_id: info.run_id(), headers })
    }

    pub(crate) fn change(&self, saga_id: &str, now: DateTime<Utc>) -> ItemChange {
        ItemChange::put(SAGA_TRACE, saga_id, encode(self)).due_at(now + FIRST_CHECK)
    }

    /// A saga does not wait for its trace.
    async fn load(store: &dyn Store, info: &SagaInfo) -> Option<Self> {
        let item = store.item(SAGA_TRACE, &info.id).await.inspect_err(|error| {
            tracing::warn!(saga = info.id, error = %Escaped(error), "trace of a saga not read");
        });
        let trace: Self = serde_json::from_slice(&item.ok()??.data).ok()?;
        (trace.run_id == info.run_id()).then_some(trace)
    }
}

/// Creates the span in which a saga runs until it ends or leaves the memory. Without `trace`, reads it from the store.
pub(crate) async fn span(store: &dyn Store, info: &SagaInfo, trace: Option<Trace>) -> Span {
    let Some(span) = telemetry::saga_span(&info.name, &info.id) else { return Span::none() };
    let trace = if trace.is_some() { trace } else { Trace::load(store, info).await };
    let mut message = Message::new("");
    for (name, value) in trace.into_iter().flat_map(|trace| trace.headers) {
        message.headers.set(name, value);
    }
    telemetry::set_parent(&span, &message);
    span
}

/// Deletes the traces of sagas that have ended.
pub(crate) async fn sweep(duty: &Duty<'_>) -> Result<Next> {
    let store = duty.store();
    let if_ended = |trace: Item| async move {
        Ok(store.item(UNFINISHED, &trace.key).await?.is_none().then(Changes::new))
    };
    duty.sweep_with(CHECK_INTERVAL, if_ended).await
}
