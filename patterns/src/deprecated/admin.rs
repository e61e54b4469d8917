//! Old series and keys of the admin endpoint, which dashboards and alerts may read.

use serde_json::Value;

use crate::PartHealth;

/// The name without `postrider_`, the type, and the value.
type Series = (&'static str, &'static str, fn(&PartHealth) -> u64);

pub(crate) const SERIES: [Series; 11] = [
    ("messages_completed_total", "counter", |part| part.stats.acked),
    ("messages_retried_total", "counter", |part| part.stats.retried),
    ("messages_dead_lettered_total", "counter", |part| part.stats.dead_lettered),
    ("messages_released_total", "counter", |part| part.stats.released),
    ("messages_cancelled_total", "counter", |part| part.stats.cancelled),
    ("requests_expired_total", "counter", |part| part.stats.expired),
    ("requests_replayed_total", "counter", |part| part.stats.replayed),
    ("replies_dropped_total", "counter", |part| part.stats.replies_dropped),
    ("tasks_duplicate_total", "counter", |part| part.stats.duplicates),
    ("events_ignored_total", "counter", |part| part.stats.ignored),
    ("messages_in_hand", "gauge", |part| part.unsettled),
];

pub(crate) fn with_old_keys(mut part: Value) -> Value {
    for (old, new) in [("in_hand", "unsettled"), ("completed", "acked")] {
        part[old] = part[new].clone();
    }
    part
}
