//! Keeps the retry of a handler from submitting its tasks again.

use postrider_core::Result;
use serde::Serialize;

use super::{SubmitOptions, queue::Inner};
use crate::consumer::{Context, Outgoing};

impl Inner {
    /// Gives a task of a handler its ID. A key that is checked at the submission decides by itself what is a duplicate.
    pub(super) async fn outgoing<P: Serialize + Sync>(
        &self,
        target: (&str, &str),
        params: &P,
        options: &mut SubmitOptions,
    ) -> Result<Option<Outgoing>> {
        let Some(cause) = options.cause.as_ref().filter(|_| options.merge.is_none()) else {
            return Ok(None);
        };
        recall(cause, options).await?;
        let outgoing = cause.outgoing(&self.content_of(target, params, options));
        options.derived_id = outgoing.as_ref().map(Outgoing::id);
        Ok(outgoing)
    }

    /// Returns what distinguishes a task from the other sends of its handler. Times are left out, because a handler often
    /// computes them from the present. The tenant counts, because the ID of a stored task is unique among all of them.
    pub(super) fn content_of<'a, P: Serialize>(
        &'a self,
        (queue, task_type): (&'a str, &'a str),
        params: &'a P,
        options: &'a SubmitOptions,
    ) -> impl Serialize + use<'a, P> {
        let SubmitOptions { id, unique, headers, .. } = options;
        ("task", self.tenant.as_str(), queue, task_type, id, unique, headers, params)
    }
}

/// Reads what earlier runs of the handler have sent, before it submits a task with these options.
pub(super) async fn recall(cause: &Context, options: &SubmitOptions) -> Result<()> {
    if options.retention.is_some() { cause.keep_time().await } else { cause.recall_sends().await }
}
