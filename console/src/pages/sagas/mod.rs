//! Sagas by status and ID, and the page of one saga.

mod children;
mod repairs;
mod timeline;

use std::time::Duration;

use askama::Template;
use axum::{
    Router,
    extract::{Query, State},
    routing::get,
};
use chrono::{DateTime, Utc};
use postrider_patterns::{
    saga::{
        Action, Progress, SagaClient, SagaDetails, SagaFilter, SagaInfo, SagaPage, SagaQuery,
        SagaStatus, StepStatus,
    },
    store::MANY,
};
use serde::Deserialize;

use self::timeline::{Entry, Repair};
use super::stored::{ROWS, changes_of, given, is_newest_first, past, read, up_to_many};
use crate::{
    app::App,
    format::{count, link, without_arguments},
    page::{Failure, Page},
};

/// Further children that need attention are only counted.
const MAX_CHILDREN: usize = 10;

/// Of a longer timeline, only the end is shown at first.
const MAX_ENTRIES: usize = 200;

pub(super) fn routes() -> Router<App> {
    Router::new()
        .route("/sagas", get(list))
        .route("/sagas/show", get(show))
        .merge(repairs::routes())
}

fn saga_link(path: &str, id: &str) -> String {
    link(path, &[("id", id)])
}

fn is_held(info: &SagaInfo) -> bool {
    info.status == SagaStatus::Stuck && info.held_until().is_some() && !info.is_paused()
}

/// Returns the text and the class of a saga's badge.
fn badge(info: &SagaInfo) -> (String, &'static str) {
    let tone = match info.status {
        _ if info.failing.is_some() => return (SagaFilter::Failing.to_string(), "warn"),
        _ if info.is_paused() => return (SagaFilter::Paused.to_string(), "warn"),
        _ if is_held(info) => return (SagaFilter::Held.to_string(), "bad"),
        SagaStatus::Stuck => "bad",
        SagaStatus::Completed => "ok",
        SagaStatus::Compensated => "none",
        _ => "info",
    };
    (SagaFilter::Status(info.status).to_string(), tone)
}

/// Returns why a saga needs attention or has failed.
fn problem(info: &SagaInfo) -> String {
    let error = info.result.as_ref().and_then(|result| result.as_ref().err());
    info.trouble()
        .map(|trouble| without_arguments(&trouble))
        .or_else(|| error.map(ToString::to_string))
        .or_else(|| info.missed_signals())
        .unwrap_or_default()
}

