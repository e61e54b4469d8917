//! What the handlers of all instances are doing.

use std::cmp::Reverse;

use serde::Serialize;

use super::Overview;
use crate::service::{ProblemKind, RunningMessage, Severity};

/// The messages that handlers had during a survey.
#[derive(Debug, Clone, Default, Serialize)]
#[non_exhaustive]
pub struct Activity {
    /// The oldest first, and at most 20 for each part of an instance.
    pub handlers: Vec<RunningHandler>,
    /// The number of further messages: younger ones, and those of instances that report no details.
    pub unlisted: u64,
    /// Why instances may be missing, such as one whose handlers block its runtime.
    pub gaps: Vec<String>,
}

/// A message, and where it is handled.
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct RunningHandler {
    /// The name of the service.
    pub service: String,
    /// The name of its part.
    pub part: String,
    /// The ID of the instance.
    pub instance: String,
    /// The name of its machine.
    pub host: String,
    /// The message.
    #[serde(flatten)]
    pub message: RunningMessage,
}

impl Overview {
    /// Returns the tasks, events and requests that the instances are handling.
    #[must_use]
    pub fn activity(&self) -> Activity {
        let gaps = self
            .problems
            .iter()
            .filter(|it| it.kind == ProblemKind::Broker && it.severity != Severity::Notice);
        let mut activity =
            Activity { gaps: gaps.map(|it| it.message.clone()).collect(), ..Activity::default() };
        for instance in self.services.iter().flat_map(|service| &service.instances) {
            for part in &instance.parts {
                let unsettled =
                    part.queues.iter().map(|it| it.unsettled).fold(0, u64::saturating_add);
                let unlisted = part
                    .running_count
                    .unwrap_or(unsettled)
                    .saturating_sub(part.running.len() as u64);
                activity.unlisted = activity.unlisted.saturating_add(unlisted);
                activity.handlers.extend(part.running.iter().map(|message| RunningHandler {
                    service: instance.service.clone(),
                    part: part.name.clone(),
                    instance: instance.instance.clone(),
                    host: instance.host.clone(),
                    message: message.clone(),
                }));
            }
        }
        activity.handlers.sort_by_key(|it| Reverse(it.message.age_ms));
        activity
    }
}
