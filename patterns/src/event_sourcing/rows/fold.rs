//! The projection of a [`ViewRow`]. It reads and writes each row once for a batch of events.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use futures_util::future::try_join_all;
use postrider_core::{Error, ErrorKind, Result};

use super::{EventOf, StoredRow, ViewRow, definition, index::keys_of, projection_name};
use crate::{
    error::HandlerError,
    event_sourcing::{
        Aggregate, Projection, View,
        projection::{Input, Inputs},
    },
    message::derived_id,
    store::{Changes, ItemChange, ItemQuery, Scan, Store, kinds::CONTRIBUTION, visit_items},
};

/// What happens to one row.
enum Step<R: ViewRow> {
    Event(EventOf<R>),
    /// With the ID of the entity.
    Erasure(String),
}

impl Projection {
    /// Creates the projection that computes the rows `R`. Prefer `ServiceBuilder::rows`.
    ///
    /// # Errors
    ///
    /// [`Invalid`](postrider_core::ErrorKind::Invalid) unless [`Aggregate::stream`] returns a fixed text, followed by the ID.
    pub fn of_rows<R: ViewRow>(store: &Arc<dyn Store>) -> Result<Self> {
        let definition = definition::<R>()?;
        let own_store = Arc::clone(store);
        let handler = move |inputs| fold::<R>(Arc::clone(&own_store), inputs);
        let projection =
            Self::of_entities::<R::Entity, _>(&projection_name::<R>(), definition, store, handler);
        Ok(projection.checking_rows(|store| Box::pin(check_first_rows::<R>(store))))
    }
}

/// Fails if the fields of a struct within the rows have changed. The definition has only those of the row itself.
async fn check_first_rows<R: ViewRow>(store: Arc<dyn Store>) -> Result<()> {
    let view = View::<StoredRow<R>>::exact(&projection_name::<R>(), &store);
    let rows = Scan::of(ItemQuery::new(view.kind(), 0)).next(&*store).await?.unwrap_or_default();
    let mut errors = rows.iter().filter_map(|row| view.decode(&row.key, &row.data).err());
    errors.find(|error| error.kind() == ErrorKind::Mismatch).map_or(Ok(()), Err)
}

async fn fold<R: ViewRow>(
    store: Arc<dyn Store>,
    mut inputs: Inputs<<R::Entity as Aggregate>::Event>,
) -> Result<(), HandlerError> {
    let name = projection_name::<R>();
    let contributions = format!("{CONTRIBUTION}{name}");
    let mut rows = BTreeMap::<String, Vec<Step<R>>>::new();
    let mut contributed = BTreeSet::new();
    let mut changes = Changes::new();
    for input in &mut inputs {
        match input {
            // A rebuild has deleted the rows.
            Input::Clear => {}
            Input::Event(event) => {
                let Some(key) = R::KEY.of(&event) else { continue };
                if R::KEY.is_shared() {
                    contributed
                        .insert((format!("{}/{}", hash(&event.stream), hash(&key)), key.clone()));
                }
                rows.entry(key).or_default().push(Step::Event(event));
            }
            Input::Erasure(id) if !R::KEY.is_shared() => {
                rows.entry(id.clone()).or_default().push(Step::Erasure(id));
            }
            // The erased events are not in this batch, because it was read after the erasure.
            Input::Erasure(id) => {
                let query =
                    ItemQuery::new(&*contributions, 0).with_prefix(hash(&R::Entity::stream(&id)));
                visit_items(&*store, query, |item| {
                    let key = String::from_utf8_lossy(&item.data).into_owned();
                    rows.entry(key).or_default().push(Step::Erasure(id.clone()));
                    changes.items.push(ItemChange::delete(&*contributions, item.key));
                })
                .await?;
            }
        }
    }
    let view = View::exact(&name, &store);
    changes.items.extend(
        try_join_all(rows.into_iter().map(|(key, steps)| change(&view, key, steps))).await?,
    );
    changes.items.extend(
        contributed.into_iter().map(|(item, key)| ItemChange::put(&*contributions, item, key)),
    );
    Ok(store.commit(inputs.overwriting().and(inputs.into_changes()).and(changes)).await?)
}

async fn change<R: ViewRow>(
    view: &View<StoredRow<R>>,
    key: String,
    steps: Vec<Step<R>>,
) -> Result<ItemChange, Error> {
    let shared = R::KEY.0;
    // The first event needs no read, and must not build on a row that an incomplete erasure has left.
    let is_new = shared.is_none() && matches!(&steps[0], Step::Event(event) if event.version == 1);
    let mut row = if is_new { None } else { view.get(&key).await?.map(|stored| stored.row) };
    let mut after = None;
    for step in steps {
        row = match (step, &shared) {
            (Step::Event(event), _) => {
                after = shared.is_none().then_some((event.version, event.id));
                R::project(row, &event)
            }
            (Step::Erasure(id), Some(shared)) => row.and_then(|row| (shared.erase)(row, &id)),
            (Step::Erasure(_), None) => None,
        };
    }
    match row {
        Some(row) => {
            let keys = keys_of(&row);
            Ok(view.put(key, &StoredRow { row, after })?.indexed_by(keys))
        }
        None => Ok(view.delete(key)),
    }
}

/// Streams and keys can be long, and personal data.
fn hash(text: &str) -> String {
    derived_id([text.as_bytes()]).simple().to_string()
}
