//! The numbers of a snapshot as gauges of Prometheus. An unknown number has no series, because 0 would end an alert.

use std::{
    collections::BTreeMap,
    fmt::{self, Write},
};

use crate::{
    service::{
        OutboxSnapshot, PartSnapshot, ProblemKind, QueueSnapshot, ServiceSnapshot, Severity,
    },
    telemetry::metrics::without_id,
};

/// The name of a gauge, its help, and how it is read from a `T`.
type Gauge<T> = (&'static str, &'static str, fn(&T) -> Option<u64>);

const OF_QUEUES: [Gauge<QueueSnapshot>; 2] = [
    ("queue_waiting_messages", "Messages that wait in the queue.", |it| it.waiting),
    ("dead_letters", "Messages in the dead-letter queue of the queue.", |it| it.dead_letters),
];

const OF_PARTS: [Gauge<PartSnapshot>; 2] = [
    ("projection_lag", "Positions between the checkpoint and the newest event.", |it| {
        it.projection_lag
    }),
    ("stuck_sagas", "Sagas that wait for an operator.", |it| it.stuck_sagas),
];

const OF_OUTBOX: [Gauge<OutboxSnapshot>; 3] = [
    ("outbox_waiting_messages", "Messages that wait for a relay.", |it| Some(it.waiting)),
    ("outbox_oldest_age_seconds", "How long the oldest message has waited.", |it| {
        Some(it.oldest_age_seconds)
    }),
    ("outbox_unpublished_messages", "Messages that a relay has set aside.", |it| {
        Some(it.unpublished)
    }),
];

/// The kinds that have a series even without a problem.
const KINDS: [ProblemKind; 13] = [
    ProblemKind::Broker,
    ProblemKind::Store,
    ProblemKind::Missing,
    ProblemKind::Part,
    ProblemKind::Projection,
    ProblemKind::Saga,
    ProblemKind::Outbox,
    ProblemKind::Backlog,
    ProblemKind::DeadLetters,
    ProblemKind::Paused,
    ProblemKind::Schedule,
    ProblemKind::Setting,
    ProblemKind::Entity,
];

pub(super) fn write(text: &mut String, snapshot: &ServiceSnapshot) -> fmt::Result {
    let service = format!(r#"service="{}""#, escaped(&snapshot.service));
    let labelled = |part| (part_labels(&service, part), part);
    let parts: Vec<_> = snapshot.parts.iter().map(labelled).collect();
    let mut queues = Vec::new();
    for (labels, part) in &parts {
        for queue in &part.queues {
            queues.push((
                format!(r#"{labels},queue="{}""#, escaped(&without_id(&queue.name))),
                queue,
            ));
        }
    }
    write_each(text, &OF_QUEUES, &queues)?;
    write_each(text, &OF_PARTS, &parts)?;
    let outbox = snapshot.outbox.as_ref().map(|outbox| (service.clone(), outbox));
    write_each(text, &OF_OUTBOX, outbox.as_slice())?;

    let mut counts = BTreeMap::from(KINDS.map(|kind| (kind, 0_u64)));
    snapshot.problems.iter().for_each(|problem| *counts.entry(problem.kind).or_default() += 1);
    head(text, "problems", "Problems in the snapshot of the instance.")?;
    for (kind, count) in counts {
        // JSON has the quotes of a label.
        writeln!(text, "postrider_problems{{{service},kind={}}} {count}", serde_json::json!(kind))?;
    }
    let is_degraded = snapshot.problems.iter().any(|it| it.severity == Severity::Degraded);
    head(text, "service_degraded", "Whether some work makes no progress or is late (1 or 0).")?;
    writeln!(text, "postrider_service_degraded{{{service}}} {}", u8::from(is_degraded))
}

fn part_labels(service: &str, part: &PartSnapshot) -> String {
    format!(r#"{service},part="{}""#, escaped(&part.name))
}

fn write_each<T>(text: &mut String, gauges: &[Gauge<T>], sources: &[(String, &T)]) -> fmt::Result {
    for (name, help, read) in gauges {
        head(text, name, help)?;
        for (labels, source) in sources {
            if let Some(value) = read(source) {
                writeln!(text, "postrider_{name}{{{labels}}} {value}")?;
            }
        }
    }
    Ok(())
}

pub(super) fn head(text: &mut String, name: &str, help: &str) -> fmt::Result {
    writeln!(text, "# HELP postrider_{name} {help}\n# TYPE postrider_{name} gauge")
}

pub(super) fn escaped(value: &str) -> String {
    value.replace('\\', r"\\").replace('"', r#"\""#).replace('\n', r"\n")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn writes_known_numbers_and_leaves_out_unknown_ones() {
        let snapshot = json!({
            "service": "a\"b",
            "parts": [
                { "name": "w", "queues": [{ "name": "q.01890a5d-ac96-774b-bcce-b302099a8057", "waiting": 200 }] },
                { "name": "p", "projection_lag": 7 },
            ],
            "problems": [{ "kind": "dead_letters" }, { "kind": "dead_letters", "severity": "degraded" }],
        });
        let mut text = String::new();
        write(&mut text, &serde_json::from_value(snapshot).unwrap()).unwrap();
        let is_sample = |line: &&str| !line.starts_with('#');
        let (zero, other): (Vec<_>, Vec<_>) =
            text.lines().filter(is_sample).partition(|it| it.ends_with(" 0"));
        let expected = [
            r#"postrider_queue_waiting_messages{service="a\"b",part="w",queue="q.{id}"} 200"#,
            r#"postrider_projection_lag{service="a\"b",part="p"} 7"#,
            r#"postrider_problems{service="a\"b",kind="dead_letters"} 2"#,
            r#"postrider_service_degraded{service="a\"b"} 1"#,
        ];
        assert_eq!(other, expected);
        assert!(zero.iter().all(|line| line.starts_with("postrider_problems")), "{text}");
    }
}
