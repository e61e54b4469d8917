//! Schedules with their next and last run.

use askama::Template;
use axum::{
    Router,
    extract::{Query, State},
    routing::{get, post},
};
use chrono::{DateTime, Utc};
use postrider_patterns::{
    Schedules,
    schedule::{ScheduleInfo, ScheduleState},
    store::Tenant,
};
use serde::Deserialize;

use super::stored::{ROWS, read};
use crate::{
    app::App,
    change::{Change, Done, Question},
    format::link,
    page::{Failure, Page},
    questions::agreed_while,
};

pub(super) fn routes() -> Router<App> {
    Router::new()
        .route("/schedules", get(list))
        .route("/schedules/run", post(run))
        .route("/schedules/pause", post(pause))
        .route("/schedules/resume", post(resume))
        .route("/schedules/remove", post(remove))
}

#[derive(Template)]
#[template(path = "schedules.html")]
struct List {
    schedules: Vec<ScheduleInfo>,
    has_tenants: bool,
    /// The links to further schedules that were set at run time, with their tenants.
    more: Vec<(Tenant, String)>,
    now: DateTime<Utc>,
}

/// A later page of the schedules that were set at run time.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Position {
    tenant: Option<Tenant>,
    after: Option<String>,
}

async fn list(
    State(app): State<App>,
    Query(Position { tenant, after }): Query<Position>,
) -> Result<Page, Failure> {
    let (store, mut more) = (app.store()?, Vec::new());
    let (mut schedules, tenants) = match tenant.filter(|_| after.is_some()) {
        Some(tenant) => (Vec::new(), vec![tenant]),
        None => (
            read(Schedules::list_all(&store)).await?,
            read(Schedules::run_time_tenants(&store)).await?,
        ),
    };
    for tenant in tenants {
        let page =
            read(Schedules::new(&store, tenant.clone()).list_run_time(after.as_deref(), ROWS))
                .await?;
        schedules.extend(page.schedules);
        let next = page
            .next
            .map(|next| link("/schedules", &[("tenant", tenant.as_str()), ("after", &next)]));
        more.extend(next.map(|next| (tenant, next)));
    }
    schedules.sort_by_key(|info| info.state != ScheduleState::Failing);
    let has_tenants = schedules.windows(2).any(|pair| pair[0].tenant != pair[1].tenant);
    Ok(Page::new("Schedules", &List { schedules, has_tenants, more, now: app.now() })?.live())
}

fn tone(info: &ScheduleInfo) -> &'static str {
    match info.state {
        ScheduleState::Active => "ok",
        ScheduleState::Paused => "warn",
        ScheduleState::Failing => "bad",
        _ => "none",
    }
}

fn change_link(change: &str, info: &ScheduleInfo) -> String {
    link(&format!("/schedules/{change}"), &[("tenant", info.tenant.as_str()), ("name", &info.name)])
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Selection {
    tenant: Tenant,
    name: String,
}

impl Selection {
    async fn schedules(&self, app: &App) -> Result<Schedules, Failure> {
        app.check_own(&self.tenant).await?;
        Ok(Schedules::new(&app.store()?, self.tenant.clone()))
    }

    /// With the tenant, because others may have the same name.
    fn describe(&self) -> String {
        match self.tenant.as_str() {
            "/" => format!("schedule {}", self.name),
            tenant => format!("schedule {} of tenant {tenant}", self.name),
        }
    }
}

async fn run(
    State(app): State<App>,
    change: Change,
    Query(it): Query<Selection>,
) -> Result<Done, Failure> {
    let schedules = it.schedules(&app).await?;
    let consequence = "It runs once in addition to its ticks, also if it is paused.";
    change.confirm(format!("Run {} now?", it.describe()), consequence, "Run now")?;
    let id = schedules.run_now(&it.name).await?;
    Ok(Done::new(format!("Requested a run of {}, with the ID {id}.", it.describe()), "/schedules"))
}

async fn pause(
    State(app): State<App>,
    change: Change,
    Query(it): Query<Selection>,
) -> Result<Done, Failure> {
    let schedules = it.schedules(&app).await?;
    let consequence = "It stops on all instances until you resume it. Its ticks during the pause are not made up.";
    change.confirm(format!("Pause {}?", it.describe()), consequence, "Pause")?;
    schedules.pause(&it.name).await?;
    Ok(Done::new(format!("Paused {}.", it.describe()), "/schedules"))
}

async fn resume(State(app): State<App>, Query(it): Query<Selection>) -> Result<Done, Failure> {
    it.schedules(&app).await?.resume(&it.name).await?;
    Ok(Done::new(format!("Resumed {}.", it.describe()), "/schedules"))
}

async fn remove(
    State(app): State<App>,
    change: Change,
    Query(it): Query<Selection>,
) -> Result<Done, Failure> {
    let describe = async {
        let missing = || Failure::not_found(format!("There is no {}.", it.describe()));
        let info = it.schedules(&app).await?.get(&it.name).await?.ok_or_else(missing)?;
        let consequence = if info.is_set_at_run_time {
            "It is deleted with its task, and does not run again."
        } else {
            "Its last run and its pause are forgotten. If a service defines it again, it starts as a new schedule, without \
             making up missed ticks."
        };
        let mut question =
            Question::new(&format!("Remove {}?", it.describe()), consequence, "Remove");
        let definition = info.definition;
        question.facts =
            vec![("When", definition.timing.clone()), ("Runs", definition.action.clone())];
        Ok((question, definition))
    };
    agreed_while(&app, &change, &it.name, describe).await?;
    it.schedules(&app).await?.remove(&it.name).await?;
    Ok(Done::new(format!("Removed {}.", it.describe()), "/schedules"))
}
