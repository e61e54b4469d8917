//! Decides which expired events a child may get that have arrived before its start.
//!
//! A child does a part of its parent's work, so it counts as existing since the start of that parent's run. But it must not get
//! an event again that the parent or an earlier child has used.

use chrono::{DateTime, Utc};
use postrider_core::Result;
use uuid::Uuid;

use super::SagaClient;
use crate::saga::format::{Action, SagaInfo, StepId, StepProgress, inbox};

/// A parent can have thousands of children. If they share a key, the latest ones show that.
const MAX_RELATIVES: usize = 32;

/// The earlier children that remain to be examined, the latest last.
type Relatives = Vec<String>;

fn children_of<'a>(
    saga: &SagaInfo,
    steps: impl Iterator<Item = (StepId, &'a StepProgress)>,
) -> Relatives {
    let children = steps.filter(|(_, step)| matches!(step.request.action, Action::Child(_)));
    children.filter_map(|(id, step)| saga.started_id(id, &step.request.action)).collect()
}

impl SagaClient {
    /// Returns the position after which the events of a topic have arrived for this saga.
    pub(super) async fn events_begin_after(&self, saga: &SagaInfo, topic: Uuid) -> Result<i64> {
        let mut start = saga.started_at;
        let mut used = 0;
        let mut child = saga.clone();
        while let Some(step) = child.parent.take().filter(|_| !child.is_detached) {
            let parent = self.status(&step.saga).await?;
            let is_known = |it: &SagaInfo| it.run_id() == step.run_id && it.remembers(topic);
            let Some(parent) = parent.filter(is_known) else { break };
            let steps = self.progress_of(&parent).await?.steps;
            let Some(own) = steps.get(step.step) else { break };
            let earlier = steps.iter().enumerate().filter(|(_, it)| it.started_at < own.started_at);
            let by_relatives = self.last_used(children_of(&parent, earlier), topic).await?;
            used = used.max(by_relatives).max(parent.last_event(topic));
            if parent.earlier_runs > 0 {
                start = steps[0].started_at;
                break;
            }
            start = parent.started_at;
            child = parent;
        }
        let before = |time: DateTime<Utc>| time.timestamp_micros() - 1;
        Ok(before(start).max(used).min(before(saga.started_at)))
    }

    /// Returns the position up to which these sagas or their descendants may have received events.
    async fn last_used(&self, mut relatives: Relatives, topic: Uuid) -> Result<i64> {
        let is_wait = |step: &StepProgress| match &step.request.action {
            Action::Event { name, key } => inbox::topic(name, key) == topic,
            _ => false,
        };
        let mut used = 0;
        for _ in 0..MAX_RELATIVES {
            let Some(id) = relatives.pop() else { break };
            let Some(saga) = self.status(&id).await? else { continue };
            let steps = self.progress_of(&saga).await?.steps;
            used = used.max(saga.last_event(topic));
            // A finished saga has forgotten its events. Its end is cut to milliseconds.
            if let Some(end) = saga.ended_at
                && (saga.earlier_runs > 0 || steps.iter().any(is_wait))
            {
                used = used.max(end.timestamp_micros() + 999);
            }
            relatives.extend(children_of(&saga, steps.iter().enumerate()));
        }
        Ok(used)
    }
}
