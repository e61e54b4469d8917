//! The latest changes by operators, and the repairs that this console is running.

use std::{cmp::Reverse, sync::Arc};

use askama::Template;
use axum::{
    Router,
    extract::State,
    routing::{get, post},
};
use chrono::{DateTime, Utc};
use postrider_patterns::operations::{ChangeLog, ChangeRecord};

use super::stored::read;
use crate::{
    app::App,
    audit::MAX_ENTRIES,
    change::{Change, Done},
    page::{Failure, Page},
    selections::Running,
};

pub(super) fn routes() -> Router<App> {
    Router::new().route("/changes", get(list)).route("/changes/stop", post(stop))
}

#[derive(Template)]
#[template(path = "changes.html")]
struct Changes {
    running: Vec<Arc<Running>>,
    changes: Vec<ChangeRecord>,
    /// Why the list has only the changes of this console.
    problem: Option<String>,
    now: DateTime<Utc>,
}

async fn list(State(app): State<App>) -> Result<Page, Failure> {
    let running = app.selections().running();
    let stored =
        async { read(ChangeLog::new(&app.store()?).latest(None, None, MAX_ENTRIES)).await };
    let (stored, problem) =
        stored.await.map_or_else(|it| (Vec::new(), Some(it.text)), |it| (it, None));
    // The store may have missed an outcome.
    let mut changes = app.audit().entries();
    changes.extend(stored);
    changes.sort_by_key(|it| Reverse((it.at, it.id)));
    changes.dedup_by_key(|it| it.id);
    changes.truncate(MAX_ENTRIES);
    Ok(Page::new("Changes", &Changes { running, changes, problem, now: app.now() })?.live())
}

async fn stop(State(app): State<App>, change: Change) -> Result<Done, Failure> {
    let running = app.selections().running().into_iter().find(|it| it.id == change.field("repair"));
    let running = running.ok_or_else(|| Failure::too_late("The repair has ended."))?;
    running.stop.cancel();
    Ok(Done::new(format!("Asked this repair to stop. {}", running.title), "/changes"))
}
