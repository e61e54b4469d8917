//! Finds the bucket of a task.

use std::{
    cmp::Reverse,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
    time::Duration,
};

use postrider_core::Envelope;
use uuid::Uuid;

use super::{Limit, usage::Bounds};
use crate::{
    consumer::panic_message,
    error::HandlerError,
    message::derived_id,
    store::{Lane, Store},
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

impl Bucket {
    pub(super) fn has_key(&self) -> bool {
        !self.limit.keys.is_empty()
    }
}

/// The limits of a worker, those with keys first. A task is parked at its first limit, so that other keys can pass it.
#[derive(Debug, Default)]
pub(in crate::work_queue) struct Rules(Vec<Arc<Limit>>);

impl Rules {
    pub(in crate::work_queue) fn push(&mut self, limit: Limit) {
        let keyed = self.0.partition_point(|it| !it.keys.is_empty());
        self.0.insert(if limit.keys.is_empty() { self.0.len() } else { keyed }, Arc::new(limit));
    }

    pub(super) fn max_lease(&self) -> Option<Duration> {
        self.0.iter().map(|limit| limit.bounds.lease).max()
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
        if !self.is_empty() && store.is_none() {
            problems.push("its limits need a store; call Worker::store".to_owned());
        }
        let uses = |limit: &Limit, handler: &Accepts| match limit.keys.len() {
            0 => 1,
            _ => limit.keys_for(handler).count(),
        };
        for (handler, _) in handlers.entries() {
            let Accepts { name, version, .. } = handler;
            let is_for_type = |it: &Accepts| it.first_name() == handler.first_name();
            let mut of_type =
                self.0.iter().filter(|it| it.keys.iter().any(|(it, _)| is_for_type(it))).peekable();
            if of_type.peek().is_some() && of_type.all(|limit| uses(limit, handler) == 0) {
                problems.push(format!(
                    "version {version} of '{name}' would bypass the limit of that type; call Limit::by for it too"
                ));
            }
            if self.0.iter().any(|limit| uses(limit, handler) > 1) {
                problems.push(format!(
                    "tasks of type '{name}' have several keys in one limit; add a limit for each key"
                ));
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

    /// Returns a bucket for each limit of the task, and none if the processor will not call a handler for it.
    pub(super) fn buckets_of(
        &self,
        received: &Arc<Envelope>,
        processor: &TaskProcessor,
        lane: &Lane,
    ) -> Result<Vec<Bucket>, HandlerError> {
        if self.is_empty() {
            return Ok(Vec::new());
        }
        let foreign = processor.decoding.read(received, processor.limits)?;
        let message = &foreign.as_ref().map_or(received, |foreign| &foreign.envelope).message;
        let Head { codec, version, task_type, .. } = processor.head(message, foreign.as_ref())?;
        let Some(name) = task_type.as_deref().filter(|it| processor.handlers.contains(it)) else {
            return Ok(Vec::new());
        };
        let decoded = foreign.as_ref().map(|it| it.data_at(processor.env.timestamp()));
        let decoded = decoded.transpose()?;
        let params = Params { codec, version, decoded, limits: processor.limits };
        let task = Labelled { name, version, data: params.data(message) };
        let Ok(Some((handler, _))) = processor.handlers.select(task, &processor.counters.tolerance)
        else {
            return Ok(Vec::new());
        };
        let mut buckets = Vec::new();
        for (index, limit) in self.0.iter().enumerate() {
            let key_of = limit.keys_for(handler).next();
            if key_of.is_none() && !limit.keys.is_empty() {
                continue;
            }
            let find = || {
                let key = key_of.map_or_else(|| Ok(String::new()), |key_of| key_of(task));
                key.map(|key| (limit.for_key(&key), key))
            };
            let (limit, key) = catch_unwind(AssertUnwindSafe(find))
                .map_err(|payload| HandlerError::panicked(panic_message(&*payload)))?
                .map_err(|error| HandlerError::undecodable(&error))?;
            buckets.push(Bucket { id: self.bucket_id(index, lane, &key), limit });
        }
        Ok(buckets)
    }

    fn bucket_id(&self, index: usize, lane: &Lane, key: &str) -> Uuid {
        fn identity<'a>(limit: &'a Limit, lane: &'a Lane) -> [&'a str; 2] {
            let first_type = || limit.keys.iter().map(|(it, _)| it.first_name()).min();
            match &limit.name {
                Some(name) => ["", name],
                None => [&lane.name, first_type().unwrap_or("")],
            }
        }
        let own @ [scope, name] = identity(&self.0[index], lane);
        // Further limits of the same task type are numbered. The longest period comes first, so that it keeps its counts if a
        // shorter one is added.
        let rank = |index: usize| {
            let Bounds { rate, at_once, .. } = self.0[index].bounds;
            (Reverse(rate.map(|it| it.period)), rate.map(|it| it.tasks), at_once, index)
        };
        let alike = (0..self.0.len()).filter(|it| identity(&self.0[*it], lane) == own);
        let earlier = alike.filter(|it| rank(*it) < rank(index)).count();
        let number = (earlier > 0).then(|| earlier.to_string());
        let parts = [lane.tenant.as_str(), scope, name, key].into_iter().chain(number.as_deref());
        derived_id(parts.map(str::as_bytes))
    }
}

/// Whether the processor would leave a task to the other workers of its queue. One that `is_reserved` needs a handler for its version.
pub(super) fn is_for_others(
    received: &Arc<Envelope>,
    processor: &TaskProcessor,
    is_reserved: bool,
) -> bool {
    let lacks_handler = || {
        let foreign = processor.decoding.read(received, processor.limits).ok()?;
        let message = &foreign.as_ref().map_or(received, |foreign| &foreign.envelope).message;
        let Head { task_type, version, .. } = processor.head(message, foreign.as_ref()).ok()?;
        let (known, _) = processor.counters.demand.handlers.get()?;
        Some(!known.has(&task_type.unwrap_or_default(), is_reserved.then_some(version)))
    };
    lacks_handler() == Some(true)
}
