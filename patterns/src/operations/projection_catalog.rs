//! Finds projections and their rows by the names that operators use. For the tools; it is not a stable API.

use std::{collections::BTreeMap, sync::Arc};

use futures_util::future::try_join_all;
use postrider_core::{Error, ErrorKind, Result};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::{
    codec::ReadableBody,
    event_sourcing::{Projection, ProjectionStatus},
    store::{EventQuery, Item, ItemQuery, Store, kinds::VIEW},
};

/// What a projection writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ProjectionKind {
    /// Whatever its handler does.
    Handler,
    /// This version of a [`ViewRow`](crate::event_sourcing::ViewRow).
    Rows(u32),
    /// The tables of an `SqlProjection`.
    Tables,
}

/// The kinds and versions of the projections in a store.
#[derive(Debug)]
pub struct ProjectionCatalog {
    store: Arc<dyn Store>,
    /// Those of entities, by their names.
    kinds: BTreeMap<String, ProjectionKind>,
    /// The projections with a row for each entity, each with the prefix that turns a key into the name of its stream.
    streams: Vec<(String, String)>,
}

/// Stored rows, in the order of their keys.
#[derive(Debug)]
#[non_exhaustive]
pub struct RowPage {
    /// The name of the view, with its version.
    pub view: String,
    /// The projection with that name.
    pub projection: Option<ProjectionStatus>,
    /// The rows.
    pub rows: Vec<ShownRow>,
    /// The key after which further rows follow.
    pub next: Option<String>,
}

/// A row of any view.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct ShownRow {
    /// Its key.
    pub key: String,
    /// What a query would receive.
    pub row: ReadableBody,
}

/// The part of the stored form of a `ViewRow` that queries receive.
#[derive(Deserialize)]
struct Wrapped<'a> {
    #[serde(borrow)]
    row: &'a RawValue,
}

impl ProjectionCatalog {
    /// Reads the catalog. Cancellation safe, as are all methods.
    ///
    /// # Errors
    ///
    /// Those of the store.
    pub async fn read(store: &Arc<dyn Store>) -> Result<Self> {
        let definitions = Projection::definitions(&**store).await?;
        let own_rows = definitions.iter().filter(|(_, it)| it.has_own_rows());
        let streams = own_rows.map(|(name, it)| (name.clone(), it.streams.clone())).collect();
        let kinds = definitions.into_iter().map(|(name, definition)| {
            let version = definition.version_of_rows();
            (name, version.map_or(ProjectionKind::Tables, ProjectionKind::Rows))
        });
        Ok(Self { store: Arc::clone(store), kinds: kinds.collect(), streams })
    }

