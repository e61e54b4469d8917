//! The messages that the instances are handling.

use std::time::Duration;

use askama::Template;
use axum::extract::{Query, State};
use postrider_patterns::operations::{Activity, RunningHandler};
use serde::Deserialize;

use crate::{
    app::App,
    format,
    page::{Failure, Page},
};

const MAX_ROWS: usize = 200;

#[derive(Deserialize)]
pub(super) struct Selection {
    service: Option<String>,
}

#[derive(Template)]
#[template(path = "overview/running.html")]
struct Running {
    service: Option<String>,
    activity: Activity,
    outdated: Option<String>,
}

fn age(handler: &RunningHandler) -> String {
    format::duration(Duration::from_millis(handler.message.age_ms))
}

pub(super) async fn show(
    State(app): State<App>,
    Query(Selection { service }): Query<Selection>,
) -> Result<Page, Failure> {
    app.transport()?;
    let survey = app.first_survey().await;
    let mut activity = match &service {
        Some(service) => survey.require()?.clone().only(service)?.activity(),
        None => survey.require()?.activity(),
    };
    activity.unlisted =
        activity.unlisted.saturating_add(activity.handlers.len().saturating_sub(MAX_ROWS) as u64);
    activity.handlers.truncate(MAX_ROWS);
    Ok(Page::new("Running", &Running { service, activity, outdated: survey.outdated() })?.live())
}
