//! The recent backlogs and rates, derived from consecutive overviews.

use std::collections::{BTreeMap, VecDeque};

use chrono::{DateTime, Utc};
use postrider_patterns::operations::Overview;

/// Three minutes of surveys.
const MAX_POINTS: usize = 90;

/// Names come from the network. Further parts have no charts.
const MAX_PARTS: usize = 1_000;

/// Rates are per second, and unknown at the first survey.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Point {
    pub(crate) backlog: Option<f64>,
    pub(crate) dead_letters: Option<f64>,
    pub(crate) handled: Option<f64>,
    pub(crate) failed: Option<f64>,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Series(VecDeque<Point>);

impl Series {
    fn push(&mut self, point: Point) {
        if self.0.len() == MAX_POINTS {
            self.0.pop_front();
        }
        self.0.push_back(point);
    }

    pub(crate) fn values(&self, field: fn(&Point) -> Option<f64>) -> Vec<Option<f64>> {
        self.0.iter().map(field).collect()
    }
}

#[derive(Clone, Copy)]
struct Reading {
    at: DateTime<Utc>,
    handled: u64,
    failed: u64,
}

#[derive(Clone, Default)]
pub(crate) struct History {
    pub(crate) total: Series,
    /// By service and part.
    parts: BTreeMap<(String, String), Series>,
    /// By instance and part. A sum over instances would jump whenever one of them misses a survey.
    readings: BTreeMap<(String, String), Reading>,
}

impl History {
    pub(crate) fn part(&self, service: &str, part: &str) -> &Series {
        static EMPTY: Series = Series(VecDeque::new());
        self.parts.get(&(service.to_owned(), part.to_owned())).unwrap_or(&EMPTY)
    }

    pub(crate) fn add(&mut self, overview: &Overview) {
        let mut rates = self.rates(overview);
        let mut earlier = std::mem::take(&mut self.parts);
        let mut total = Point::default();
        for service in &overview.services {
            for part in &service.parts {
                let mut point = rates.remove(&(&service.name, &part.name)).unwrap_or_default();
                point.backlog = part.backlog.map(|count| count as f64);
                add(&mut total.handled, point.handled);
                add(&mut total.failed, point.failed);
                if self.parts.len() < MAX_PARTS {
                    let key = (service.name.clone(), part.name.clone());
                    let mut series = earlier.remove(&key).unwrap_or_default();
                    series.push(point);
                    self.parts.insert(key, series);
                }
            }
        }
        // Queues can share their dead-letter queue.
        let mut dead_letters = BTreeMap::new();
        for queue in &overview.queues {
            add(&mut total.backlog, queue.waiting.map(|count| count as f64));
            dead_letters.extend(queue.dead_letters.map(|count| (&queue.dead_letter_queue, count)));
        }
        for part in overview.services.iter().flat_map(|service| &service.parts) {
            add(&mut total.backlog, part.parked_tasks.map(|count| count as f64));
        }
        for count in dead_letters.into_values() {
            add(&mut total.dead_letters, Some(count as f64));
        }
        self.total.push(total);
    }

    fn rates<'a>(&mut self, overview: &'a Overview) -> BTreeMap<(&'a String, &'a String), Point> {
        let earlier = std::mem::take(&mut self.readings);
        let mut rates = BTreeMap::<_, Point>::new();
        for instance in overview.services.iter().flat_map(|service| &service.instances) {
            for part in instance.parts.iter().filter(|part| !part.counters.is_empty()) {
                let count = |name| part.counters.get(name).copied().unwrap_or_default();
                let failed = count("retried").saturating_add(count("dead_lettered"));
                let now = Reading { at: instance.taken_at, handled: count("acked"), failed };
                let key = (instance.instance.clone(), part.name.clone());
                if let Some(then) = earlier.get(&key).filter(|then| then.at < now.at) {
                    let seconds = (now.at - then.at).as_seconds_f64();
                    let rate = |now: u64, then| Some(now.saturating_sub(then) as f64 / seconds);
                    let point = rates.entry((&instance.service, &part.name)).or_default();
                    add(&mut point.handled, rate(now.handled, then.handled));
                    add(&mut point.failed, rate(now.failed, then.failed));
                }
                self.readings.insert(key, now);
            }
        }
        rates
    }
}

fn add(sum: &mut Option<f64>, value: Option<f64>) {
    *sum = value.map(|value| value + sum.unwrap_or_default()).or(*sum);
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn overview(second: i64, acked: &[(&str, u64)]) -> Overview {
        let instance = |(instance, acked): &(&str, u64)| {
            let parts = json!([{ "name": "worker", "counters": { "acked": acked } }]);
            let taken_at = DateTime::from_timestamp(second, 0);
            json!({ "service": "mail", "instance": instance, "taken_at": taken_at, "parts": parts })
        };
        let instances: Value = acked.iter().map(instance).collect();
        let service =
            json!({ "name": "mail", "instances": instances, "parts": [{ "name": "worker" }] });
        serde_json::from_value(json!({ "services": [service] })).unwrap()
    }

    #[test]
    fn an_instance_that_leaves_and_returns_causes_no_spike() {
        let mut history = History::default();
        history.add(&overview(0, &[("a", 100), ("b", 9_000)]));
        history.add(&overview(2, &[("a", 110), ("b", 9_010)]));
        history.add(&overview(4, &[("a", 120)]));
        history.add(&overview(8, &[("a", 140), ("b", 9_040)]));
        let rates = history.part("mail", "worker").values(|point| point.handled);
        assert_eq!(rates, [None, Some(10.0), Some(5.0), Some(5.0)]);
    }

    #[test]
    fn forgets_old_points_and_removed_parts() {
        let mut history = History::default();
        for second in 0..1_000 {
            history.add(&overview(second, &[(&second.to_string(), 0)]));
        }
        assert_eq!(history.part("mail", "worker").0.len(), MAX_POINTS);
        assert_eq!((history.total.0.len(), history.readings.len()), (MAX_POINTS, 1));
        history.add(&Overview::default());
        assert!(history.parts.is_empty());
    }
}
