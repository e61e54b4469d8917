//! What the overview and the page of a service show of its parts.

use std::collections::BTreeMap;

use postrider_patterns::operations::{Overview, PartOverview, QueueOverview, ServiceOverview};

use super::{
    chart::Chart,
    problems::{dead_letters_link, service_link, state},
};
use crate::{format::link, survey::Survey};

/// The state of everything while surveys fail.
const UNKNOWN: (&str, &str) = ("none", "unknown");

pub(super) struct Service<'a> {
    pub(super) info: &'a ServiceOverview,
    pub(super) state: (&'static str, &'static str),
    pub(super) link: String,
    pub(super) parts: Vec<Part<'a>>,
}

pub(super) struct Part<'a> {
    pub(super) info: &'a PartOverview,
    /// The CSS class and the text of its badge.
    pub(super) state: (&'static str, &'a str),
    pub(super) queues: Vec<&'a QueueOverview>,
    pub(super) backlog: Chart,
    pub(super) handled: Chart,
    pub(super) failed: Chart,
    pub(super) dead_letters: u64,
    /// The label and the action of the button that pauses or resumes the part.
    pub(super) switch: Option<(&'static str, String)>,
}

impl<'a> Service<'a> {
    pub(super) fn new(info: &'a ServiceOverview, all: &'a Overview, survey: &Survey) -> Self {
        let parts = info.parts.iter().map(|part| Part::new(&info.name, part, all, survey));
        let (state, link) = (service_state(info, survey), service_link(&info.name));
        Self { info, state, link, parts: parts.collect() }
    }

    /// Leaves out the relay that each service with a store has, unless it needs attention or is the only part.
    pub(super) fn without_quiet_outbox(mut self) -> Self {
        if self.parts.len() > 1 {
            self.parts.retain(|part| !is_quiet_outbox(part.info));
        }
        self
    }

    pub(super) fn instances(&self) -> String {
        match self.info.instances.len() {
            0 => "no instance".to_owned(),
            count => crate::format::plural(count as u64, "instance"),
        }
    }
}

impl<'a> Part<'a> {
    fn new(service: &str, info: &'a PartOverview, all: &'a Overview, survey: &Survey) -> Self {
        let queues: Vec<_> = info.queues.iter().filter_map(|name| all.queue(name)).collect();
        // Queues can share their dead-letter queue.
        let letters =
            queues.iter().filter_map(|it| Some((&it.dead_letter_queue, it.dead_letters?)));
        let letters = letters.collect::<BTreeMap<_, _>>().into_values();
        let action = |path| link(path, &[("service", service), ("part", &info.name)]);
        let switch = match (info.is_paused, info.can_pause) {
            (true, _) => Some(("Resume", action("/services/resume"))),
            (false, true) => Some(("Pause", action("/services/pause"))),
            (false, false) => None,
        };
        let series = survey.history.part(service, &info.name);
        Self {
            info,
            state: if survey.error.is_some() { UNKNOWN } else { (tone(info), info.condition()) },
            backlog: Chart::new(series, |point| point.backlog),
            handled: Chart::new(series, |point| point.handled),
            failed: Chart::new(series, |point| point.failed),
            dead_letters: letters.fold(0, u64::saturating_add),
            queues,
            switch,
        }
    }

    pub(super) fn dead_letters_link(&self) -> String {
        let queue = self.queues.iter().find(|queue| queue.dead_letters > Some(0));
        dead_letters_link(queue.map_or("", |queue| &queue.name))
    }

    /// `1,200 acked, 3 dead lettered`
    pub(super) fn counters(&self) -> String {
        let counters = self.info.counters.iter().filter(|(_, count)| **count > 0);
        let text = |(name, count): (&String, &u64)| {
            format!("{} {}", crate::format::count(count), name.replace('_', " "))
        };
        counters.map(text).collect::<Vec<_>>().join(", ")
    }
}

/// Returns the CSS class and the name.
pub(super) fn service_state(
    info: &ServiceOverview,
    survey: &Survey,
) -> (&'static str, &'static str) {
    if survey.error.is_some() { UNKNOWN } else { state(info.severity) }
}

/// The other rows already show what concerns the whole service.
fn is_quiet_outbox(part: &PartOverview) -> bool {
    part.name == "outbox"
        && matches!(part.state.as_str(), "consuming" | "down")
        && part.problem.as_ref().is_none_or(|problem| problem.part.is_none())
}

fn tone(part: &PartOverview) -> &'static str {
    match part.state.as_str() {
        "consuming" => state(part.problem.as_ref().map(|problem| problem.severity)).0,
        "held" | "paused" => "warn",
        "stalled" | "ended" | "down" => "bad",
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn an_outbox_that_needs_attention_keeps_its_row() {
        for part in [
            json!({"name": "outbox", "state": "stalled"}),
            json!({"name": "outbox", "state": "consuming", "problem": {"part": "outbox"}}),
        ] {
            assert!(!is_quiet_outbox(&from_value::<PartOverview>(part).unwrap()));
        }
    }
}