    /// Returns the views that have a row for each entity of this type, with the key of the row of this one.
    pub fn views_of<'a>(&'a self, stream: &'a str) -> impl Iterator<Item = (&'a str, &'a str)> {
        let views = self.streams.iter();
        views
            .filter_map(|(name, start)| Some((name.as_str(), stream.strip_prefix(start.as_str())?)))
    }

    /// Returns the kind of the projection with exactly this name.
    #[must_use]
    pub fn kind(&self, name: &str) -> ProjectionKind {
        self.kinds.get(name).copied().unwrap_or(ProjectionKind::Handler)
    }

    /// Returns the versions of the rows `name` that have run, the oldest first.
    async fn versions(&self, name: &str) -> Result<Vec<ProjectionStatus>> {
        let versions = self.kinds.iter().filter_map(|(other, kind)| match kind {
            ProjectionKind::Rows(version) if *other == format!("{name}.v{version}") => {
                Some((version, other))
            }
            _ => None,
        });
        let versions: BTreeMap<_, _> = versions.collect();
        let statuses = versions.values().map(|name| Projection::status(&self.store, name));
        Ok(try_join_all(statuses).await?.into_iter().flatten().collect())
    }

    /// Returns the status of the projection that an operation is about to change.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::NotFound`] unless a projection has exactly this name, [`ErrorKind::Invalid`] for the rebuild of a
    /// replaced one, and those of the store.
    pub async fn exactly(&self, operation: &'static str, name: &str) -> Result<ProjectionStatus> {
        check_text(operation, name)?;
        if let Some(status) = Projection::status(&self.store, name).await? {
            if operation == "rebuild" {
                Projection::check_not_replaced(&self.store, name).await?;
            }
            return Ok(status);
        }
        let versions: Vec<_> =
            self.versions(name).await?.into_iter().map(|version| version.name).collect();
        let why = if !versions.is_empty() {
            format!("the name lacks its version; use {}", versions.join(" or "))
        } else if operation == "rebuild" {
            "no projection has this name. For a view of `Repository::with_view`, call `Repository::rebuild_views` in your program"
                .to_owned()
        } else {
            "no projection has this name".to_owned()
        };
        Err(Error::new(ErrorKind::NotFound, operation, why).with_context("projection", name))
    }

    /// Counts the stored rows of the view with exactly this name.
    ///
    /// # Errors
    ///
    /// Those of the store.
    pub async fn count_rows(&self, view: &str) -> Result<u64> {
        self.store.count_items(&format!("{VIEW}{view}")).await
    }

    /// Returns whether a projection needs a running instance. The name may lack its version.
    ///
    /// # Errors
    ///
    /// Those of the store.
    pub async fn lags(&self, name: &str) -> Result<bool> {
        let mut candidates = self.versions(name).await?;
        candidates.extend(Projection::status(&self.store, name).await?);
        // A replaced version lags forever.
        let Some(furthest) = candidates.iter().map(|status| status.position).max() else {
            return Ok(!self.store.events(&EventQuery::all(1)).await?.is_empty());
        };
        // A new version that is filling must not be stopped.
        let mut needed =
            candidates.iter().filter(|status| status.position == furthest || status.has_instances);
        Ok(needed.any(|status| status.lag > 0 || status.is_rebuilding))
    }

    /// Returns at most `max` rows with a key after `after`. If no view has exactly this name, it reads the version that is furthest.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::NotFound`] if the name has neither rows nor a projection
    /// - [`ErrorKind::Invalid`] for a projection with SQL tables
    /// - those of the store
    pub async fn rows(&self, name: &str, after: &str, max: usize) -> Result<RowPage> {
        self.rows_with_prefix(name, "", after, max).await
    }

    /// As [`rows`](Self::rows), for the keys that begin with `prefix`.
    ///
    /// # Errors
    ///
    /// As [`rows`](Self::rows).
    pub async fn rows_with_prefix(
        &self,
        name: &str,
        prefix: &str,
        after: &str,
        max: usize,
    ) -> Result<RowPage> {
        check_text("query", name)?;
        check_text("query", prefix)?;
        check_text("query", after)?;
        let failed = |kind, why| Error::new(kind, "query", why).with_context("view", name);
        let mut projection = Projection::status(&self.store, name).await?;
        if projection.is_none() && self.items(name, "", "", 1).await?.is_empty() {
            let versions = self.versions(name).await?.into_iter();
            let furthest = versions.max_by_key(|status| (status.position, status.has_instances));
            let why = "no projection has this name, and no view with this name has rows";
            projection = Some(furthest.ok_or_else(|| failed(ErrorKind::NotFound, why))?);
        }
        let view = projection.as_ref().map_or(name, |status| &status.name).to_owned();
        let kind = self.kind(&view);
        if kind == ProjectionKind::Tables {
            let why = "this projection writes your own tables; read them with SQL";
            return Err(failed(ErrorKind::Invalid, why));
        }
        let mut items = self.items(&view, prefix, after, max.saturating_add(1)).await?;
        let has_more = items.len() > max;
        items.truncate(max);
        let next = items.last().filter(|_| has_more).map(|item| item.key.clone());
        let rows = items.into_iter().map(|item| shown(item, kind)).collect();
        Ok(RowPage { view, projection, rows, next })
    }

    async fn items(&self, view: &str, prefix: &str, after: &str, max: usize) -> Result<Vec<Item>> {
        let query = ItemQuery::new(format!("{VIEW}{view}"), max);
        self.store.items(&query.with_prefix(prefix).with_after(after)).await
    }
}

fn shown(item: Item, kind: ProjectionKind) -> ShownRow {
    let wrapped = match kind {
        ProjectionKind::Rows(_) => serde_json::from_slice::<Wrapped<'_>>(&item.data).ok(),
        _ => None,
    };
    let data = wrapped.map_or(&item.data[..], |wrapped| wrapped.row.get().as_bytes());
    ShownRow { row: ReadableBody::new(Some("application/json"), data), key: item.key }
}

/// PostgreSQL refuses NUL.
fn check_text(operation: &'static str, text: &str) -> Result<()> {
    if text.contains('\0') {
        return Err(Error::new(ErrorKind::Invalid, operation, "no name or key contains NUL"));
    }
    Ok(())
}
