//! The map of which service sends what to which, as a drawing and as a table.

use std::collections::{BTreeMap, BTreeSet};

use askama::Template;
use axum::extract::{Query, State};
use postrider_patterns::{
    operations::{Edge, Overview},
    service::RouteKind,
};
use serde::Deserialize;

use super::{
    graph::{self, Cell, Link, NODE_HEIGHT},
    parts::service_state,
};
use crate::{
    app::App,
    format::{link, short},
    page::{Failure, Page},
    survey::Survey,
};

/// Larger drawings would be unreadable.
const MAX_NODES: usize = 60;
const MAX_ARROWS: usize = 200;
const MAX_LABELLED_ARROWS: usize = 16;
const MAX_ROWS: usize = 500;

/// The browser chooses the font, so widths are estimates, in pixels.
const NAME_CHAR_WIDTH: f64 = 8.0;
const LABEL_CHAR_WIDTH: f64 = 6.7;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum End<'a> {
    UnknownSender,
    Service(&'a str),
    UnknownHandler,
}

#[derive(Template)]
#[template(path = "overview/drawing.html")]
pub(super) struct Map {
    width: f64,
    height: f64,
    nodes: Vec<Node>,
    arrows: Vec<Arrow>,
}

struct Node {
    name: String,
    label: String,
    /// The link and the state of a service.
    service: Option<(String, (&'static str, &'static str))>,
    is_selected: bool,
    cell: Cell,
}

struct Arrow {
    class: &'static str,
    title: String,
    label: String,
    label_width: f64,
    route: graph::Route,
}

impl Map {
    /// Draws all services, or one with its neighbours. Returns `None` without arrows, or with too many.
    pub(super) fn new(survey: &Survey, selected: Option<&str>) -> Option<Self> {
        let overview = survey.overview.as_deref()?;
        let groups = groups(overview, selected);
        let ends: BTreeSet<_> = groups.keys().flat_map(|&(from, to, _)| [from, to]).collect();
        if groups.is_empty() || groups.len() > MAX_ARROWS || ends.len() > MAX_NODES {
            return None;
        }
        let ends = Vec::from_iter(ends);
        let index = |end| ends.partition_point(|other| *other < end);
        let has_labels = selected.is_some() || groups.len() <= MAX_LABELLED_ARROWS;
        let label = |types| if has_labels { label(types) } else { String::new() };
        let links = groups.iter().map(|(&(from, to, _), types)| Link {
            from: index(from),
            to: index(to),
            label_width: label_width(&label(types)),
        });
        let width = |end: &End<'_>| end.label().chars().count() as f64 * NAME_CHAR_WIDTH + 40.0;
        let widths: Vec<_> = ends.iter().map(|end| width(end).round()).collect();
        let drawing = graph::draw(&widths, &links.collect::<Vec<_>>());

        let nodes = ends.iter().zip(drawing.nodes).map(|(&end, cell)| {
            let service = overview.service(end.name()).filter(|_| matches!(end, End::Service(_)));
            Node {
                name: end.name().to_owned(),
                label: end.label(),
                service: service.map(|it| (map_link(&it.name), service_state(it, survey))),
                is_selected: selected.map(End::Service) == Some(end),
                cell,
            }
        });
        let arrows =
            groups.iter().zip(drawing.routes).map(|((&(from, to, class), types), route)| {
                let all = short(&types.iter().copied().collect::<Vec<_>>().join(", "), 300);
                let title = format!("{} → {}: {all}", from.name(), to.name());
                let label = label(types);
                Arrow { class, title, label_width: label_width(&label), label, route }
            });
        let (nodes, arrows) = (nodes.collect(), arrows.collect());
        Some(Self { width: drawing.width, height: drawing.height, nodes, arrows })
    }

    /// A drawing shrinks to fit the page only as long as its text stays readable.
    fn size(&self) -> &'static str {
        match self.width as u32 {
            ..=480 => "",
            481..=900 => "medium",
            901..=1_400 => "large",
            _ => "huge",
        }
    }
}

