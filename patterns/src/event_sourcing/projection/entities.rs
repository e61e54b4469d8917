//! Projections that receive all events of one type of entity, and its erasures.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use postrider_core::Result;

use super::{Call, Checkpoint, Definition, Output, Projection, erasures};
use crate::{
    consumer::catch_panic,
    error::{HandlerError, codes},
    event_sourcing::{Aggregate, Recorded, aggregate::stream_prefix, recorded::Decoder},
    pubsub::all_types,
    store::{Changes, ItemChange, Store, kinds::ERASURE},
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

/// For the crate `postrider`: a batch. Its handler may stop after any event or erasure.
#[derive(Debug)]
pub struct Inputs<E> {
    rest: VecDeque<Waiting<E>>,
    /// With the checkpoint after the whole batch.
    changes: Changes,
    has_erasure: bool,
    /// Whether the last input that was taken is [`Input::Clear`].
    is_clearing: Arc<AtomicBool>,
}

#[derive(Debug)]
struct Waiting<E> {
    input: Input<E>,
    position: u64,
    notice: Option<ItemChange>,
}

impl<E> Iterator for Inputs<E> {
    type Item = Input<E>;

    fn next(&mut self) -> Option<Input<E>> {
        self.is_clearing
            .store(matches!(self.rest.front(), Some(Waiting { input: Input::Clear, .. })), Relaxed);
        let Waiting { input, notice, .. } = self.rest.pop_front()?;
        self.has_erasure |= notice.is_some();
        self.changes.items.extend(notice);
        Some(input)
    }
}

impl<E> Inputs<E> {
    /// After an erasure, returns changes that make SQLite overwrite the deleted rows and empty its write-ahead log.
    #[must_use]
    pub fn overwriting(&self) -> Changes {
        // No stream has this name.
        if self.has_erasure { Changes::new().erase_stream(ERASURE) } else { Changes::new() }
    }

    /// Returns the changes that must be committed together with the effects of the inputs that were taken.
    #[must_use]
    pub fn into_changes(mut self) -> Changes {
        if let Some(next) = self.rest.front() {
            Checkpoint::shorten(&mut self.changes, next.position.saturating_sub(1));
        }
        self.changes
    }
}

impl Projection {
    /// For `ServiceBuilder::tables`.
    #[doc(hidden)]
    pub fn of_tables<A, F>(
        name: &str,
        replaces: Option<&str>,
        rust_type: &str,
        store: &Arc<dyn Store>,
        handler: impl Fn(Inputs<A::Event>) -> F + Send + Sync + 'static,
    ) -> Result<Self>
    where
        A: Aggregate,
        F: Future<Output = Result<(), HandlerError>> + Send + 'static,
    {
        let definition = Definition {
            streams: stream_prefix::<A>()?,
            output: Output::Tables,
            fields: BTreeSet::new(),
            indexes: Vec::new(),
            family: replaces.map(str::to_owned),
            version: 0,
            service: None,
            rust_type: Some(rust_type.to_owned()),
        };
        Ok(Self::of_entities::<A, F>(name, definition, store, handler))
    }

    /// It selects the events by their streams, so that it fails on an unknown type and does not skip it.
    pub(in crate::event_sourcing) fn of_entities<A, F>(
        name: &str,
        definition: Definition,
        store: &Arc<dyn Store>,
        handler: impl Fn(Inputs<A::Event>) -> F + Send + Sync + 'static,
    ) -> Self
    where
        A: Aggregate,
        F: Future<Output = Result<(), HandlerError>> + Send + 'static,
    {
        let definition = Arc::new(definition);
        let mut projection = Self::new(name, store);
        projection.instance.types = all_types::<A::Event>();
        projection.instance.definition = Some(Arc::clone(&definition));
        let strict = Arc::new(Tolerance::default());
        let shared = Arc::new((name.to_owned(), definition, Arc::clone(store), strict, handler));
        projection.handler = Some(Arc::new(move |call, _tolerance| {
            let Call { events, changes, is_first } = call;
            let shared = Arc::clone(&shared);
            Box::pin(async move {
                let (name, definition, store, strict, handler) = &*shared;
                let mut rest = VecDeque::from_iter(is_first.then_some(Waiting {
                    input: Input::Clear,
                    position: 0,
                    notice: None,
                }));
                let mut decoder = Decoder::new(&**store, strict);
                for stored in events {
                    let position = stored.position;
                    if definition.follows(&stored.stream) {
                        let input = Input::Event(decoder.recorded(stored).await?);
                        rest.push_back(Waiting { input, position, notice: None });
                    } else if let Some((id, notice)) =
                        erasures::take(&**store, name, &stored).await?
                    {
                        rest.push_back(Waiting {
                            input: Input::Erasure(id),
                            position,
                            notice: Some(notice),
                        });
                    }
                }
                if rest.is_empty() {
                    return Ok(store.commit(changes).await?);
                }
                let is_clearing = Arc::<AtomicBool>::default();
                let inputs = Inputs {
                    rest,
                    changes,
                    has_erasure: false,
                    is_clearing: Arc::clone(&is_clearing),
                };
                let handled = catch_panic(async { handler(inputs).await }).await;
                handled.map_err(|error| match is_clearing.load(Relaxed) {
                    true => error.with_code(codes::NOT_CLEARED),
                    false => error,
                })
            })
        }));
        projection
    }
}
