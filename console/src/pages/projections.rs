//! Projections with their lag, failure and rows.

use askama::Template;
use axum::{
    Router,
    extract::{Form, Query, State},
    routing::{get, post},
};
use chrono::{DateTime, Utc};
use postrider_patterns::{
    Projection,
    event_sourcing::{ProjectionFailure, ProjectionStatus},
    operations::{ProjectionCatalog, ProjectionKind, RowPage, ShownRow},
};
use serde::Deserialize;

use super::{
    events::events_link,
    stored::{MAX_BODY_CHARS, ROWS, read},
};
use crate::{
    app::App,
    change::{Change, Done},
    format::{link, plural, short_json},
    page::{Failure, Page},
};

pub(super) fn routes() -> Router<App> {
    Router::new()
        .route("/projections", get(list))
        .route("/projections/rows", get(rows))
        .route("/projections/skip", post(skip))
        .route("/projections/rebuild", post(rebuild))
        .route("/projections/remove", post(remove))
}

#[derive(Template)]
#[template(path = "projections.html")]
struct List {
    projections: Vec<ProjectionStatus>,
    catalog: ProjectionCatalog,
    now: DateTime<Utc>,
}

impl List {
    fn has_tables(&self, status: &ProjectionStatus) -> bool {
        self.catalog.kind(&status.name) == ProjectionKind::Tables
    }

    /// Only such a projection can write further views.
    fn has_handler(&self, status: &ProjectionStatus) -> bool {
        self.catalog.kind(&status.name) == ProjectionKind::Handler
    }

    fn version(&self, status: &ProjectionStatus) -> Option<u32> {
        match self.catalog.kind(&status.name) {
            ProjectionKind::Rows(version) => Some(version),
            _ => None,
        }
    }
}

async fn list(State(app): State<App>) -> Result<Page, Failure> {
    let store = app.store()?;
    let both =
        async { tokio::try_join!(Projection::list(&store), ProjectionCatalog::read(&store)) };
    let (mut projections, catalog) = read(both).await?;
    projections.sort_by_key(|status| (status.replaced_by.is_some(), status.failure.is_none()));
    Ok(Page::new("Projections", &List { projections, catalog, now: app.now() })?.live())
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RowSearch {
    name: String,
    after: String,
}

#[derive(Template)]
#[template(path = "rows.html")]
struct Rows {
    page: RowPage,
}

async fn rows(
    State(app): State<App>,
    Query(RowSearch { name, after }): Query<RowSearch>,
) -> Result<Page, Failure> {
    let catalog = read(ProjectionCatalog::read(&app.store()?)).await?;
    let page = read(catalog.rows(&name, &after, ROWS)).await?;
    Page::new(page.view.clone(), &Rows { page })
}

fn row_text(row: &ShownRow) -> String {
    short_json(&serde_json::to_string(&row.row).unwrap_or_default(), MAX_BODY_CHARS)
}

fn rows_link(name: &str, after: &str) -> String {
    link("/projections/rows", &[("name", name), ("after", after)])
}

fn tone(status: &ProjectionStatus) -> &'static str {
    match status {
        ProjectionStatus { replaced_by: Some(_), .. } => "none",
        ProjectionStatus { failure: Some(_), .. } => "bad",
        ProjectionStatus { is_rebuilding: true, .. } => "info",
        _ if status.is_paused || !status.missed.is_empty() => "warn",
        ProjectionStatus { is_running: true, .. } => "ok",
        ProjectionStatus { lag: 0, .. } => "none",
        _ => "warn",
    }
}

fn event_link(failure: &ProjectionFailure) -> String {
    events_link(&failure.stream, Some(failure.version))
}

/// With the position, the form skips only the event that the operator has seen.
fn skip_link(name: &str, failure: &ProjectionFailure) -> String {
    link("/projections/skip", &[("name", name), ("position", &failure.position.to_string())])
}

fn rebuild_link(name: &str) -> String {
    link("/projections/rebuild", &[("name", name)])
}

