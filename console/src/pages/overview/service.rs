//! The page of a service, and the changes that concern it.

use askama::Template;
use axum::extract::{Query, State};
use chrono::{DateTime, Utc};
use postrider_patterns::operations::PauseReport;
use serde::Deserialize;

use super::{
    map::Map,
    parts::Service,
    problems::{Problems, dead_letters_link},
};
use crate::{
    app::App,
    change::{Change, Done, Question},
    format::{link, plural},
    page::{Failure, Page},
    questions::agreed_while,
};

#[derive(Deserialize)]
pub(super) struct Name {
    name: String,
}

#[derive(Deserialize)]
pub(super) struct Target {
    service: String,
    part: String,
}

#[derive(Template)]
#[template(path = "overview/service.html")]
struct Show<'a> {
    service: Service<'a>,
    problems: Problems,
    map: Option<Map>,
    forget: String,
    outdated: Option<String>,
    now: DateTime<Utc>,
}

pub(super) async fn show(
    State(app): State<App>,
    Query(Name { name }): Query<Name>,
) -> Result<Page, Failure> {
    app.transport()?;
    let survey = app.first_survey().await;
    let overview = survey.require()?;
    let unknown = || Failure::not_found(format!("No service is named '{name}'."));
    let show = Show {
        service: Service::new(overview.service(&name).ok_or_else(unknown)?, overview, &survey),
        problems: Problems::new(&app, &survey, Some(&name)),
        map: Map::new(&survey, Some(&name)),
        forget: link("/services/forget", &[("name", &name)]),
        outdated: survey.outdated(),
        now: app.now(),
    };
    Ok(Page::new(&name, &show)?.live())
}

pub(super) async fn pause(
    State(app): State<App>,
    change: Change,
    Query(Target { service, part }): Query<Target>,
) -> Result<Done, Failure> {
    let consequence = match part.split(' ').next() {
        Some("scheduler") => {
            "Its schedules stop on all instances until you resume the part. Their ticks do not wait: as after a \
                              downtime, a schedule makes up only the latest one, unless its definition says otherwise."
        }
        Some("projection") => {
            "It handles no further events until you resume the part, and then catches up. Its rows are outdated meanwhile."
        }
        _ => {
            "All instances finish their current messages, and take no more until you resume the part. New messages wait."
        }
    };
    change.confirm(format!("Pause '{part}' of {service}?"), consequence, "Pause")?;
    let report = app.fleet()?.pause(&service, &part).await?;
    app.survey_again().await;
    Ok(Done::new(describe("Paused", &report), change.back))
}

pub(super) async fn resume(
    State(app): State<App>,
    change: Change,
    Query(Target { service, part }): Query<Target>,
) -> Result<Done, Failure> {
    let report = app.fleet()?.resume(&service, &part).await?;
    app.survey_again().await;
    Ok(Done::new(describe("Resumed", &report), change.back))
}

pub(super) async fn forget(
    State(app): State<App>,
    change: Change,
    Query(Name { name }): Query<Name>,
) -> Result<Done, Failure> {
    let consequence = "The service leaves the overview until an instance starts, and its pauses end. Its queues and messages remain.";
    let question = Question::new(&format!("Forget {name}?"), consequence, "Forget");
    agreed_while(&app, &change, &name, async { Ok((question, ())) }).await?;
    app.fleet()?.forget(&name).await?;
    app.survey_again().await;
    Ok(Done::new(format!("Forgot the service {name}."), "/"))
}

fn describe(verb: &str, report: &PauseReport) -> String {
    let PauseReport { service, part, confirmed, .. } = report;
    let instances = plural(report.instances as u64, "instance");
    format!("{verb} '{part}' of {service}; {confirmed} of {instances} confirmed it.")
}
