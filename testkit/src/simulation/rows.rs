//! Compares the stored rows of a projection with its events.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use postrider_core::{Escaped, Result};
use postrider_patterns::{
    Aggregate, Recorded, Repository, Store,
    event_sourcing::{Rows, ViewRow},
    store::EventQuery,
};
use serde_json::Value;

use super::Site;

/// The type of the event that an erasure leaves.
const ERASURE: &str = "postrider.erased";

const PAGE: usize = 1_000;

impl Site {
    /// Checks that the stored rows `R` equal a fresh fold of the stored events, and that no row is missing or left over. Call it after
    /// [`settle`](Self::settle), when no more events are recorded. Cancellation safe.
    ///
    /// It finds a [`project`](ViewRow::project) that depends on more than its arguments, and one that a release has changed
    /// without a new [`VERSION`](ViewRow::VERSION). Rows are compared as JSON, so use a `BTreeSet` in place of a `HashSet`.
    ///
    /// An erased entity must have no row of its own. [Shared rows](postrider_patterns::event_sourcing::RowKey::shared) pass only if their
    /// function `erase` removes all that the entity has contributed. If they keep a part, such as an anonymous total,
    /// [rebuild](postrider_patterns::Projection::rebuild) them first, because the erased events cannot be folded.
    ///
    /// # Panics
    ///
    /// If a row differs, or if a row or an event cannot be decoded. Also if the projection has not caught up within 30 seconds, so check only
    /// a version that an instance still runs.
    pub async fn check_rows<R: ViewRow>(&self) {
        let rows = Rows::<R>::new(self.store());
        let name = rows.name();
        let read = tokio::try_join!(biased; stored(&rows), Log::<R::Entity>::read(self.store()));
        let (stored, log) =
            read.unwrap_or_else(|error| panic!("cannot check the rows of {name}: {error:#}"));
        let folded = log.fold::<R>();
        for key in stored.keys().chain(folded.keys()).collect::<BTreeSet<_>>() {
            let found = stored.get(key).map(to_json);
            let expected = folded.get(key).map(to_json);
            let advice = if log.has_erasure && R::KEY.is_shared() {
                "An entity was erased; if shared rows keep a part of it, rebuild them before this check"
            } else {
                "Does `project` depend only on its arguments, and has each change of it raised `VERSION`?"
            };
            let text = |row: &Option<Value>| row.as_ref().map_or("no row".into(), Value::to_string);
            assert!(
                found == expected,
                "a row differs from its events: for the key '{}', {name} has {}, but a fresh fold gives {}. {advice}",
                Escaped(key),
                text(&found),
                text(&expected),
            );
        }
    }
}

fn to_json<R: ViewRow>(row: &R) -> Value {
    serde_json::to_value(row).expect("a row that JSON can represent")
}

/// Does not use `get`, which would complete a row from the events.
async fn stored<R: ViewRow>(rows: &Rows<R>) -> Result<BTreeMap<String, R>> {
    let mut all = BTreeMap::<String, R>::new();
    loop {
        let after = all.last_key_value().map_or("", |(key, _)| key);
        let page = rows.list(after, PAGE as u64).await?;
        let is_last = page.len() < PAGE;
        all.extend(page);
        if is_last {
            return Ok(all);
        }
    }
}

struct Log<A: Aggregate> {
    /// Those of the entities `A`, in the order of the store.
    events: Vec<Recorded<A::Event>>,
    has_erasure: bool,
}

impl<A: Aggregate> Log<A> {
    async fn read(store: &Arc<dyn Store>) -> Result<Self> {
        let entities = Repository::<A>::new(store);
        let prefix = A::stream("");
        let mut log = Self { events: Vec::new(), has_erasure: false };
        let mut position = 0;
        loop {
            let page = store.events(&EventQuery::all(PAGE).with_after(position)).await?;
            let Some(last) = page.last() else { return Ok(log) };
            position = last.position;
            for event in &page {
                log.has_erasure |= event.event_type == ERASURE;
                let Some(id) = event.stream.strip_prefix(&prefix) else { continue };
                // Only a repository can decode a stored event.
                let decoded = entities.history(id, event.version.saturating_sub(1), 1).await?;
                log.events.extend(decoded.into_iter().map(|entry| entry.recorded));
            }
        }
    }

    fn fold<R: ViewRow<Entity = A>>(&self) -> BTreeMap<String, R> {
        let mut rows = BTreeMap::new();
        for event in &self.events {
            let Some(key) = R::KEY.of(event) else { continue };
            let row = R::project(rows.remove(&key), event);
            rows.extend(row.map(|row| (key, row)));
        }
        rows
    }
}
