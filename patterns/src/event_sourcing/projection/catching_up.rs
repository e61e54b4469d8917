//! The waits for a projection of entities: that of a read, and that of a service that starts.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use chrono::TimeDelta;
use postrider_core::{Env, Error, ErrorKind, Result};
use tokio::time::{sleep, timeout};

use super::{
    Definition, Projection, ProjectionFailure, ProjectionStatus, batch, newest_position,
    scope::{Scope, has_passed, until_passed},
};
use crate::{background::query_scope, consumer::Context, store::Store};

/// For a read without a deadline.
const MAX_WAIT: Duration = Duration::from_secs(30);

/// The part of a wait that is left for finding its cause.
const MAX_DIAGNOSIS: Duration = Duration::from_millis(500);

/// When a read looks for a failure of its projection.
const FIRST_CHECK: Duration = Duration::from_millis(10);
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// A read waits for a failing projection only if its failure is newer. Until then, another instance may take over.
const MAX_FAILURE_AGE: TimeDelta = TimeDelta::seconds(10);

const START_INTERVAL: Duration = Duration::from_millis(200);

/// A start gives up after this many failures on one event, which take about ten seconds.
const MAX_ATTEMPTS: u64 = 7;

impl Projection {
    /// For the crate `postrider`: waits until a projection has handled all events that are stored now.
    #[doc(hidden)]
    pub async fn caught_up(
        store: &Arc<dyn Store>,
        name: &str,
        cause: Option<&Context>,
    ) -> Result<()> {
        if batch::has_transaction() {
            let why = "a projection cannot wait for another one within its transaction; compute the value from the event";
            let error = Error::new(ErrorKind::Invalid, "query", why);
            return Err(error.with_context("projection", name).with_outage_mark(false));
        }
        let end = newest_position(&**store).await?;
        if has_passed(&**store, name, end).await? {
            return Ok(());
        }
        let remaining = cause.and_then(Context::time_to_reply).or_else(query_scope::remaining);
        let diagnosis =
            remaining.map_or(MAX_DIAGNOSIS, |remaining| MAX_DIAGNOSIS.min(remaining / 10));
        let waiting = async {
            let checks = async {
                sleep(FIRST_CHECK).await;
                loop {
                    check_moves(store, name).await?;
                    sleep(CHECK_INTERVAL).await;
                    check_runs(store, name).await?;
                }
            };
            tokio::select! {
                biased;
                passed = until_passed(store, name, end) => passed,
                failed = checks => failed,
            }
        };
        if let Ok(reached) = timeout(remaining.unwrap_or(MAX_WAIT) - diagnosis, waiting).await {
            return reached;
        }
        let state = match timeout(diagnosis, Self::status(store, name)).await {
            Ok(Ok(None)) => "it has never run; add it to a service".to_owned(),
            Ok(Ok(Some(ProjectionStatus { failure: Some(failure), .. }))) => {
                format!("it {failure}")
            }
            Ok(Ok(Some(status))) => {
                format!("it is {}, with a lag of {}", status.state(), status.lag)
            }
            _ => "its status is unknown".to_owned(),
        };
        let error = Error::new(
            ErrorKind::TimedOut,
            "query",
            format!("the projection has not caught up in time: {state}"),
        );
        Err(error.with_context("projection", name).with_outage_mark(false))
    }

    /// Returns a wait for the time in which another version of this projection runs, and can answer in its place.
    pub(crate) fn taking_over(&self) -> Option<impl Future<Output = Result<()>> + Send + use<>> {
        let definition = Arc::clone(self.instance.definition.as_ref()?);
        let name = self.name().to_owned();
        let store = self.store();
        Some(async move {
            let mut takeover = Takeover { store, name, definition, end: None, first_failure: None };
            loop {
                match takeover.is_ready().await {
                    Ok(true) => return Ok(()),
                    Err(error) if !error.is_retryable() => return Err(error),
                    // The task of the projection reports an outage.
                    _ => sleep(START_INTERVAL).await,
                }
            }
        })
    }
}

