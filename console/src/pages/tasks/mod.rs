//! Stored tasks by status and queue, and the page of one task.

mod repairs;

use std::time::Duration;

use askama::Template;
use axum::{
    Router,
    extract::{Query, State},
    routing::get,
};
use chrono::{DateTime, Utc};
use postrider_patterns::{
    StoredStatus, TaskInfo, Tasks, codec::ReadableBody, message::MessageId,
    operations::ChangeRecord, store::MANY, work_queue::TaskQuery,
};
use serde::Deserialize;

use super::stored::{MAX_BODY_CHARS, ROWS, changes_of, future, given, is_newest_first, past, read};
use crate::{
    app::App,
    format::{ago, count, link, short_json},
    page::{Failure, Page},
};

pub(super) fn routes() -> Router<App> {
    Router::new()
        .route("/tasks", get(list))
        .route("/tasks/show", get(show))
        .merge(repairs::routes())
}

fn task_link(path: &str, task: &TaskInfo) -> String {
    link(path, &[("id", task.id.as_str())])
}

fn queue_link(path: &str, task: &TaskInfo) -> String {
    link(path, &[("queue", &task.queue)])
}

/// Returns the text and the class of a task's badge.
fn badge(task: &TaskInfo) -> (&'static str, &'static str) {
    let tone = match task.status {
        _ if task.is_cancelling => "warn",
        StoredStatus::Running => "info",
        StoredStatus::Retrying => "warn",
        StoredStatus::Done => "ok",
        StoredStatus::Failed => "bad",
        _ => "none",
    };
    (task.state(), tone)
}

fn error(task: &TaskInfo) -> String {
    task.latest_error().map(ToString::to_string).unwrap_or_default()
}

const fn is_waiting(task: &TaskInfo) -> bool {
    matches!(task.status, StoredStatus::Queued | StoredStatus::Retrying)
}

/// `in 3 h`, or `due` with the time since then.
fn next_run(task: &TaskInfo, now: DateTime<Utc>) -> String {
    match task.next_run_at {
        _ if !is_waiting(task) => String::new(),
        Some(time) if (time - now).num_seconds() > 0 => ago(time, now),
        Some(time) => format!("due {}", ago(time, now)),
        None => "unknown".to_owned(),
    }
}

#[derive(Clone, Default, Deserialize)]
#[serde(default)]
struct Search {
    status: String,
    queue: String,
    text: String,
    #[serde(rename = "type")]
    task_type: String,
    tag: String,
    code: String,
    since: String,
    before: String,
    due_before: String,
    due_after: String,
    after: String,
}

impl Search {
    fn link(&self, status: &str, after: &str) -> String {
        self.link_to("/tasks", status, after)
    }

    fn link_to(&self, path: &str, status: &str, after: &str) -> String {
        let Self {
            queue, text, task_type, tag, code, since, before, due_before, due_after, ..
        } = self;
        link(
            path,
            &[
                ("status", status),
                ("queue", queue),
                ("text", text),
                ("type", task_type),
                ("tag", tag),
                ("code", code),
                ("since", since),
                ("before", before),
                ("due_before", due_before),
                ("due_after", due_after),
                ("after", after),
            ],
        )
    }

    /// Narrows the list to the status and the error code of this task.
    fn link_to_code(&self, task: &TaskInfo) -> String {
        let code = task.latest_error().map_or("", |it| it.code()).to_owned();
        Self { code, ..self.clone() }.link(task.status.as_str(), "")
    }

    /// A condition that is set stays visible, because it also applies to the other tabs.
    fn offers_next_run(&self) -> bool {
        ["", "queued", "retrying"].contains(&&*self.status)
            || !self.due_before.is_empty()
            || !self.due_after.is_empty()
    }

    fn has_conditions(&self) -> bool {
        let Self {
            queue, text, task_type, tag, code, since, before, due_before, due_after, ..
        } = self;
        [queue, text, task_type, tag, code, since, before, due_before, due_after]
            .iter()
            .any(|it| !it.is_empty())
    }

    fn can_repair(&self) -> bool {
        ["", "queued", "retrying", "running"].contains(&&*self.status)
    }

    fn query(&self, app: &App) -> Result<TaskQuery, Failure> {
        let mut query = TaskQuery::default().with_max(ROWS);
        query.task_type = given(&self.task_type);
        query.tag = given(&self.tag);
        query.error_code = given(&self.code);
        query.since = past(app, &self.since)?;
        query.before = past(app, &self.before)?;
        query.due_before = future(app, &self.due_before)?;
        query.due_after = future(app, &self.due_after)?;
        if !self.status.is_empty() {
            query = query.with_status(self.status.parse()?);
        }
        query.queue = given(&self.queue);
        query.text = given(&self.text);
        if !self.after.is_empty() {
            query = query.with_after(MessageId::from(self.after.clone()));
        }
        Ok(query)
    }
}

