//! The queues with dead letters, the groups of a queue, and the dead letters of a group.

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc};

use askama::Template;
use axum::{
    Extension,
    extract::{Query, State},
};
use chrono::{DateTime, Utc};
use postrider_patterns::dead_letters::{Cause, Coverage};
use serde::Deserialize;

use super::{
    index::{Group, PAGE, Summary},
    reader::{Readers, Search, source_queue},
};
use crate::{
    app::App,
    format::{self, link, plural},
    page::{Failure, Page},
};

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct View {
    queue: String,
    group: String,
    /// A prefix of IDs.
    id: String,
    /// A text in an ID, a header or the body.
    text: String,
    page: usize,
    /// The ID of a search to repeat. A page that refreshes itself thus repeats it only once.
    again: String,
}

#[derive(Template)]
#[template(path = "dead_letters/queues.html")]
struct Queues {
    /// The service and the number of dead letters for each queue. `None` while the services are unknown.
    queues: Option<Vec<(String, (String, u64))>>,
    outdated: Option<String>,
}

#[derive(Template)]
#[template(path = "dead_letters/queue.html")]
struct Queue<'a> {
    queue: &'a str,
    view: &'a View,
    search: &'a Search,
    coverage: Coverage,
    progress: Option<(u64, u64)>,
    has_changed: bool,
    /// All groups, or the chosen one.
    groups: Vec<(&'a Cause, &'a Group)>,
    /// One page of a group, or of the dead letters with an ID.
    letters: Option<Vec<&'a Summary>>,
    has_next_page: bool,
    last_redrive: Option<(DateTime<Utc>, String)>,
    now: DateTime<Utc>,
}

impl Queue<'_> {
    fn group_link(&self, group: &str) -> String {
        link(&self.to("/dead-letters"), &[("group", group)])
    }

    fn to(&self, path: &str) -> String {
        link(path, &[("queue", self.queue), ("text", &self.view.text)])
    }

    fn link_with(&self, name: &str, value: &str) -> String {
        link(&self.group_link(&self.view.group), &[("id", &self.view.id), (name, value)])
    }

    fn page_link(&self, step: isize) -> String {
        self.link_with("page", &self.view.page.saturating_add_signed(step).to_string())
    }

    fn group_action(&self, path: &str, group: &Group) -> String {
        link(&self.to(path), &[("group", &group.id), ("shown", &group.count.to_string())])
    }

    fn letter_link(&self, path: &str, letter: &Summary) -> String {
        link(&self.to(path), &[("letter", &letter.fingerprint.to_string())])
    }

    fn ago(&self, time: &Option<DateTime<Utc>>) -> String {
        time.map(|time| format::ago(time, self.now)).unwrap_or_default()
    }

    fn total(&self) -> String {
        let all = plural(self.coverage.read, "dead letter");
        if self.view.text.is_empty() {
            all
        } else {
            format!("{} of {all}", format::count(self.search.index.matches()))
        }
    }
}

pub(super) async fn show(
    State(app): State<App>,
    Extension(readers): Extension<Arc<Readers>>,
    Query(view): Query<View>,
) -> Result<Page, Failure> {
    if view.queue.is_empty() {
        return queues(&app).await;
    }
    let reader = readers.of(&app, &view.queue, &view.text)?;
    if reader.activity.redrives().running.strong_count() > 0 {
        return reader.progress_page();
    }
    let has_changed = reader.refresh(&app, &view.again).await?;
    let Some(search) = reader.last() else { return reader.progress_page() };
    let is_chosen = |(_, group): &(_, &Group)| view.group.is_empty() || group.id == view.group;
    let mut groups: Vec<_> = search.index.groups.iter().filter(is_chosen).collect();
    groups.sort_by_key(|(cause, group)| (Reverse(group.count), *cause));
    let all = groups.iter().flat_map(|(_, group)| &group.letters);
    let mut rest =
        all.filter(|it| it.id.starts_with(view.id.trim())).skip(view.page.saturating_mul(PAGE));
    let lists_letters = !view.group.is_empty() || !view.id.is_empty() || !reader.text.is_empty();
    let letters = lists_letters.then(|| rest.by_ref().take(PAGE).collect());
    let has_next_page = lists_letters && rest.next().is_some();
    let page = Queue {
        queue: &reader.queue,
        view: &view,
        search: &search,
        coverage: search.coverage.clone()?,
        progress: reader.progress(),
        has_changed,
        groups,
        letters,
        has_next_page,
        last_redrive: reader.activity.redrives().last.clone(),
        now: app.now(),
    };
    Ok(Page::new(format!("Dead letters of {}", reader.queue), &page)?.live())
}

async fn queues(app: &App) -> Result<Page, Failure> {
    app.transport()?;
    let survey = app.survey().await;
    let overview = survey.overview.as_deref();
    let mut stocks = BTreeMap::new();
    for queue in overview.iter().flat_map(|overview| &overview.queues) {
        if let (Some(name), Some(count @ 1..)) = (&queue.dead_letter_queue, queue.dead_letters) {
            stocks.insert(source_queue(app, name)?, (queue.service.clone(), count));
        }
    }
    let mut stocks = Vec::from_iter(stocks);
    stocks.sort_by_key(|(_, (_, count))| Reverse(*count));
    Ok(Page::new(
        "Dead letters",
        &Queues { queues: overview.map(|_| stocks), outdated: survey.outdated() },
    )?
    .live())
}
