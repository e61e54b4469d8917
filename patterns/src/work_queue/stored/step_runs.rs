//! What the runs of a task may have left behind, if it is the step of a saga.

use serde::{Deserialize, Serialize};

use crate::{error::EarlierRuns, idempotency::StepHandler};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StepRuns {
    /// That of the last run.
    pub(super) handler: StepHandler,
    earlier: EarlierRuns,
    /// A run counts as failed until its worker records another end, because that worker can crash.
    last: EarlierRuns,
}

impl StepRuns {
    pub(super) const fn new(handler: StepHandler) -> Self {
        Self { handler, earlier: EarlierRuns::None, last: EarlierRuns::Failed }
    }

    pub(super) const fn after(self, earlier: EarlierRuns) -> Self {
        Self { earlier, ..self }
    }

    pub(super) const fn ended(self, last: EarlierRuns) -> Self {
        Self { last, ..self }
    }

    pub(super) const fn earlier(self) -> EarlierRuns {
        self.earlier
    }

    pub(super) fn all(self) -> EarlierRuns {
        self.earlier.max(self.last)
    }
}