fn remove_link(name: &str) -> String {
    link("/projections/remove", &[("name", name)])
}

/// Fails unless a projection has exactly this name.
async fn kind_of(
    app: &App,
    operation: &'static str,
    name: &str,
) -> Result<ProjectionKind, Failure> {
    let catalog = read(ProjectionCatalog::read(&app.store()?)).await?;
    read(catalog.exactly(operation, name)).await?;
    Ok(catalog.kind(name))
}

#[derive(Deserialize)]
struct Skip {
    #[serde(default)]
    name: String,
    position: u64,
}

async fn skip(
    State(app): State<App>,
    change: Change,
    Query(Skip { name, position }): Query<Skip>,
) -> Result<Done, Failure> {
    let question = format!("Skip the event at position {position} in projection {name}?");
    let consequence = "The projection continues without it, so its views lack the event. The event stays in the store.";
    change.confirm(question, consequence, "Skip event")?;
    let event = Projection::skip(&app.store()?, &name, position).await?;
    let message = format!(
        "Skipped the event at position {position} ({}, version {}). Projection {name} continues within 10 seconds.",
        event.stream, event.version
    );
    Ok(Done::new(message, "/projections"))
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Target {
    name: String,
    /// Further views, separated by commas.
    views: String,
}

/// Returns the further views, and the names of all.
fn split_views(name: &str, views: &str) -> (Vec<String>, String) {
    let views = views.split(',').map(str::trim).filter(|view| !view.is_empty());
    let all: Vec<_> = [name].into_iter().chain(views.clone()).collect();
    (views.map(str::to_owned).collect(), all.join(", "))
}

async fn rebuild(
    State(app): State<App>,
    change: Change,
    Query(Target { name, .. }): Query<Target>,
    Form(Target { views, .. }): Form<Target>,
) -> Result<Done, Failure> {
    let (views, all) = split_views(&name, &views);
    let kind = kind_of(&app, "rebuild", &name).await?;
    let has_only_tables = kind == ProjectionKind::Tables && views.is_empty();
    let mut consequence = if has_only_tables {
        String::new()
    } else {
        format!(
            "All rows of these views are deleted, and the projection starts again with the first event: {all}. "
        )
    };
    consequence += match kind {
        ProjectionKind::Rows(_) => "Reads that need it wait until it has caught up.",
        ProjectionKind::Tables => {
            "The projection clears its tables. They are incomplete until it has handled all events again."
        }
        _ => {
            "Your own tables and other views are not emptied, and receive each event again. Messages of the handler are sent again."
        }
    };
    change.confirm(format!("Rebuild projection {name}?"), consequence, "Rebuild")?;
    let rows = plural(Projection::rebuild(&app.store()?, &name, &views).await?, "row");
    let message = if has_only_tables {
        format!("Projection {name} clears its tables, and starts again with the first event.")
    } else {
        format!("Deleted {rows} of {all}. Projection {name} starts again with the first event.")
    };
    Ok(Done::new(message, "/projections"))
}

async fn remove(
    State(app): State<App>,
    change: Change,
    Query(Target { name, .. }): Query<Target>,
) -> Result<Done, Failure> {
    let has_tables = kind_of(&app, "remove", &name).await? == ProjectionKind::Tables;
    let tables = "Its tables remain, and erasures no longer reach them. Drop them with SQL.";
    let consequence = if has_tables {
        tables.to_owned()
    } else {
        format!("All rows of the view {name} are deleted, whatever has written them.")
    };
    let consequence = format!("{consequence} If it runs again, it starts with the first event.");
    change.confirm(format!("Remove projection {name}?"), consequence, "Remove")?;
    let rows = plural(Projection::remove(&app.store()?, &name, &[]).await?, "row");
    let message = if has_tables {
        format!("Removed projection {name}. {tables}")
    } else {
        format!("Removed projection {name}, and {rows}.")
    };
    Ok(Done::new(message, "/projections"))
}
