//! The first page: problems, rates, services and their map.

use askama::Template;
use axum::extract::State;
use postrider_patterns::operations::Overview;

use super::{chart::Chart, map::Map, parts::Service, problems::Problems};
use crate::{
    app::App,
    page::{Failure, Page},
};

#[derive(Template)]
#[template(path = "overview/home.html")]
struct Home<'a> {
    problems: Problems,
    overview: Option<&'a Overview>,
    is_outdated: bool,
    instances: u64,
    handled: Chart,
    failed: Chart,
    waiting: Chart,
    dead_letters: Chart,
    services: Vec<Service<'a>>,
    map: Option<Map>,
}

pub(super) async fn show(State(app): State<App>) -> Result<Page, Failure> {
    if let Some(failure) = app.transport().err().filter(Failure::is_unconfigured) {
        return Err(failure);
    }
    let survey = &app.survey().await;
    let (overview, history) = (survey.overview.as_deref(), &*survey.history);
    let services = overview.into_iter().flat_map(|overview| {
        overview.services.iter().map(move |service| Service::new(service, overview, survey))
    });
    let services: Vec<_> = services.map(Service::without_quiet_outbox).collect();
    let home = Home {
        problems: Problems::new(&app, survey, None),
        overview,
        is_outdated: survey.error.is_some(),
        instances: services.iter().map(|service| service.info.instances.len() as u64).sum(),
        handled: Chart::new(&history.total, |point| point.handled),
        failed: Chart::new(&history.total, |point| point.failed),
        waiting: Chart::new(&history.total, |point| point.backlog),
        dead_letters: Chart::new(&history.total, |point| point.dead_letters),
        services,
        map: Map::new(survey, None),
    };
    let title = match home.problems.count {
        0 => "Overview".to_owned(),
        count => format!("({count}) Overview"),
    };
    Ok(Page::new(title, &home)?.live())
}
