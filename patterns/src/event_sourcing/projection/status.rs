use std::sync::Arc;

use chrono::{DateTime, Utc};
use futures_util::future::try_join_all;
use postrider_core::Result;
use serde::Serialize;

use super::{
    Checkpoint, Definition, Projection, ProjectionFailure, history::History, instances::Announced,
    lease_kind, scope::Scope,
};
use crate::store::{
    ItemQuery, Lease, Store,
    kinds::{ERASURE, PROJECTION, PROJECTION_PAUSE},
};

/// How far a projection is, as its store shows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct ProjectionStatus {
    /// The name of the projection.
    pub name: String,
    /// The position up to which it has handled all events.
    pub position: u64,
    /// The number of positions from its next event to its last one. Fewer events wait if positions are missing, or are those of
    /// other entities than it follows.
    pub lag: u64,
    /// The share of all events that it has handled, from 0 to 100. It is 100 only without a lag.
    pub percent: u8,
    /// When its next event was recorded. `None` if no event waits.
    pub waiting_since: Option<DateTime<Utc>>,
    /// Whether a process runs it. After a crash, this stays true for up to 9 seconds.
    pub is_running: bool,
    /// Whether an operator has paused it in the process that runs it.
    pub is_paused: bool,
    /// Whether a [rebuild](Projection::rebuild) is still deleting the rows of its views.
    pub is_rebuilding: bool,
    /// The failure of its next event.
    pub failure: Option<ProjectionFailure>,
    /// The types of the events that it has skipped, although a running or an earlier release handles them. Its rows lack these
    /// events until a [rebuild](Projection::rebuild). See also [`Projection::skip_missed`].
    pub missed: Vec<String>,
    /// In a [list](Projection::list): the version that has taken the place of this stopped one. After a rollback, it is an older one.
    pub replaced_by: Option<String>,
    /// Unlike `is_running`, it stays true while one instance hands the projection over to another.
    #[serde(skip)]
    pub(crate) has_instances: bool,
    #[serde(skip)]
    pub(super) is_retired: bool,
}

impl ProjectionStatus {
    /// Returns `rebuilding`, `paused`, `failing`, `running` or `stopped`: the first that applies.
    #[must_use]
    pub const fn state(&self) -> &'static str {
        match self {
            Self { is_rebuilding: true, .. } => "rebuilding",
            Self { is_paused: true, .. } => "paused",
            Self { failure: Some(_), .. } => "failing",
            Self { is_running: true, .. } => "running",
            _ => "stopped",
        }
    }

    /// For the tools: whether it has [missed](Self::missed) only a stored erasure that has not reached its rows.
    #[doc(hidden)]
    #[must_use]
    pub fn has_missed_erasure(&self) -> bool {
        self.missed == [ERASURE]
    }

    /// Describes the [missed](Self::missed) events and their repair, to follow the name of the projection.
    #[doc(hidden)]
    #[must_use]
    pub fn describe_missed(&self) -> Option<String> {
        if self.has_missed_erasure() {
            return Some(
                "may keep the rows of an entity whose erasure was incomplete; run `postrider projections rebuild`".to_owned(),
            );
        }
        let (first, others) = self.missed.split_first()?;
        let others =
            if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
        Some(format!(
            "lacks events of the type '{first}'{others}, which one release handles and another has skipped; run \
             `postrider projections rebuild` after the deploy, or `postrider projections skip --missed` if it needs none"
        ))
    }
}

fn percent(position: u64, lag: u64) -> u8 {
    if lag == 0 {
        return 100;
    }
    let position = u128::from(position);
    u8::try_from(position * 100 / (position + u128::from(lag))).unwrap_or(100)
}

impl Projection {
    /// Returns the status of the projection `name`, in whichever process it runs. `None` if it has never run. Cancellation
    /// safe.
    ///
    /// # Errors
    ///
    /// The errors of the store.
    pub async fn status(store: &Arc<dyn Store>, name: &str) -> Result<Option<ProjectionStatus>> {
        let (store, lease) = (&**store, lease_kind(name));
        let (checkpoint, lease, pause, failure, history, mut instances, scope) = tokio::try_join!(
            Checkpoint::read(store, name),
            store.item(&lease, ""),
            store.item(PROJECTION_PAUSE, name),
            ProjectionFailure::read(store, name),
            History::read(store, name),
            Announced::read_all(store, name),
            Scope::read(store, name),
        )?;
        if lease.is_none() && !checkpoint.is_stored() {
            return Ok(None);
        }
        let next = scope.next(store, checkpoint.position).await?;
        let lag = match &next {
            Some(next) => {
                let last = scope.end(store, checkpoint.position).await?;
                last.map_or(0, |last| (last + 1).saturating_sub(next.position))
            }
            None => 0,
        };
        let owner =
            lease.filter(|it| Lease::is_held(it, store.timestamp())).and_then(|it| it.owner);
        instances.retain(|instance| instance.is_current(store.timestamp()));
        let has_instances = owner.is_some() || !instances.is_empty();
        Ok(Some(ProjectionStatus {
            missed: history.missed(checkpoint.position, &instances),
            replaced_by: None,
            has_instances,
            is_retired: !has_instances && history.retired_at == Some(checkpoint.position),
            name: name.to_owned(),
            position: checkpoint.position,
            lag,
            percent: percent(checkpoint.position, lag),
            waiting_since: next.as_ref().map(|next| next.time),
            is_running: owner.is_some(),
            is_paused: owner.zip(pause).is_some_and(|(owner, mark)| mark.data == owner.to_string()),
            is_rebuilding: checkpoint.is_rebuilding,
            failure: failure.filter(|it| next.is_some_and(|next| it.is_about(&next))),
        }))
    }

    /// Returns the status of all projections that have received an event, in the order of their names. It leaves out
    /// the [retired](Self::retire) ones. Cancellation safe.
    ///
    /// # Errors
    ///
    /// The errors of the store.
    pub async fn list(store: &Arc<dyn Store>) -> Result<Vec<ProjectionStatus>> {
        let checkpoints = store.items(&ItemQuery::new(PROJECTION, usize::MAX)).await?;
        let statuses = checkpoints.iter().map(|item| Self::status(store, &item.key));
        let statuses = try_join_all(statuses).await?.into_iter().flatten();
        let statuses: Vec<_> = statuses.filter(|status| !status.is_retired).collect();
        if statuses.iter().all(|status| status.has_instances) {
            return Ok(statuses);
        }
        let definitions = Definition::read_all(&**store).await?;
        let succeeds = |one: &str, other: &str| {
            definitions.get(one).is_some_and(|one| one.succeeds(other, definitions.get(other)))
        };
        let with_replacement = |status: &ProjectionStatus| {
            let replaces = |other: &&ProjectionStatus| {
                other.name != status.name
                    && (succeeds(&other.name, &status.name) || succeeds(&status.name, &other.name))
                    && (other.has_instances || other.position > status.position)
            };
            let newest = statuses
                .iter()
                .filter(replaces)
                .max_by_key(|other| (other.has_instances, other.position));
            let replaced_by =
                newest.filter(|_| !status.has_instances).map(|other| other.name.clone());
            ProjectionStatus { replaced_by, ..status.clone() }
        };
        Ok(statuses.iter().map(with_replacement).collect())
    }
}