impl Node {
    fn corner(&self) -> String {
        format!("{} {}", self.cell.x - self.cell.width / 2.0, self.cell.y - NODE_HEIGHT / 2.0)
    }
}

impl<'a> End<'a> {
    const fn name(self) -> &'a str {
        match self {
            Self::UnknownSender => "other senders",
            Self::Service(name) => name,
            Self::UnknownHandler => "no known handler",
        }
    }

    fn label(self) -> String {
        short(self.name(), 22)
    }
}

type Groups<'a> = BTreeMap<(End<'a>, End<'a>, &'static str), BTreeSet<&'a str>>;

/// Returns the message types of each arrow.
fn groups<'a>(overview: &'a Overview, selected: Option<&str>) -> Groups<'a> {
    let sent = overview.edges.iter().filter(|edge| edge.from.is_some());
    let reached: BTreeSet<_> = sent.map(|edge| (&edge.to, &edge.part)).collect();
    let mut groups = Groups::new();
    for edge in overview.edges.iter().filter(|edge| concerns(edge, selected)) {
        // Probably a rare message, such as an undo, which the known senders have not sent yet.
        let is_unused = edge.from.is_none() && reached.contains(&(&edge.to, &edge.part));
        if !is_unused && edge.from != edge.to {
            let from = edge.from.as_deref().map_or(End::UnknownSender, End::Service);
            let to = edge.to.as_deref().map_or(End::UnknownHandler, End::Service);
            groups.entry((from, to, kind(edge).0)).or_default().insert(&edge.message_type);
        }
    }
    groups
}

fn concerns(edge: &Edge, selected: Option<&str>) -> bool {
    selected.is_none() || edge.from.as_deref() == selected || edge.to.as_deref() == selected
}

/// Returns the CSS class of the arrow, and the name of the kind.
const fn kind(edge: &Edge) -> (&'static str, &'static str) {
    match edge.kind {
        RouteKind::Event => ("event", "event"),
        RouteKind::Call => ("call", "call"),
        RouteKind::Command => ("call", "command"),
        RouteKind::Query => ("call", "query"),
        RouteKind::Task => ("task", "task"),
        RouteKind::Stream => ("task", "stream"),
        _ => ("task", "message"),
    }
}

fn label(types: &BTreeSet<&str>) -> String {
    let all = types.iter().copied().collect::<Vec<_>>().join(", ");
    match types.first() {
        Some(first) if types.len() > 1 && all.len() > 20 => {
            format!("{} +{}", short(first, 18), types.len() - 1)
        }
        _ => short(&all, 20),
    }
}

fn label_width(label: &str) -> f64 {
    if label.is_empty() {
        0.0
    } else {
        (label.chars().count() as f64 * LABEL_CHAR_WIDTH + 8.0).round()
    }
}

fn map_link(service: &str) -> String {
    link("/map", &[("service", service)])
}

#[derive(Deserialize)]
pub(super) struct Selection {
    service: Option<String>,
}

#[derive(Template)]
#[template(path = "overview/map.html")]
struct Show<'a> {
    selected: Option<&'a str>,
    error: Option<&'a str>,
    map: Option<Map>,
    edges: Vec<&'a Edge>,
    count: usize,
}

pub(super) async fn show(
    State(app): State<App>,
    Query(Selection { service }): Query<Selection>,
) -> Result<Page, Failure> {
    app.transport()?;
    let survey = app.first_survey().await;
    let (overview, selected) = (survey.require()?, service.as_deref());
    if let Some(name) = selected.filter(|name| overview.service(name).is_none()) {
        return Err(Failure::not_found(format!("No service is named '{name}'.")));
    }
    let mut edges: Vec<_> = overview.edges.iter().filter(|it| concerns(it, selected)).collect();
    let count = edges.len();
    edges.sort_by_key(|edge| edge.from.is_none());
    edges.truncate(MAX_ROWS);
    let (error, map) = (survey.error.as_deref(), Map::new(&survey, selected));
    Ok(Page::new("Map", &Show { selected, error, map, edges, count })?.live())
}
