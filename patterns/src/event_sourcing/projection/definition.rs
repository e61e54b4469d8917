//! What a projection of one type of entity writes. Erasures and other versions of the projection read it from the store.

use std::collections::{BTreeMap, BTreeSet};

use postrider_core::{Error, ErrorKind, Result};
use serde::{Deserialize, Serialize};

use super::Projection;
use crate::store::{
    Changes, ItemChange, ItemQuery, Store, decode, encode, kinds::PROJECTION_DEFINITION,
};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Definition {
    /// What precedes the ID in the streams that it follows.
    pub(crate) streams: String,
    pub(crate) output: Output,
    /// Those of a row.
    pub(crate) fields: BTreeSet<String>,
    /// Those of a row, in their order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) indexes: Vec<String>,
    /// The name that all versions of the rows share, or that of the projection that tables replace.
    pub(crate) family: Option<String>,
    pub(crate) version: u32,
    /// One of these two can change in a deploy. If both differ, another projection has the same name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) service: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) rust_type: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Output {
    /// A row for each entity.
    OwnRows,
    SharedRows,
    /// Those of a later release need a notice of each erasure too.
    #[serde(other)]
    Tables,
}

impl Projection {
    /// Returns those of all projections of entities, by their names.
    pub(crate) async fn definitions(store: &dyn Store) -> Result<BTreeMap<String, Definition>> {
        Definition::read_all(store).await
    }
}

impl Definition {
    /// Returns them by the names of their projections.
    pub(crate) async fn read_all(store: &dyn Store) -> Result<BTreeMap<String, Self>> {
        let items = store.items(&ItemQuery::new(PROJECTION_DEFINITION, usize::MAX)).await?;
        items.into_iter().map(|item| Ok((item.key, decode(&item.data)?))).collect()
    }

    /// Returns `None` for tables.
    pub(crate) fn version_of_rows(&self) -> Option<u32> {
        (self.output != Output::Tables).then_some(self.version)
    }

    pub(crate) fn has_own_rows(&self) -> bool {
        self.output == Output::OwnRows
    }

    pub(crate) fn follows(&self, stream: &str) -> bool {
        stream.starts_with(&self.streams)
    }

    /// Whether this one replaces the projection `name`, which may have no definition.
    pub(super) fn succeeds(&self, name: &str, other: Option<&Self>) -> bool {
        self.family.as_deref() == Some(name)
            || other
                .is_some_and(|other| other.family == self.family && other.version < self.version)
    }

    /// Returns whether the store has this definition.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Mismatch`] if the stored rows were computed for another one.
    pub(crate) async fn check(&self, store: &dyn Store, projection: &str) -> Result<bool> {
        let Some(item) = store.item(PROJECTION_DEFINITION, projection).await? else {
            return Ok(false);
        };
        let stored: Self = decode(&item.data)?;
        if let (Some(service), Some(rust_type)) = (&stored.service, &stored.rust_type)
            && self.service.as_ref().is_some_and(|own| own != service)
            && self.rust_type != stored.rust_type
        {
            let why = format!(
                "the type {rust_type} of the service '{service}' has this name already; choose another `NAME`. To rename both the \
                 service and the path of the type, use two deploys"
            );
            return Err(mismatch(projection, why));
        }
        let difference = if stored.streams != self.streams {
            format!("the stored projection follows the entities '{}'", stored.streams)
        } else if stored.output != self.output {
            "the stored projection has another kind of rows".to_owned()
        } else if stored.fields != self.fields {
            format!(
                "the stored rows have the fields {:?}, and not {:?}",
                stored.fields, self.fields
            )
        } else if stored.indexes != self.indexes {
            format!(
                "the stored rows have the indexes {:?}, and not {:?}",
                stored.indexes, self.indexes
            )
        } else {
            return Ok(stored == *self);
        };
        let change =
            if self.output == Output::Tables { "choose another `NAME`" } else { "raise `VERSION`" };
        let why = format!(
            "{difference}; {change}, or delete the projection with `postrider projections remove`"
        );
        Err(mismatch(projection, why))
    }

    /// Call it before any event is read, so that each later erasure knows the projection.
    pub(super) async fn register(&self, store: &dyn Store, projection: &str) -> Result<()> {
        if self.check(store, projection).await? {
            return Ok(());
        }
        store
            .commit(Changes::new().item(ItemChange::put(
                PROJECTION_DEFINITION,
                projection,
                encode(self)?,
            )))
            .await
    }
}

fn mismatch(projection: &str, why: String) -> Error {
    Error::new(ErrorKind::Mismatch, "project", why)
        .with_context("projection", projection)
        .with_outage_mark(false)
}