/// Returns what follows the status in a sentence about a problem, which may itself begin with that status.
fn after_status(status: &str, problem: &str) -> String {
    let rest = problem.strip_prefix(status).filter(|rest| rest.starts_with(' '));
    rest.map_or_else(|| format!(": {problem}"), str::to_owned)
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Search {
    status: String,
    id: String,
    name: String,
    tag: String,
    step: String,
    code: String,
    since: String,
    before: String,
    after: String,
}

impl Search {
    fn link_to(&self, path: &str, status: &str, after: &str) -> String {
        let Self { id, name, tag, step, code, since, before, .. } = self;
        link(
            path,
            &[
                ("status", status),
                ("id", id),
                ("name", name),
                ("tag", tag),
                ("step", step),
                ("code", code),
                ("since", since),
                ("before", before),
                ("after", after),
            ],
        )
    }

    fn has_conditions(&self) -> bool {
        [&self.name, &self.tag, &self.step, &self.code, &self.since, &self.before]
            .iter()
            .any(|it| !it.is_empty())
    }

    fn query(&self, app: &App) -> Result<SagaQuery, Failure> {
        let filter = if self.status.is_empty() { SagaFilter::All } else { self.status.parse()? };
        let mut query =
            SagaQuery::new(filter, ROWS).with_prefix(self.id.trim()).with_after(&*self.after);
        query.name = given(&self.name);
        query.tag = given(&self.tag);
        query.step = given(&self.step);
        query.error_code = given(&self.code);
        query.since = past(app, &self.since)?;
        query.before = past(app, &self.before)?;
        Ok(query)
    }
}

#[derive(Template)]
#[template(path = "sagas/list.html")]
struct List {
    search: Search,
    tabs: Vec<Tab>,
    sagas: Vec<SagaInfo>,
    first: String,
    next: Option<String>,
    is_newest_first: bool,
    /// Whether a filter is wrong, so that nothing was searched.
    is_refused: bool,
    now: DateTime<Utc>,
}

struct Tab {
    label: &'static str,
    /// `None` if nothing is known.
    count: Option<String>,
    class: &'static str,
    link: String,
    is_current: bool,
}

/// Returns the first stuck sagas. The store cannot count the held and the paused ones among them.
async fn first_stuck(client: &SagaClient) -> postrider_core::Result<SagaPage> {
    let max = usize::try_from(MANY).unwrap_or(usize::MAX);
    client.page(&SagaQuery::new(SagaFilter::Status(SagaStatus::Stuck), max)).await
}

async fn list(State(app): State<App>, Query(search): Query<Search>) -> Result<Page, Failure> {
    let client = app.sagas().await?;
    let query = search.query(&app);
    let filter = search.status.parse().unwrap_or(SagaFilter::All);
    let is_newest_first = search.id.trim().is_empty()
        && filter != SagaFilter::Failing
        && is_newest_first(&search.after);
    let page = async {
        let Ok(mut query) = query.clone() else { return Ok(SagaPage::default()) };
        query.newest_first = is_newest_first;
        client.page(&query).await
    };
    let (counts, page) = read(async { tokio::try_join!(client.counts_up_to_many(), page) }).await?;
    let stuck = match counts.stuck {
        0 => Some(SagaPage::default()),
        // The list is useful without these counts.
        _ => read(first_stuck(&client)).await.ok(),
    };
    let to = |status: &str, after: &str| search.link_to("/sagas", status, after);
    let tab = |label, tab: SagaFilter, count, alarm| Tab {
        label,
        count: Some(up_to_many(count)),
        class: if count > 0 { alarm } else { "" },
        link: to(&tab.to_string(), ""),
        is_current: tab == filter,
    };
    let among_stuck = |label, of: SagaFilter, is_member: fn(&SagaInfo) -> bool, alarm| {
        let sagas = stuck.iter().flat_map(|page| &page.sagas);
        let found = sagas.filter(|it| is_member(it)).count() as u64;
        let count = match found {
            _ if stuck.as_ref().is_some_and(|page| page.next.is_none()) => Some(count(found)),
            0 => None,
            _ => Some(format!("at least {}", count(found))),
        };
        Tab { count, ..tab(label, of, found, alarm) }
    };
    let (all, status) =
        (counts.unfinished() + counts.completed + counts.compensated, SagaFilter::Status);
    let tabs = vec![
        tab("All", SagaFilter::All, all, ""),
        tab("Stuck", status(SagaStatus::Stuck), counts.stuck, "bad"),
        among_stuck("Held", SagaFilter::Held, is_held, "bad"),
        among_stuck("Paused", SagaFilter::Paused, SagaInfo::is_paused, "warn"),
        tab("Failing", SagaFilter::Failing, counts.failing, "warn"),
        tab("Running", status(SagaStatus::Running), counts.running, ""),
        tab("Compensating", status(SagaStatus::Compensating), counts.compensating, ""),
        tab("Completed", status(SagaStatus::Completed), counts.completed, ""),
        tab("Compensated", status(SagaStatus::Compensated), counts.compensated, ""),
    ];
    let (first, next) = (to(&search.status, ""), page.next.map(|id| to(&search.status, &id)));
    let list = List {
        search,
        tabs,
        sagas: page.sagas,
        first,
        next,
        is_newest_first,
        is_refused: query.is_err(),
        now: app.now(),
    };
    let page = Page::new("Sagas", &list)?;
    match query {
        // A store without indexes counts all sagas for each refresh.
        Ok(_) => Ok(page.live_every(Duration::from_secs(5))),
        Err(failure) => Err(failure.with_page(page)),
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Selection {
    id: String,
    /// Whether to show the whole timeline.
    all: bool,
}

#[derive(Template)]
#[template(path = "sagas/show.html")]
struct Show {
    info: SagaInfo,
    /// The descendants that need attention.
    children: Vec<SagaInfo>,
    entries: Vec<Entry>,
    /// The number of entries before the shown ones.
    hidden: u64,
    can_cancel: bool,
    restarted_as: Option<String>,
    /// The name of a signal for which the saga waits, or empty.
    awaited: String,
    now: DateTime<Utc>,
}

impl Show {
    fn listed_children(&self) -> &[SagaInfo] {
        &self.children[..self.children.len().min(MAX_CHILDREN)]
    }
}

async fn show(State(app): State<App>, Query(saga): Query<Selection>) -> Result<Page, Failure> {
    let client = app.sagas().await?;
    let details = read(async { client.details(&client.resolve(&saga.id).await?).await }).await?;
    let SagaDetails { info, journal, attempts, restarted_as, children, .. } =
        details.ok_or_else(|| Failure::not_found("The saga was just deleted."))?;
    let progress: Progress = journal.iter().collect();
    let mut entries = timeline::entries(&info, &journal, &progress, &attempts);
    timeline::add_changes(
        &mut entries,
        changes_of(&app, "sagas", &info.id, info.started_at).await?,
    );
    let (total, mut index) = (entries.len(), 0);
    entries.retain(|entry| {
        index += 1;
        saga.all || total - index < MAX_ENTRIES || entry.repair.is_some()
    });
    let awaited = progress.steps.iter().find_map(|step| match &step.request.action {
        Action::Signal(name) if step.status == StepStatus::Running => Some(name.clone()),
        _ => None,
    });
    let show = Show {
        hidden: (total - entries.len()) as u64,
        entries,
        children,
        can_cancel: progress.pivot.is_none() && progress.end.is_none(),
        restarted_as,
        awaited: awaited.unwrap_or_default(),
        now: app.now(),
        info,
    };
    let page = Page::new(format!("Saga {}", show.info.id), &show)?;
    Ok(if show.info.status.is_final() { page } else { page.live() })
}
