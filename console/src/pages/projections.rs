//! Projections with their lag and failure, and their repairs.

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
    operations::{ProjectionCatalog, ProjectionKind, Proposal},
};
use serde::Deserialize;

use super::{events::events_link, rows::rows_link, stored::read};
use crate::{
    app::App,
    change::{Change, Done, Question},
    format::{link, plural},
    page::{Failure, Page},
    questions::{agreed, agreed_while},
};

pub(super) fn routes() -> Router<App> {
    Router::new()
        .route("/projections", get(list))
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

/// Returns the projection with exactly this name, and the number of rows in the view with that name and in `others`.
async fn find(
    app: &App,
    operation: &'static str,
    name: &str,
    others: &[String],
) -> Result<(ProjectionStatus, ProjectionKind, u64), Failure> {
    let catalog = read(ProjectionCatalog::read(&app.own_store().await?)).await?;
    let status = read(catalog.exactly(operation, name)).await?;
    let mut rows = catalog.count_rows(name).await?;
    for view in others {
        rows += catalog.count_rows(view).await?;
    }
    Ok((status, catalog.kind(name), rows))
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
    let store = app.own_store().await?;
    let question = format!("Skip the event at position {position} in projection {name}?");
    let consequence = "The projection continues without it, so its views lack the event. The event stays in the store.";
    let question = Question::new(&question, consequence, "Skip event");
    let propose = async { Ok((question, Proposal::listing([position]).of(position))) };
    let position = agreed(&app, &change, propose).await?;
    let event = Projection::skip(&store, &name, position).await?;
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
    let mut outcome = None;
    let describe = async {
        let (status, kind, rows) = find(&app, "rebuild", &name, &views).await?;
        let has_only_tables = kind == ProjectionKind::Tables && views.is_empty();
        let mut consequence = if has_only_tables {
            String::new()
        } else {
            format!(
                "This empties {all}, now with {}. The projection starts again with the first event. ",
                plural(rows, "row")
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
        let mut question =
            Question::new(&format!("Rebuild projection {name}?"), &consequence, "Rebuild");
        if !status.is_running {
            question.warnings.push(
                "No process runs this projection, so nothing is rebuilt until one does.".to_owned(),
            );
        }
        outcome = Some((has_only_tables, status.is_running));
        Ok((question, views.clone()))
    };
    agreed_while(&app, &change, &name, describe).await?;
    let (has_only_tables, is_running) = outcome.unwrap_or_default();
    let rows = plural(Projection::rebuild(&app.store()?, &name, &views).await?, "row");
    let when = if is_running { "" } else { " when a process runs it" };
    let message = if has_only_tables {
        format!("Projection {name} clears its tables, and starts again with the first event{when}.")
    } else {
        format!(
            "Deleted {rows} of {all}. Projection {name} starts again with the first event{when}."
        )
    };
    Ok(Done::new(message, "/projections"))
}

async fn remove(
    State(app): State<App>,
    change: Change,
    Query(Target { name, .. }): Query<Target>,
) -> Result<Done, Failure> {
    let tables = "Its tables remain, and erasures no longer reach them. Drop them with SQL.";
    let propose = async {
        let (_, kind, rows) = find(&app, "remove", &name, &[]).await?;
        let has_tables = kind == ProjectionKind::Tables;
        let consequence = if has_tables {
            tables.to_owned()
        } else {
            format!(
                "This empties the view {name}, now with {}, whatever has written it.",
                plural(rows, "row")
            )
        };
        let consequence =
            format!("{consequence} If it runs again, it starts with the first event.");
        let question = Question::new(&format!("Remove projection {name}?"), &consequence, "Remove");
        Ok((question, Proposal::listing([&name]).of(has_tables)))
    };
    let has_tables = agreed(&app, &change, propose).await?;
    let rows = plural(Projection::remove(&app.store()?, &name, &[]).await?, "row");
    let message = if has_tables {
        format!("Removed projection {name}. {tables}")
    } else {
        format!("Removed projection {name}, and {rows}.")
    };
    Ok(Done::new(message, "/projections"))
}
