//! Projections that receive all events of one type of entity, and its erasures.

use std::{collections::BTreeSet, sync::Arc};

use postrider_core::Result;

use super::{Call, Definition, Output, Projection, erasures};
use crate::{
    error::HandlerError,
    event_sourcing::{Aggregate, Recorded, aggregate::stream_prefix, recorded::decode},
    pubsub::all_types,
    store::{Changes, Store},
    version::Tolerance,
};

/// For the crate `postrider`: what a projection of entities must do next.
#[derive(Debug)]
#[allow(clippy::exhaustive_enums, reason = "it is hidden")]
pub enum Input<E> {
    /// Delete everything, because the first event follows.
    Clear,
    /// Apply an event.
    Event(Recorded<E>),
    /// Delete the data of the entity with this ID.
    Erasure(String),
}

impl Projection {
    /// For `ServiceBuilder::tables`. The handler must commit the changes together with its effects.
    #[doc(hidden)]
    pub fn of_tables<A, F>(
        name: &str,
        replaces: Option<&str>,
        store: &Arc<dyn Store>,
        handler: impl Fn(Vec<Input<A::Event>>, Changes) -> F + Send + Sync + 'static,
    ) -> Result<Self>
    where
        A: Aggregate,
        F: Future<Output = Result<(), HandlerError>> + Send + 'static,
    {
        let definition = Definition {
            streams: stream_prefix::<A>()?,
            output: Output::Tables,
            fields: BTreeSet::new(),
            family: replaces.map(str::to_owned),
            version: 0,
        };
        Ok(Self::of_entities::<A, F>(name, definition, store, handler))
    }

    /// It selects the events by their streams, so that it fails on an unknown type and does not skip it.
    pub(in crate::event_sourcing) fn of_entities<A, F>(
        name: &str,
        definition: Definition,
        store: &Arc<dyn Store>,
        handler: impl Fn(Vec<Input<A::Event>>, Changes) -> F + Send + Sync + 'static,
    ) -> Self
    where
        A: Aggregate,
        F: Future<Output = Result<(), HandlerError>> + Send + 'static,
    {
        let definition = Arc::new(definition);
        let mut projection = Self::new(name, store);
        projection.instance.types = all_types::<A::Event>();
        projection.instance.definition = Some(Arc::clone(&definition));
        let strict = Arc::new(Tolerance::of_entities(true));
        let shared = Arc::new((name.to_owned(), definition, Arc::clone(store), strict, handler));
        projection.handler = Some(Arc::new(move |call, _tolerance| {
            let Call { events, mut changes, is_first } = call;
            let shared = Arc::clone(&shared);
            Box::pin(async move {
                let (name, definition, store, strict, handler) = &*shared;
                let mut inputs = Vec::from_iter(is_first.then_some(Input::Clear));
                for stored in events {
                    if definition.follows(&stored.stream) {
                        inputs.push(Input::Event(Recorded {
                            event: decode(&stored, strict)?,
                            stored,
                        }));
                    } else if let Some((id, deletion)) =
                        erasures::take(&**store, name, &stored).await?
                    {
                        inputs.push(Input::Erasure(id));
                        changes = changes.item(deletion);
                    }
                }
                if inputs.is_empty() {
                    return Ok(store.commit(changes).await?);
                }
                handler(inputs, changes).await
            })
        }));
        projection
    }
}
