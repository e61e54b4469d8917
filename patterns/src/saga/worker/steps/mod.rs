//! Starts the effects of a saga, and checks that its steps can run here.

mod aftermath;
mod attempts;
mod channels;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use chrono::{DateTime, Utc};
use futures_util::future::BoxFuture;
use postrider_core::Env;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::{
    sync::{OnceCell, watch},
    time::sleep,
};
use tokio_util::sync::CancellationToken;

use self::attempts::Attempts;
pub(super) use self::channels::Channels;
use super::step_commits::Commits;
use crate::{
    codec::Either,
    consumer::{Counters, LastFailure, Ledger, Obstacles},
    error::{HandlerError, RpcError},
    idempotency::Reaches,
    message::format_time,
    rpc::{Bus, CallOptions, CommandBody},
    saga::{
        client::SagaClient,
        engine::{Assignment, AttemptWaits, Done},
        format::{Action, Call, Effect, JournalEntry, Progress, SagaInfo},
        function::StuckReason,
    },
};

const FIRST_DELAY: Duration = Duration::from_secs(1);
const MAX_DELAY: Duration = Duration::from_secs(60);

/// The clock can be adjusted while a saga sleeps.
const MAX_SLEEP: Duration = Duration::from_secs(60);

/// Executes steps, and undoes them.
#[derive(Debug, Clone)]
pub(super) struct StepRunner {
    pub(super) channels: Arc<Channels>,
    /// Sends signals.
    sagas: SagaClient,
    env: Env,
    last_failure: LastFailure,
    ledger: Ledger,
    obstacles: Obstacles,
    reaches: Reaches,
    /// Set when the exchange of commands is declared. Programs without commands may lack the permission.
    command_exchange: Arc<OnceCell<()>>,
    /// The types of event that reach the sagas.
    events: Arc<BTreeSet<&'static str>>,
}

/// What the effects of a saga report before they end.
#[derive(Debug, Default)]
pub(super) struct RetryState {
    pub(crate) waits: AttemptWaits,
    /// Set by the saga. No further attempt begins.
    pub(super) are_held_back: bool,
    /// Failed attempts that the saga has not received yet.
    pub(crate) failures: Vec<(Effect, HandlerError)>,
}

pub(super) type Retries = watch::Sender<RetryState>;

impl StepRunner {
    pub(crate) fn new(
        channels: Channels,
        sagas: SagaClient,
        counters: &Counters,
        events: BTreeSet<&'static str>,
    ) -> Self {
        let (last_failure, obstacles) = (counters.last_failure.clone(), counters.obstacles.clone());
        Self {
            channels: Arc::new(channels),
            env: sagas.env(),
            reaches: Reaches::new(Some(Arc::clone(sagas.store())), &sagas.env()),
            sagas,
            last_failure,
            ledger: counters.ledger.clone(),
            obstacles,
            command_exchange: Arc::default(),
            events: Arc::new(events),
        }
    }

    /// Checks that the calls and undos of a new entry can be sent.
    pub(super) fn check_entry(&self, entry: &JournalEntry) -> Result<(), StuckReason> {
        entry.steps.iter().try_for_each(|step| {
            if let Action::Call(call) = &step.action {
                self.check(call)?;
            }
            self.channels.check_message(&step.action)?;
            check_event(&self.events, &step.action)?;
            step.undo.iter().try_for_each(|undo| self.check(undo))
        })
    }

    /// Checks the running steps of a loaded saga. They may have begun in another program, or on another broker.
    pub(super) fn check_running(
        &self,
        info: &SagaInfo,
        progress: &Progress,
    ) -> Result<(), StuckReason> {
        for effect in progress.effects() {
            if let Effect::Execute(step) = effect
                && let Action::Call(call) = &progress.steps[step].request.action
                && info.result_of(step).is_none()
            {
                self.channels.client_for(call)?;
            }
        }
        check_waits(&self.events, info, progress)
    }

