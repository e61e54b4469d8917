//! The events of an entity, or of the whole store.

use std::collections::BTreeMap;

use askama::Template;
use axum::{
    Router,
    extract::{Query, State},
    routing::get,
};
use futures_util::future::try_join_all;
use postrider_patterns::{
    event_sourcing::{Origin, unique_names},
    operations::ProjectionCatalog,
    store::{EventQuery, StoredEvent},
};
use serde::Deserialize;

use super::{
    rows::rows_link,
    stored::{self, MAX_BODY_CHARS, ROWS, read},
};
use crate::{
    app::App,
    format::{link, short_json},
    page::{Failure, Page},
};

pub(super) fn routes() -> Router<App> {
    Router::new().route("/events", get(list))
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Search {
    /// Empty for all streams.
    stream: String,
    /// The last version of the stream, or the last position. Default: the latest.
    until: Option<u64>,
}

#[derive(Template)]
#[template(path = "events.html")]
struct List {
    search: Search,
    /// The latest first.
    events: Vec<StoredEvent>,
    /// Of the events of one entity, by their versions.
    origins: BTreeMap<u64, Origin>,
    earlier: Option<String>,
    /// The views with a row of the entity, with the links to those.
    rows: Vec<(String, String)>,
    /// The names of the unique values that the entity holds.
    unique: Vec<String>,
}

impl List {
    /// Returns the known parts of the origin of an event, with their names.
    fn origin(&self, event: &StoredEvent) -> Vec<(&'static str, String)> {
        let origin = self.origins.get(&event.version).cloned().unwrap_or_default();
        let metadata = (!origin.metadata.is_null()).then(|| origin.metadata.to_string());
        let facts = [
            ("Caused by", origin.message_type),
            ("Causation ID", origin.causation_id),
            ("Correlation ID", origin.correlation_id),
            ("Metadata", metadata.map(|json| short_json(&json, MAX_BODY_CHARS))),
        ];
        facts.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
    }
}

/// Returns the URL of the events of a stream, up to a version.
pub(super) fn events_link(stream: &str, until: Option<u64>) -> String {
    let until = until.map(|until| until.to_string()).unwrap_or_default();
    link("/events", &[("stream", stream), ("until", &until)])
}

async fn list(State(app): State<App>, Query(mut search): Query<Search>) -> Result<Page, Failure> {
    let store = app.store()?;
    if search.stream.contains('\0') {
        return Err(Failure::invalid("No stream has this name."));
    }
    // Spaces around it were pasted, unless the ID has them.
    let trimmed = search.stream.trim().to_owned();
    if trimmed != search.stream
        && read(store.events(&EventQuery::stream(&*search.stream, 1))).await?.is_empty()
    {
        search.stream = trimmed;
    }
    let number =
        |event: &StoredEvent| if search.stream.is_empty() { event.position } else { event.version };
    let query = match &*search.stream {
        "" => EventQuery::all(ROWS),
        stream => EventQuery::stream(stream, ROWS),
    };
    let (events, before) = if let Some(until) = search.until {
        let before = until.saturating_sub(ROWS as u64);
        let mut events = read(store.events(&query.with_after(before))).await?;
        // Positions may be missing.
        events.retain(|event| number(event) <= until);
        events.reverse();
        (events, before)
    } else {
        let events = read(store.events(&query.newest_first())).await?;
        let last = events.last().filter(|_| events.len() == ROWS);
        let before = last.map_or(0, |last| number(last) - 1);
        (events, before)
    };
    let earlier = (before > 0).then(|| events_link(&search.stream, Some(before)));
    let title = if search.stream.is_empty() { "Events" } else { &search.stream }.to_owned();
    let of_entity = events.iter().filter(|_| !search.stream.is_empty());
    let origins = read(try_join_all(of_entity.map(|event| Origin::read(&store, event)))).await?;
    let origins = events.iter().zip(origins);
    let origins = origins.filter_map(|(event, origin)| Some((event.version, origin?))).collect();
    let catalog = read(ProjectionCatalog::read(&store)).await?;
    let views = catalog
        .views_of(&search.stream)
        .filter(|_| !search.stream.is_empty() && !events.is_empty());
    let rows = views.map(|(view, key)| (view.to_owned(), rows_link(view, key))).collect();
    let unique = match &*search.stream {
        "" => Vec::new(),
        stream => read(unique_names(&*store, stream)).await?,
    };
    Page::new(title, &List { search, events, origins, earlier, rows, unique })
}

fn data(event: &StoredEvent) -> String {
    stored::body(Some("application/json"), &event.data)
}

/// Returns the beginning of the data, in one line.
fn preview(event: &StoredEvent) -> String {
    short_json(&String::from_utf8_lossy(&event.data), 80)
}
