//! One dead letter, with its body and headers.

use std::sync::Arc;

use askama::Template;
use axum::{
    Extension,
    extract::{Query, State},
};
use postrider_patterns::{
    Codec,
    codec::ReadableBody,
    dead_letters::{Cause, DeadMessage, Fingerprint},
};
use serde::Deserialize;

use super::reader::{Reader, Readers, Search};
use crate::{
    app::App,
    format::{self, link, short, short_json},
    page::{Failure, Page},
};

/// Longer bodies are cut, and their edit begins as an empty merge.
pub(super) const MAX_BODY_BYTES: usize = 256 * 1024;

#[derive(Deserialize)]
pub(super) struct Address {
    pub(super) queue: String,
    pub(super) letter: String,
    /// The text of the search that has found it.
    #[serde(default)]
    pub(super) text: String,
}

#[derive(Template)]
#[template(path = "dead_letters/letter.html")]
struct Letter<'a> {
    reader: &'a Reader,
    dead: &'a DeadMessage,
    cause: Cause,
    facts: Vec<(&'static str, String)>,
    body: ReadableBody,
}

impl Letter<'_> {
    fn action(&self, path: &str) -> String {
        let (Reader { queue, text, .. }, letter) =
            (self.reader, self.dead.fingerprint().to_string());
        link(path, &[("queue", queue), ("text", text), ("letter", &letter)])
    }

    fn group_link(&self) -> String {
        link("/dead-letters", &[("queue", &self.reader.queue), ("group", &self.cause.id())])
    }

    fn is_cut(&self) -> bool {
        self.body.as_str().len() > MAX_BODY_BYTES
    }

    fn shown_body(&self) -> String {
        short_json(self.body.as_str(), MAX_BODY_BYTES)
    }

    fn is_editable(&self) -> bool {
        let message = self.dead.message();
        Codec::of(message.content_type.as_deref(), &message.body).is_ok()
    }

    fn edited_body(&self) -> &str {
        if self.is_cut() || matches!(self.body, ReadableBody::Hex(_)) {
            ""
        } else {
            self.body.as_str()
        }
    }
}

fn page(reader: &Reader, dead: &DeadMessage) -> Result<Page, Failure> {
    let (message, text) = (dead.message(), |text: Option<&str>| text.map(str::to_owned));
    let facts = [
        ("ID", Some(dead.id())),
        ("Failed", dead.dead_lettered_at().map(format::time)),
        ("Published", dead.published_at().map(format::time)),
        ("Attempts", dead.attempts().map(|count| count.to_string())),
        ("Class", dead.class().map(|class| class.as_str().to_owned())),
        ("Host", text(dead.host())),
        ("Key", text(message.key.as_deref())),
        ("Trace ID", text(dead.trace_id())),
        ("Correlation ID", text(message.correlation_id.as_deref())),
        ("Content type", text(message.content_type.as_deref())),
    ];
    let facts = facts.into_iter().filter_map(|(name, value)| Some((name, value?))).collect();
    let letter = Letter { reader, dead, cause: dead.cause(), facts, body: dead.readable_body() };
    Page::new(format!("Dead letter {}", short(&dead.id(), 40)), &letter)
}

pub(super) async fn show(
    State(app): State<App>,
    Extension(readers): Extension<Arc<Readers>>,
    Query(address): Query<Address>,
) -> Result<Page, Failure> {
    let (reader, wanted) =
        (readers.of(&app, &address.queue, &address.text)?, address.letter.parse()?);
    if let Some(page) = known(&reader, wanted) {
        return page;
    }
    reader.search(&app, Some(wanted)).await?;
    known(&reader, wanted).unwrap_or_else(|| reader.progress_page())
}

/// Returns `None` if the answer needs a search.
fn known(reader: &Reader, wanted: Fingerprint) -> Option<Result<Page, Failure>> {
    if let Some(dead) = reader.message(wanted) {
        return Some(page(reader, &dead));
    }
    let search = reader.last()?;
    (search.wanted == Some(wanted)).then(|| Err(missing(&search, reader)))
}

fn missing(search: &Search, reader: &Reader) -> Failure {
    match &search.coverage {
        Ok(coverage) if coverage.is_complete() => gone(),
        incomplete => {
            // The next request searches again.
            reader.forget();
            incomplete
                .clone()
                .map_or_else(|it| it, |it| Failure::unavailable(format!("Not found yet: {it}.")))
        }
    }
}

pub(super) fn gone() -> Failure {
    Failure::not_found("This dead letter is no longer in the queue. It was redriven or discarded.")
}