    pub(crate) fn check(&self, call: &Call) -> Result<(), StuckReason> {
        let Some(client) = self.channels.client_for(call)? else { return Ok(()) };
        let checked = match call.as_command() {
            Some((aggregate_id, data)) => {
                // As long as the key of a step can be.
                let (id, timestamp) = ("0".repeat(64), format_time(self.env.timestamp()));
                let body = command_body(call, (aggregate_id, data), &None, id, timestamp);
                client.check_bus_call(Bus::Commands, &call.method, &body)
            }
            None => client.check_call(&call.service, &call.method, &Either::of_json(&call.params)),
        };
        checked.map_err(|error| StuckReason::Unsendable {
            call: call.name(),
            reason: HandlerError::from(error).message().to_owned(),
        })
    }

    /// Starts an effect. After a cancellation, [other work](crate::saga::Saga::run) finishes its current attempt.
    pub(crate) fn start(
        &self,
        saga: &SagaInfo,
        Assignment { effect, work, policy, marks }: Assignment,
        cancellation: CancellationToken,
        retries: Retries,
    ) -> BoxFuture<'static, Done> {
        let commits =
            marks.map(|keys| Box::new(Commits::new(&self.sagas, saga, keys, &policy.key)));
        let attempts = Attempts {
            runner: self.clone(),
            saga: saga.id.clone(),
            conversation_id: saga.conversation_id(),
            metadata: saga.metadata().cloned(),
            policy,
            retries,
            cancellation,
            commits,
        };
        Box::pin(attempts.run(effect, work))
    }
}

/// Refuses a wait for a type of event that does not reach the sagas.
fn check_event(expected: &BTreeSet<&str>, action: &Action) -> Result<(), StuckReason> {
    match action {
        Action::Event { name, .. } if !expected.contains(&**name) => {
            Err(StuckReason::UnexpectedEvent { name: name.clone() })
        }
        _ => Ok(()),
    }
}

/// As [`check_event`], for the running steps that have no result yet.
pub(super) fn check_waits(
    expected: &BTreeSet<&str>,
    info: &SagaInfo,
    progress: &Progress,
) -> Result<(), StuckReason> {
    progress.awaited().try_for_each(|(step, action)| {
        check_event(expected, action).or_else(|reason| info.result_of(step).map(drop).ok_or(reason))
    })
}

fn command_body<'a>(
    call: &'a Call,
    (aggregate_id, data): (&'a str, &'a Value),
    metadata: &'a Option<&'a Value>,
    command_id: String,
    timestamp: String,
) -> CommandBody<'a, Value, Option<&'a Value>> {
    CommandBody { command_id, command_type: &call.method, aggregate_id, data, timestamp, metadata }
}

impl StepRunner {
    async fn send<R: DeserializeOwned>(
        &self,
        call: &Call,
        metadata: Option<&Value>,
        options: CallOptions,
    ) -> Result<R, RpcError> {
        let client = self.channels.client()?;
        let Some((aggregate_id, data)) = call.as_command() else {
            return client
                .call_step(&call.service, &call.method, &Either::of_json(&call.params), options)
                .await;
        };
        self.declare_commands().await?;
        let body =
            |id, timestamp| command_body(call, (aggregate_id, data), &metadata, id, timestamp);
        // Boxed, so that the futures of calls stay small.
        Box::pin(client.call_bus(Bus::Commands, &call.method, options, body)).await
    }

    async fn declare_commands(&self) -> Result<(), RpcError> {
        let client = self.channels.client()?;
        self.command_exchange.get_or_try_init(|| client.declare_bus(Bus::Commands)).await?;
        Ok(())
    }

    async fn sleep_until(&self, time: DateTime<Utc>) {
        while let Ok(rest) = (time - self.env.timestamp()).to_std()
            && !rest.is_zero()
        {
            sleep(rest.min(MAX_SLEEP)).await;
        }
    }
}
