//! Finds out what a step without a result has done, and keeps it from doing more.

use std::time::Duration;

use chrono::{DateTime, Utc};

use super::attempts::{Attempts, Failure};
use crate::{
    error::EarlierRuns,
    idempotency::Ending,
    rpc::FailedStep,
    saga::{
        engine::{Unfinished, UnfinishedWork, Withdrawn},
        format::Call,
    },
    store::{Aftermath, Reach},
    work_queue::Tasks,
};

/// The minimum timeout for the withdrawal of a call. Its service then has time to report that the call is still being handled.
const MIN_WITHDRAW_TIMEOUT: Duration = Duration::from_secs(10);

/// Idempotency keys and marks are kept for a week.
const MIN_KEY_RETENTION: Duration = Duration::from_secs(6 * 24 * 60 * 60);

impl Attempts {
    /// `None` stands for a step that has succeeded.
    pub(super) async fn aftermath(&self, step: Option<&Unfinished>) -> Result<Aftermath, Failure> {
        let Some(&Unfinished { ref work, started_at, ending, earlier, has_marks }) = step else {
            return Ok(Aftermath::Done);
        };
        let (store, age) = (self.runner.sagas.store(), self.age(started_at));
        let found = match work {
            UnfinishedWork::Call(call) if call.call.addressee.is_some() => {
                let was_sent = self.withdraw_signal(call).await?;
                return Ok(if was_sent { Aftermath::Done } else { Aftermath::Nothing });
            }
            UnfinishedWork::Call(call) => {
                self.withdraw(call, FailedStep { age, ending }, earlier).await?
            }
            UnfinishedWork::Task { id, is_first } => {
                Tasks::new(store).aftermath(id, *is_first, ending.after(earlier)).await?
            }
            UnfinishedWork::Local { key, handler } => match &self.commits {
                Some(commits) if commits.close_step().await? => Aftermath::Done,
                _ => {
                    Aftermath::of_failure(&**store, key, &[*handler], ending.after(earlier)).await?
                }
            },
        };

        let is_call = matches!(work, UnfinishedWork::Call(_));
        Ok(match found {
            Aftermath::Unsaved if age >= MIN_KEY_RETENTION || !has_marks => Aftermath::Unknown,
            Aftermath::Nothing if age >= MIN_KEY_RETENTION && is_call => Aftermath::Unknown,
            known => known,
        })
    }

    fn age(&self, started_at: DateTime<Utc>) -> Duration {
        (self.runner.env.timestamp() - started_at).to_std().unwrap_or_default()
    }

    /// Returns whether the signal may have been stored.
    pub(super) async fn withdraw_signal(&self, signal: &Withdrawn) -> Result<bool, Failure> {
        let withdrawing = self.runner.sagas.withdraw_step_signal(&signal.call, &signal.key);
        Ok(Box::pin(withdrawing).await? || self.age(signal.started_at) >= MIN_KEY_RETENTION)
    }

    async fn withdraw(
        &self,
        call: &Withdrawn,
        step: FailedStep,
        earlier: EarlierRuns,
    ) -> Result<Aftermath, Failure> {
        // The last key first, because only it can still be handled.
        let mut found = self.withdraw_key(&call.call, &call.key, step, earlier).await?;
        for key in &call.earlier_keys {
            if found != Aftermath::Done {
                let held = FailedStep { ending: Ending::Failed, ..step };
                found = found.max(self.withdraw_key(&call.call, key, held, earlier).await?);
            }
        }
        Ok(found)
    }

    async fn withdraw_key(
        &self,
        call: &Call,
        key: &str,
        step: FailedStep,
        earlier: EarlierRuns,
    ) -> Result<Aftermath, Failure> {
        let options =
            self.options(call).with_timeout(self.policy.timeout.max(MIN_WITHDRAW_TIMEOUT));
        let client = self.client()?;
        let withdrawn = match call.as_command() {
            None => {
                client.withdraw_step(&call.service, &call.method, key, Some(step), options).await
            }
            Some(_) => {
                self.runner.declare_commands().await?;
                client.withdraw_command(&call.method, key, step, options).await
            }
        };
        match withdrawn {
            // The service has no store, or is written in another language. So it cannot tell what the step has done.
            Err(error) if !error.class().is_retryable() => {
                Ok(step.ending.after(earlier).without_saves(Reach::Outside))
            }
            withdrawn => Ok(withdrawn?),
        }
    }
}
