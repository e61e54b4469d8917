//! The list of problems, each with a link to its repair.

use askama::Template;
use postrider_patterns::{
    operations::FleetProblem,
    service::{ProblemKind, Severity},
};

use crate::{
    app::App,
    format::{self, link},
    survey::Survey,
};

/// The others are folded.
const MAX_OPEN: usize = 6;
const MAX_LISTED: usize = 200;

#[derive(Template)]
#[template(path = "overview/problems.html")]
pub(super) struct Problems {
    rows: Vec<Row>,
    pub(super) count: u64,
}

struct Row {
    state: (&'static str, &'static str),
    title: &'static str,
    service: Option<String>,
    part: Option<String>,
    message: String,
    repair: Option<(&'static str, String)>,
}

impl Problems {
    /// Lists the problems of the console itself, and then those of one service or of all.
    pub(super) fn new(app: &App, survey: &Survey, service: Option<&str>) -> Self {
        let own = |title, message| {
            let state = state(Some(Severity::Down));
            Row { state, title, service: None, part: None, message, repair: None }
        };
        let store = app.store().err().filter(|failure| !failure.is_unconfigured());
        let mut rows = Vec::from_iter(survey.error.clone().map(|error| own("Broker", error)));
        rows.extend(store.map(|failure| own("Store", failure.text)));
        let is_shown =
            |it: &&FleetProblem| service.is_none_or(|name| it.services().any(|it| it == name));
        let problems = survey.problems().iter().filter(is_shown);
        let count = (rows.len() + problems.clone().count()) as u64;
        rows.extend(problems.take(MAX_LISTED).map(Row::new));
        Self { rows, count }
    }

    fn open(&self) -> &[Row] {
        &self.rows[..self.rows.len().min(MAX_OPEN)]
    }

    fn folded(&self) -> &[Row] {
        &self.rows[self.open().len()..]
    }
}

impl Row {
    fn new(problem: &FleetProblem) -> Self {
        let subject = problem.subject.as_deref().unwrap_or_default();
        let service = problem.service.as_deref().map(|name| ("Open service", service_link(name)));
        let (title, repair) = match problem.kind {
            _ if problem.reassignment.is_some() => ("Absent tenant", service),
            ProblemKind::DeadLetters => {
                ("Dead letters", Some(("Open dead letters", dead_letters_link(subject))))
            }
            ProblemKind::Saga if subject.is_empty() => {
                ("Sagas", Some(("Open sagas", "/sagas".into())))
            }
            ProblemKind::Saga => {
                ("Saga", Some(("Open saga", link("/sagas/show", &[("id", subject)]))))
            }
            ProblemKind::Projection => {
                ("Projection", Some(("Open projections", "/projections".into())))
            }
            ProblemKind::Entity if subject.is_empty() => {
                ("Kept commands", Some(("Open tasks", "/tasks?status=queued".into())))
            }
            ProblemKind::Entity => {
                ("Kept command", Some(("Open task", link("/tasks/show", &[("id", subject)]))))
            }
            ProblemKind::Schedule => ("Schedule", Some(("Open schedules", "/schedules".into()))),
            ProblemKind::Outbox => ("Outbox", Some(("Open outbox", "/outbox".into()))),
            ProblemKind::NoInstance => ("No instance", service),
            ProblemKind::Broker => ("Broker", service),
            ProblemKind::Store => ("Store", service),
            ProblemKind::Missing => ("Missing resource", service),
            ProblemKind::Part => ("Part", service),
            ProblemKind::Backlog => ("Backlog", service),
            ProblemKind::Paused => ("Paused", service),
            ProblemKind::Setting => ("Setting", service),
            _ => ("Problem", service),
        };
        let message = match problem.kind {
            ProblemKind::Saga => format::without_arguments(&problem.message),
            _ => problem.message.clone(),
        };
        Self {
            state: state(Some(problem.severity)),
            title,
            service: problem
                .service
                .is_some()
                .then(|| problem.services().collect::<Vec<_>>().join(", ")),
            part: problem.part.clone(),
            message: format::short(&message, 1_000),
            repair,
        }
    }
}

/// Returns the CSS class and the name of the state of a service.
pub(super) const fn state(severity: Option<Severity>) -> (&'static str, &'static str) {
    match severity {
        None => ("ok", "healthy"),
        Some(Severity::Down) => ("bad", "down"),
        Some(Severity::Degraded) => ("warn", "degraded"),
        Some(_) => ("info", "notice"),
    }
}

pub(super) fn service_link(name: &str) -> String {
    link("/services", &[("name", name)])
}

pub(super) fn dead_letters_link(queue: &str) -> String {
    link("/dead-letters", &[("queue", queue)])
}
