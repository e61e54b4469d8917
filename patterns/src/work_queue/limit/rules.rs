//! Finds the bucket of a task.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use postrider_core::Envelope;
use uuid::Uuid;

use super::{Limit, definition::Encoded};
use crate::{
    consumer::panic_message,
    error::HandlerError,
    message::derived_id,
    store::{Lane, Store, StoreFeature},
    work_queue::processor::TaskProcessor,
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

    /// `task_types` are those with a handler.
    pub(in crate::work_queue) fn problems(
        &self,
        task_types: &[&str],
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
        let uses = |limit: &Limit, task_type: &str| match limit.keys.len() {
            0 => 1,
            _ => limit.keys.iter().filter(|(it, _)| *it == task_type).count(),
        };
        for task_type in task_types {
            if self.0.iter().map(|limit| uses(limit, task_type)).sum::<usize>() > 1 {
                problems.push(format!(
                    "tasks of type '{task_type}' have several limits or keys; combine a rate and \
                     a concurrency with Limit::and_at_once"
                ));
            }
        }
        for (index, limit) in self.0.iter().enumerate() {
            if let Some((first, _)) = limit.keys.first()
                && task_types.iter().all(|task_type| uses(limit, task_type) == 0)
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
        let head = processor.head(message, foreign.as_ref())?;
        let task_type = head.task_type.unwrap_or_default();
        let Some((limit, key_of)) = self.0.iter().find_map(|limit| {
            let key_of = limit.keys.iter().find(|(it, _)| *it == task_type).map(|(_, key)| key);
            (key_of.is_some() || limit.keys.is_empty()).then_some((limit, key_of))
        }) else {
            return Ok(None);
        };
        if !processor.handlers.contains_key(&*task_type) {
            return Ok(None);
        }
        let mut key = String::new();
        if let Some(key_of) = key_of {
            let decoded = foreign.as_ref().map(|it| it.data_at(processor.env.timestamp()));
            let decoded = decoded.transpose()?;
            let task = match &decoded {
                Some((codec, params)) => Encoded::Alone(*codec, params),
                None => Encoded::InBody(head.codec, &message.body),
            };
            key = catch_unwind(AssertUnwindSafe(|| key_of(&task, processor.limits)))
                .map_err(|payload| HandlerError::panicked(panic_message(&*payload)))?
                .map_err(|error| HandlerError::undecodable(&error))?;
        }
        let [scope, name] = match &limit.name {
            Some(name) => ["", name.as_str()],
            None => [lane.name.as_str(), limit.keys.iter().map(|(it, _)| *it).min().unwrap_or("")],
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
    processor.shares_queue && task_type().is_some_and(|it| !processor.handlers.contains_key(&*it))
}