/// Fails if waiting for the projection is in vain.
async fn check_moves(store: &Arc<dyn Store>, name: &str) -> Result<()> {
    if ProjectionFailure::read(&**store, name).await?.is_none() {
        return Ok(());
    }
    let Some(failure) = Projection::status(store, name).await?.and_then(|status| status.failure)
    else {
        return Ok(());
    };
    let definitions = Definition::read_all(&**store).await?;
    let has_other_version = match definitions.get(name) {
        Some(definition) => running_version(store, name, definition, &definitions).await?.is_some(),
        None => false,
    };
    if !has_other_version && failure.last_at - failure.since < MAX_FAILURE_AGE {
        return Ok(());
    }
    let error = Error::new(
        ErrorKind::Unavailable,
        "query",
        format!("the projection cannot catch up, because it {failure}"),
    );
    let error = error.with_context("projection", name).with_outage_mark(false);
    if has_other_version {
        query_scope::leave_to_others(&error);
    }
    Err(error)
}

/// Fails if another version has taken the place of the projection.
async fn check_runs(store: &Arc<dyn Store>, name: &str) -> Result<()> {
    if Projection::status(store, name).await?.is_none_or(|status| status.has_instances) {
        return Ok(());
    }
    let definitions = Definition::read_all(&**store).await?;
    let Some(definition) = definitions.get(name) else { return Ok(()) };
    if running_version(store, name, definition, &definitions).await?.is_none() {
        return Ok(());
    }
    let why = "this version of the projection has stopped, and another one runs; read the rows of that version";
    let error = Error::new(ErrorKind::Unavailable, "query", why)
        .with_context("projection", name)
        .with_outage_mark(false);
    query_scope::leave_to_others(&error);
    Err(error)
}

struct Takeover {
    store: Arc<dyn Store>,
    name: String,
    definition: Arc<Definition>,
    /// The newest position at some time. If it was reached soon after, a read will not wait long either.
    end: Option<(u64, tokio::time::Instant)>,
    /// The position and the attempts of a failure when it was first seen. It may be from before the deploy.
    first_failure: Option<(u64, u64)>,
}

impl Takeover {
    /// A longer time to reach the end means that many events have arrived since.
    const MAX_LAG: Duration = Duration::from_secs(2);

    async fn is_ready(&mut self) -> Result<bool> {
        let definitions = Definition::read_all(&*self.store).await?;
        let Some(is_upgrade) =
            running_version(&self.store, &self.name, &self.definition, &definitions).await?
        else {
            return Ok(true);
        };
        let status = Projection::status(&self.store, &self.name).await?;
        let position = status.as_ref().map_or(0, |status| status.position);
        let now = Env::system().now();
        match self.end {
            Some((end, since)) if position >= end && now - since < Self::MAX_LAG => {
                return Ok(true);
            }
            Some((end, _)) if position < end => {}
            _ => {
                let scope = Scope::of(Some(&self.definition));
                let Some(end) = scope.end(&*self.store, position).await? else { return Ok(true) };
                if self.end.replace((end, now)).is_none() {
                    tracing::info!(
                        projection = self.name,
                        position,
                        end,
                        "the service starts when this projection has caught up"
                    );
                }
            }
        }
        let Some(failure) = status.and_then(|status| status.failure) else { return Ok(false) };
        // After a rollback, it may never understand an event of the newer release. The service must start anyway.
        if !is_upgrade {
            return Ok(true);
        }
        let first = self.first_failure.filter(|(position, _)| *position == failure.position);
        let (_, attempts) =
            *self.first_failure.insert(first.unwrap_or((failure.position, failure.attempts)));
        if failure.attempts < attempts + MAX_ATTEMPTS {
            return Ok(false);
        }
        let why =
            format!("the projection cannot replace the running version, because it {failure}");
        Err(Error::new(ErrorKind::Invalid, "start", why).with_context("projection", &*self.name))
    }
}

/// Returns whether an older version of a projection runs, or else a newer one. `None` if no other version runs.
async fn running_version(
    store: &Arc<dyn Store>,
    own_name: &str,
    own: &Definition,
    definitions: &BTreeMap<String, Definition>,
) -> Result<Option<bool>> {
    let mut found = None;
    let undefined = own.family.iter().filter(|name| !definitions.contains_key(*name));
    let others: Vec<_> =
        definitions.keys().chain(undefined).filter(|name| *name != own_name).collect();
    for name in others {
        let other = definitions.get(name);
        let is_older = own.succeeds(name, other);
        let is_newer = other.is_some_and(|other| other.succeeds(own_name, Some(own)));
        if (is_older || is_newer)
            && Projection::status(store, name).await?.is_some_and(|status| status.has_instances)
        {
            found = found.max(Some(is_older));
        }
    }
    Ok(found)
}
