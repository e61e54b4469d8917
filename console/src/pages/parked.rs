//! The tasks that wait in the store for a limit.

use std::{slice, time::Duration};

use askama::Template;
use axum::{
    Router,
    extract::{Query, State},
    routing::{get, post},
};
use chrono::{DateTime, Utc};
use postrider_patterns::{
    operations::Proposal,
    store::{Backlog, Lane, Tenant},
    work_queue::{ParkedPage, ParkedTasks},
};
use serde::Deserialize;

use super::stored::{ROWS, read, up_to_many};
use crate::{
    app::App,
    change::{Change, Done, Question},
    format::{link, plural},
    page::{Failure, Page},
    questions::agreed,
};

pub(super) fn routes() -> Router<App> {
    Router::new()
        .route("/tasks/parked", get(list))
        .route("/tasks/parked/drop", post(drop_one))
        .route("/tasks/parked/drop-all", post(drop_all))
}

fn queue_link(path: &str, lane: &Lane, name: &str, value: &str) -> String {
    link(path, &[("tenant", lane.tenant.as_str()), ("queue", &lane.name), (name, value)])
}

fn parked_count(queue: &Backlog) -> String {
    up_to_many(queue.count)
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Selection {
    tenant: Tenant,
    queue: String,
    after: String,
    id: String,
}

impl Selection {
    fn lane(&self) -> Lane {
        Lane::new(self.tenant.clone(), &*self.queue)
    }

    /// With the tenant, because others may have the same queue.
    fn describe(&self) -> String {
        match self.tenant.as_str() {
            "/" => format!("queue {}", self.queue),
            tenant => format!("queue {} of tenant {tenant}", self.queue),
        }
    }
}

#[derive(Template)]
#[template(path = "tasks/parked.html")]
struct List {
    queues: Vec<Backlog>,
    lane: Lane,
    page: ParkedPage,
    now: DateTime<Utc>,
}

async fn list(State(app): State<App>, Query(it): Query<Selection>) -> Result<Page, Failure> {
    let (parked, lane) = (ParkedTasks::new(&app.store()?), it.lane());
    let (queues, mut page) = (read(parked.queues_up_to_many()).await?, ParkedPage::default());
    if queues.iter().any(|queue| queue.lane == lane) {
        page = read(parked.list(&lane, Some(&it.after), ROWS)).await?;
    }
    // A store without indexes counts all parked tasks for each refresh.
    Ok(Page::new("Parked tasks", &List { queues, lane, page, now: app.now() })?
        .live_every(Duration::from_secs(5)))
}

async fn drop_one(
    State(app): State<App>,
    change: Change,
    Query(it): Query<Selection>,
) -> Result<Done, Failure> {
    if drop_tasks(&app, &change, &it, Some(slice::from_ref(&it.id))).await? == 0 {
        return Err(Failure::too_late(format!("Task {} is no longer parked.", it.id)));
    }
    let message = format!("Dropped parked task {} of {}.", it.id, it.describe());
    Ok(Done::new(message, queue_link("/tasks/parked", &it.lane(), "after", "")))
}

async fn drop_all(
    State(app): State<App>,
    change: Change,
    Query(it): Query<Selection>,
) -> Result<Done, Failure> {
    let dropped = plural(drop_tasks(&app, &change, &it, None).await?, "parked task");
    Ok(Done::new(format!("Dropped {dropped} of {}.", it.describe()), "/tasks/parked"))
}

/// Returns how many of the confirmed tasks were still parked.
async fn drop_tasks(
    app: &App,
    change: &Change,
    it: &Selection,
    ids: Option<&[String]>,
) -> Result<u64, Failure> {
    app.check_own(&it.lane().tenant).await?;
    let propose = async {
        let proposal = Proposal::parked(&ParkedTasks::new(&app.store()?), &it.lane(), ids).await?;
        let button = format!("Drop {}", plural(proposal.count, "parked task"));
        let consequence = "They are deleted for good, and stored ones end as cancelled. Tasks that are parked later stay, as do those in the broker.";
        Ok((
            Question::new(&format!("{button} of {}?", it.describe()), consequence, &button),
            proposal,
        ))
    };
    Ok(agreed(app, change, propose).await?.remove().await?)
}
