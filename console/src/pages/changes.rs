//! The latest changes that were made through this console.

use askama::Template;
use axum::{Router, extract::State, routing::get};
use chrono::{DateTime, Utc};

use crate::{
    app::App,
    audit::Entry,
    page::{Failure, Page},
};

pub(super) fn routes() -> Router<App> {
    Router::new().route("/changes", get(list))
}

#[derive(Template)]
#[template(path = "changes.html")]
struct Changes {
    entries: Vec<Entry>,
    now: DateTime<Utc>,
}

async fn list(State(app): State<App>) -> Result<Page, Failure> {
    Ok(Page::new("Changes", &Changes { entries: app.audit().entries(), now: app.now() })?.live())
}
