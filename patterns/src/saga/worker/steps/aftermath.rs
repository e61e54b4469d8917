//! Finds out what a step without a result has done, and keeps it from doing more.

use std::{iter, time::Duration};

use chrono::{DateTime, Utc};

use super::attempts::{Attempts, Failure};
use crate::{
    rpc::FailedStep,
    saga::{
        engine::{Unfinished, UnfinishedWork, Withdrawn},
        format::Call,
    },
    store::Aftermath,
    work_queue::Tasks,
};

/// The minimum timeout for the withdrawal of a call. Its service then has time to report that the call is still being handled.
const MIN_WITHDRAW_TIMEOUT: Duration = Duration::from_secs(10);

/// Idempotency keys and marks are kept for a week.
const MIN_KEY_RETENTION: Duration = Duration::from_secs(6 * 24 * 60 * 60);

impl Attempts {
    /// `None` stands for a step that has succeeded.
    pub(super) async fn aftermath(&self, step: Option<&Unfinished>) -> Result<Aftermath, Failure> {
        let Some(&Unfinished { ref work, started_at, was_refused, has_marks }) = step else {
            return Ok(Aftermath::Done);
        };
        let (store, age) = (self.runner.sagas.store(), self.age(started_at));
        let found = match work {
            UnfinishedWork::Call(call) if call.call.addressee.is_some() => {
                let was_sent = self.withdraw_signal(call).await?;
                return Ok(if was_sent { Aftermath::Done } else { Aftermath::Nothing });
            }
            UnfinishedWork::Call(call) => {
                self.withdraw(call, FailedStep { age, was_refused }).await?
            }
            UnfinishedWork::Task { id, is_first } => {
                Tasks::new(store).aftermath(id, *is_first, was_refused).await?
            }
            UnfinishedWork::Local { key, reach } => match &self.commits {
                Some(commits) if commits.close_step().await? => Aftermath::Done,
                _ => Aftermath::of_failure(&**store, key, *reach, was_refused).await?,
            },
        };
        let is_local = matches!(work, UnfinishedWork::Local { .. });
        let is_call = matches!(work, UnfinishedWork::Call(_));
        Ok(match found {
            Aftermath::Unsaved if age >= MIN_KEY_RETENTION || !(has_marks || is_local) => {
                Aftermath::Unknown
            }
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

    async fn withdraw(&self, call: &Withdrawn, step: FailedStep) -> Result<Aftermath, Failure> {
        // The last key first, because only it can still be handled. All keys of a step have the same mark.
        for key in iter::once(&call.key).chain(&call.earlier_keys) {
            match self.withdraw_key(&call.call, key, step).await? {
                Aftermath::Nothing => {}
                found => return Ok(found),
            }
        }
        Ok(Aftermath::Nothing)
    }

    async fn withdraw_key(
        &self,
        call: &Call,
        key: &str,
        step: FailedStep,
    ) -> Result<Aftermath, Failure> {
        let options = self.options().with_timeout(self.policy.timeout.max(MIN_WITHDRAW_TIMEOUT));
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
            // The service has no store, or is written in another language. All its effects are outside the store then.
            Err(error) if !error.class().is_retryable() => Ok(Aftermath::Done),
            withdrawn => Ok(withdrawn?),
        }
    }
}
