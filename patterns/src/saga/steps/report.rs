use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::StepSaga;
use crate::{
    codec::Codec,
    error::HandlerError,
    saga::format::{Cause, JournalEntry, Progress, StepProgress, StepStatus as Recorded},
};

/// The status of a saga and its steps. Its JSON form is the reply to clients in any language.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Report {
    /// The ID of the saga.
    pub saga_id: String,
    /// The status of the saga.
    pub status: Status,
    /// All steps, in order. Empty if the saga is written as a function.
    pub steps: Vec<StepReport>,
    /// Why the saga has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<HandlerError>,
    /// Why the saga is stuck, and what to do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// The status of a saga.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Status {
    /// The saga is stored, and waits for an instance with room.
    Pending,
    /// The steps are running.
    Running,
    /// All steps have succeeded.
    Completed,
    /// The saga has failed, and there was nothing to compensate.
    Failed,
    /// The saga has failed, and its steps are being compensated.
    Compensating,
    /// The saga has failed, and its steps were compensated.
    Compensated,
    /// The saga needs an operator. See [`Report::problem`].
    Stuck,
}

/// The status of a step.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StepReport {
    /// The ID of the step.
    pub step_id: String,
    /// The status of the step.
    pub status: StepStatus,
    /// The reply to a completed action.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub result: Option<Value>,
}

/// The status of a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum StepStatus {
    /// The step was not started.
    NotStarted,
    /// The action is running.
    Running,
    /// The action has succeeded, and was not compensated.
    Completed,
    /// The action has failed. There was nothing to compensate.
    Failed,
    /// The step is being compensated.
    Compensating,
    /// The step was compensated. After a timeout, this includes an action that may have failed.
    Compensated,
}

impl Report {
    /// Derives the status from a journal, which must not be empty.
    pub(crate) fn new(saga_id: &str, journal: &[JournalEntry]) -> Self {
        let progress: Progress = journal.iter().collect();
        let input = match journal.first().map(|entry| &entry.cause) {
            Some(Cause::Started(input)) => StepSaga::deserialize(input).unwrap_or_default(),
            _ => StepSaga::default(),
        };
        // The function starts one step in each turn, so the numbers are the positions.
        let report = |(number, step_id)| {
            let status = progress.steps.get(number).map_or(StepStatus::NotStarted, StepStatus::of);
            StepReport { step_id, status, result: None }
        };
        let step_ids = input.steps.into_iter().map(|step| step.step_id);
        let mut steps: Vec<_> = step_ids.enumerate().map(report).collect();
        for entry in journal {
            if let Cause::Replied(number, Ok(result)) = &entry.cause
                && let Some(step) = steps.get_mut(*number)
                && step.status == StepStatus::Completed
            {
                step.result = Some(result.clone());
            }
        }
        Self {
            saga_id: saga_id.to_owned(),
            status: Status::of(&progress),
            steps,
            error: progress.end.and_then(Result::err),
            problem: None,
        }
    }

    /// Encodes the report as JSON, without the results if it would be too large.
    pub(crate) fn encode(mut self) -> Bytes {
        Codec::Json.encode(&self).unwrap_or_else(|_too_large| {
            self.steps.iter_mut().for_each(|step| step.result = None);
            Codec::Json.encode(&self).unwrap_or_default()
        })
    }
}

impl Status {
    fn of(progress: &Progress) -> Self {
        let is_compensated = |step: &StepProgress| step.status == Recorded::Compensated;
        match &progress.end {
            Some(Ok(_)) if progress.is_finished() => Self::Completed,
            Some(Err(_)) if !progress.is_finished() => Self::Compensating,
            Some(Err(_)) if progress.steps.iter().any(is_compensated) => Self::Compensated,
            Some(Err(_)) => Self::Failed,
            _ => Self::Running,
        }
    }
}

impl StepStatus {
    const fn of(step: &StepProgress) -> Self {
        match step.status {
            Recorded::Running => Self::Running,
            Recorded::Completed => Self::Completed,
            Recorded::Compensating => Self::Compensating,
            Recorded::Compensated => Self::Compensated,
            Recorded::Discarded if step.has_succeeded => Self::Completed,
            Recorded::Failed | Recorded::Discarded => Self::Failed,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn large_results_are_omitted() {
        let result = |bytes: usize| {
            let step = json!({"step_id": "film", "action_name": "load"});
            let entries = json!([
                {"at": 0, "cause": {"started": {"steps": [step]}}, "steps": [{"action": {"run": "load"}}]},
                {"at": 0, "cause": {"replied": [0, {"Ok": "x".repeat(bytes)}]}, "end": {"Ok": null}},
            ]);
            let journal: Vec<JournalEntry> = serde_json::from_value(entries).unwrap();
            let report = Report::new("7", &journal).encode();
            let report: Report = serde_json::from_slice(&report).unwrap();
            assert_eq!(report.steps[0].status, StepStatus::Completed);
            report.steps[0].result.clone()
        };
        assert_eq!(result(1), Some(json!("x")));
        assert_eq!(result(16 * 1024 * 1024), None);
    }
}
