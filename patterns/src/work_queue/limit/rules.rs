//! Finds the bucket of a task.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use postrider_core::Envelope;
use uuid::Uuid;

use super::Limit;
use crate::{
    consumer::panic_message,
    error::HandlerError,
    message::derived_id,
    store::{Lane, Store, StoreFeature},
    version::{Accepts, HandlerTable, Labelled},
    work_queue::{
        handler::{Params, Registered},
        processor::TaskProcessor,
        wire::Head,
    },
};

/// A limit and one of its keys.
#[derive(Debug, Clone)]
pub(super) struct Bucket {
    /// A hash, because keys can be long or secret.
    pub(super) id: Uuid,
    pub(super) limit: Arc<Limit>,
}

/// The limits of a worker.
#[derive(Debug, Default)]
pub(in crate::work_queue) struct Rules(Vec<Arc<Limit>>);

impl Rules {
    pub(in crate::work_queue) fn push(&mut self, limit: Limit) {
        self.0.push(Arc::new(limit));
    }

    pub(in crate::work_queue) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(in crate::work_queue) fn problems(
        &self,
        handlers: &HandlerTable<Registered>,
        store: Option<&Arc<dyn Store>>,
    ) -> Vec<String> {
        let mut problems: Vec<_> =
            self.0.iter().filter_map(|limit| limit.problem()).map(str::to_owned).collect();
        if !self.is_empty() && !store.is_some_and(|store| store.supports(StoreFeature::Tenants)) {
            problems.push(match store {
                None => "its limits need a store; call Worker::store".to_owned(),
                Some(_) => "its limits need a store with the feature Tenants".to_owned(),
            });
        }
        let uses = |limit: &Limit, handler: &Accepts| match limit.keys.len() {
            0 => 1,
            _ => limit.keys_for(handler).count(),
        };
        for (handler, _) in handlers.entries() {
            let Accepts { name, version, .. } = handler;
            let mut limited = self.0.iter().flat_map(|limit| &limit.keys);
            match self.0.iter().map(|limit| uses(limit, handler)).sum() {
                0 if limited.any(|(it, _)| it.first_name() == handler.first_name()) => problems.push(format!(
                    "version {version} of '{name}' would bypass the limit of that type; call Limit::by for it too"
                )),
                0_usize | 1 => {}
                _ => problems.push(format!(
                    "tasks of type '{name}' have several limits or keys; combine a rate and \
                     a concurrency with Limit::and_at_once"
                )),
            }
        }
        for (index, limit) in self.0.iter().enumerate() {
            if let Some((Accepts { name: first, .. }, _)) = limit.keys.first()
                && handlers.entries().iter().all(|(handler, _)| uses(limit, handler) == 0)
            {
                problems.push(format!("tasks of type '{first}' have a limit, but no handler"));
            }
            if let Some(name) = &limit.name
                && self.0[..index].iter().any(|other| other.name == limit.name)
            {
                problems.push(format!(
                    "two limits are named '{name}'; call Limit::by on one for each task type"
                ));
            }
        }
        problems
    }

    /// Returns `None` if the task has no limit, or if the processor will not call a handler for it.
    pub(super) fn bucket_of(
        &self,
        received: &Arc<Envelope>,
        processor: &TaskProcessor,
        lane: &Lane,
    ) -> Result<Option<Bucket>, HandlerError> {
        if self.is_empty() {
            return Ok(None);
        }
        let foreign = processor.decoding.read(received, processor.limits)?;
        let message = &foreign.as_ref().map_or(received, |foreign| &foreign.envelope).message;
        let Head { codec, version, task_type, .. } = processor.head(message, foreign.as_ref())?;
        let Some(name) = task_type.as_deref().filter(|it| processor.handlers.contains(it)) else {
            return Ok(None);
        };
        let decoded = foreign.as_ref().map(|it| it.data_at(processor.env.timestamp()));
        let decoded = decoded.transpose()?;
        let params = Params { codec, version, decoded, limits: processor.limits };
        let task = Labelled { name, version, data: params.data(message) };
        let Ok(Some((handler, _))) = processor.handlers.select(task, &processor.counters.tolerance)
        else {
            return Ok(None);
        };
        let Some((limit, key_of)) = self.0.iter().find_map(|limit| {
            let key_of = limit.keys_for(handler).next();
            (key_of.is_some() || limit.keys.is_empty()).then_some((limit, key_of))
        }) else {
            return Ok(None);
        };
        let mut key = String::new();
        if let Some(key_of) = key_of {
            key = catch_unwind(AssertUnwindSafe(|| key_of(task)))
                .map_err(|payload| HandlerError::panicked(panic_message(&*payload)))?
                .map_err(|error| HandlerError::undecodable(&error))?;
        }
        let [scope, name] = match &limit.name {
            Some(name) => ["", name.as_str()],
            None => [
                lane.name.as_str(),
                limit.keys.iter().map(|(it, _)| it.first_name()).min().unwrap_or(""),
            ],
        };
        let id = derived_id([lane.tenant.as_str(), scope, name, &key].map(str::as_bytes));
        Ok(Some(Bucket { id, limit: Arc::clone(limit) }))
    }
}

/// Whether the processor would leave a task to the other workers of its queue.
pub(super) fn is_for_others(received: &Arc<Envelope>, processor: &TaskProcessor) -> bool {
    let task_type = || {
        let foreign = processor.decoding.read(received, processor.limits).ok()?;
        let message = &foreign.as_ref().map_or(received, |foreign| &foreign.envelope).message;
        Some(processor.head(message, foreign.as_ref()).ok()?.task_type.unwrap_or_default())
    };
    processor.shares_queue && task_type().is_some_and(|it| !processor.handlers.contains(&it))
}
