//! The methods of the client for schedules.

use super::Postrider;
use crate::{Result, Schedule, Schedules, SubmitOptions, Task, store::Tenant};

impl Postrider {
    /// Returns the client that lists, pauses, runs and removes the schedules of this tenant.
    ///
    /// # Errors
    ///
    /// As [`store`](Self::store).
    pub fn schedules(&self) -> Result<Schedules> {
        Ok(Schedules::new(self.store()?, Tenant::of(self.transport())).on(self.transport()))
    }

    /// Creates or changes a schedule that submits `task` at each tick, such as one for each customer. A service with
    /// [`run_time_schedules`](super::ServiceBuilder::run_time_schedules) commits its ticks. Cancellation safe.
    ///
    /// # Errors
    ///
    /// As [`store`](Self::store) and [`Schedules::set`].
    pub async fn set_schedule<T: Task>(&self, schedule: Schedule, task: &T) -> Result<()> {
        self.set_schedule_with(schedule, task, SubmitOptions::default()).await
    }

    /// As [`set_schedule`](Self::set_schedule), with options for each task.
    ///
    /// # Errors
    ///
    /// As [`set_schedule`](Self::set_schedule).
    pub async fn set_schedule_with<T: Task>(
        &self,
        schedule: Schedule,
        task: &T,
        options: SubmitOptions,
    ) -> Result<()> {
        self.schedules()?.set(self.work_queue().await?, schedule, task, options).await
    }
}