struct Tab {
    label: &'static str,
    link: String,
    is_current: bool,
    /// `12` or `more than 12`. `None` if nothing is known.
    count: Option<String>,
    class: &'static str,
}

/// For each status, how many tasks were found, and whether these are all.
#[derive(Default)]
struct Counts(Vec<(StoredStatus, u64, bool)>);

impl Counts {
    async fn of(tasks: &Tasks) -> postrider_core::Result<Self> {
        let counts = tasks.counts().await?;
        Ok(Self(counts.iter().map(|it| (it.status, it.found, it.is_complete)).collect()))
    }

    fn tab(&self, status: Option<StoredStatus>, search: &Search) -> Tab {
        let name = status.map_or("", StoredStatus::as_str);
        let mut counts = self.0.iter().filter(|it| status.is_none_or(|status| status == it.0));
        let found: u64 = counts.clone().map(|it| it.1).sum();
        Tab {
            label: status.map_or("All", StoredStatus::as_str),
            link: search.link(name, ""),
            is_current: search.status == name,
            count: match found {
                _ if !self.0.is_empty() && counts.all(|it| it.2) => Some(count(found)),
                0 => None,
                _ => Some(format!("more than {}", count(MANY.min(found - 1)))),
            },
            class: if status == Some(StoredStatus::Failed) && found > 0 { "bad" } else { "" },
        }
    }
}

#[derive(Template)]
#[template(path = "tasks/list.html")]
struct List {
    search: Search,
    tabs: Vec<Tab>,
    tasks: Vec<TaskInfo>,
    next: Option<String>,
    is_newest_first: bool,
    /// Whether a filter is wrong, so that nothing was searched.
    is_refused: bool,
    now: DateTime<Utc>,
}

impl List {
    fn has_waiting(&self) -> bool {
        self.tasks.iter().any(is_waiting)
    }

    fn next_run(&self, task: &TaskInfo) -> String {
        next_run(task, self.now)
    }
}

async fn list(State(app): State<App>, Query(search): Query<Search>) -> Result<Page, Failure> {
    let tasks = app.tasks().await?;
    let query = search.query(&app);
    let is_newest_first = is_newest_first(&search.after);
    let (mut found, mut next) = (Vec::new(), None);
    if let Ok(mut query) = query.clone() {
        query.newest_first = is_newest_first;
        let page = read(tasks.list(&query)).await?;
        (found, next) = (page.tasks, page.next.map(|id| search.link(&search.status, id.as_str())));
    }
    // The list is useful without the counts.
    let counts = read(Counts::of(&tasks)).await.unwrap_or_default();
    let mut tabs = vec![counts.tab(None, &search)];
    tabs.extend(StoredStatus::ALL.iter().map(|status| counts.tab(Some(*status), &search)));
    let list = List {
        search,
        tabs,
        tasks: found,
        next,
        is_newest_first,
        is_refused: query.is_err(),
        now: app.now(),
    };
    let page = Page::new("Tasks", &list)?;
    match query {
        // A filter makes each refresh read many tasks.
        Ok(_) => Ok(page.live_every(Duration::from_secs(5))),
        Err(failure) => Err(failure.with_page(page)),
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Selection {
    id: String,
}

#[derive(Template)]
#[template(path = "tasks/show.html")]
struct Show {
    task: TaskInfo,
    /// `None` if the store does not have all of it.
    payload: Option<ReadableBody>,
    result: Option<String>,
    is_result_cut: bool,
    changes: Vec<ChangeRecord>,
    now: DateTime<Utc>,
}

impl Show {
    fn next_run(&self) -> String {
        next_run(&self.task, self.now)
    }

    /// Returns the text with which an edit begins.
    fn editable_payload(&self) -> Option<&str> {
        match &self.payload {
            Some(ReadableBody::Json(json)) => Some(json.as_str()),
            _ => None,
        }
    }
}

fn shown(body: &ReadableBody) -> String {
    short_json(body.as_str(), MAX_BODY_CHARS)
}

fn is_cut(body: &ReadableBody) -> bool {
    body.as_str().chars().count() > MAX_BODY_CHARS
}

async fn show(
    State(app): State<App>,
    Query(Selection { id }): Query<Selection>,
) -> Result<Page, Failure> {
    let id = MessageId::from(id.trim().to_owned());
    let task = read(app.tasks().await?.get(&id)).await?.ok_or_else(|| {
        let causes =
            "Use the whole ID. Only stored tasks have a status, until their retention ends.";
        Failure::not_found(format!("There is no task “{id}”. {causes}"))
    })?;
    let result = task.readable_result();
    let show = Show {
        changes: changes_of(&app, "tasks", id.as_str(), task.submitted_at).await?,
        is_result_cut: result.as_ref().is_some_and(is_cut),
        result: result.as_ref().map(shown),
        payload: task.payload(),
        task,
        now: app.now(),
    };
    // Also after its end, because a failed task continues when it is redriven.
    Ok(Page::new(format!("Task {id}"), &show)?.live())
}
