//! The stored rows of a view.

use askama::Template;
use axum::{
    Router,
    extract::{Query, State},
    routing::get,
};
use postrider_patterns::operations::{ProjectionCatalog, RowPage, ShownRow};
use serde::Deserialize;

use super::stored::{MAX_BODY_CHARS, ROWS, read};
use crate::{
    app::App,
    format::{link, short_json},
    page::{Failure, Page},
};

pub(super) fn routes() -> Router<App> {
    Router::new().route("/projections/rows", get(list))
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Search {
    name: String,
    /// The beginning of a key.
    key: String,
    after: String,
}

#[derive(Template)]
#[template(path = "rows.html")]
struct Rows<'a> {
    page: RowPage,
    key: &'a str,
}

impl Rows<'_> {
    fn next(&self) -> Option<String> {
        let after = self.page.next.as_ref()?;
        Some(link(&rows_link(&self.page.view, self.key), &[("after", after)]))
    }
}

pub(super) fn rows_link(view: &str, key: &str) -> String {
    link("/projections/rows", &[("name", view), ("key", key)])
}

async fn list(State(app): State<App>, Query(search): Query<Search>) -> Result<Page, Failure> {
    let (catalog, key) = (read(ProjectionCatalog::read(&app.store()?)).await?, search.key.trim());
    let page = read(catalog.rows_with_prefix(&search.name, key, &search.after, ROWS)).await?;
    Page::new(page.view.clone(), &Rows { page, key })
}

fn row_text(row: &ShownRow) -> String {
    short_json(&serde_json::to_string(&row.row).unwrap_or_default(), MAX_BODY_CHARS)
}
