use postrider_core::{ConnectionState, MissingResource};
use serde_json::{Value, json};

use crate::{
    error::class_of,
    service::{PartHealth, PartState, ServiceHealth},
};

pub(super) fn json(service: &str, health: &ServiceHealth) -> Value {
    json!({
        "service": service,
        "phase": health.phase.as_str(),
        "node": health.node,
        "connect_error": health.connect_error,
        "refused": health.is_refused,
        "live": health.is_live(),
        "ready": health.is_ready(),
        "connection": connection(health.connection),
        "degraded": health.degraded.iter().map(missing).collect::<Vec<_>>(),
        "missing": health.missing.iter().map(missing).collect::<Vec<_>>(),
        "vanished": health.vanished,
        "problems": health.problems,
        "parts": health.parts.iter().map(part).collect::<Vec<_>>(),
    })
}

fn missing(resource: &MissingResource) -> Value {
    json!({ "resource": resource.entity, "error": resource.cause })
}

fn part(part: &PartHealth) -> Value {
    let (mut paused_queue, mut full_queue) = (None, None);
    let error = match &part.state {
        PartState::Paused { queue, dead_letter_queue, reason } => {
            (paused_queue, full_queue) = (Some(queue), Some(dead_letter_queue));
            Some(reason.clone())
        }
        // The text can be that of a background task.
        PartState::Ended(error) => error.as_deref().map(|it| class_of(it).as_str().to_owned()),
        _ => part.problem.clone(),
    };
    let stats = part.stats;
    json!({
        "part": part.part,
        "queue": part.queue,
        "state": part.state.as_str(),
        "error": error,
        "paused_queue": paused_queue,
        "dead_letter_queue": full_queue,
        "unsettled": part.unsettled,
        "acked": stats.acked,
        "retried": stats.retried,
        "dead_lettered": stats.dead_lettered,
        "released": stats.released,
        "expired": stats.expired,
        "replies_dropped": stats.replies_dropped,
        "cancelled": stats.cancelled,
        "replayed": stats.replayed,
        "duplicates": stats.duplicates,
        "ignored": stats.ignored,
        "revoked": stats.revoked,
        "postponed": stats.postponed,
    })
}

const fn connection(state: ConnectionState) -> &'static str {
    match state {
        ConnectionState::Connected => "connected",
        ConnectionState::Blocked => "blocked",
        ConnectionState::Reconnecting => "reconnecting",
        ConnectionState::Closed => "closed",
        _ => "unknown",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{RunStats, service::ServicePhase};

    #[test]
    fn health_names_paused_queues_and_missing_resources() {
        let part = PartHealth {
            part: "worker orders".to_owned(),
            queue: "orders".to_owned(),
            state: PartState::Paused {
                queue: "orders".to_owned(),
                dead_letter_queue: "dead_letter_orders".to_owned(),
                reason: "it is full".to_owned(),
            },
            stats: RunStats::default(),
            unsettled: 1,
            problem: None,
        };
        let missing = MissingResource::new("queue 'invoices'".to_owned(), "locked".to_owned());
        let health = ServiceHealth {
            node: None,
            connect_error: None,
            is_refused: false,
            has_closed_store: false,
            phase: ServicePhase::Running,
            connection: ConnectionState::Connected,
            missing: vec![missing],
            degraded: Vec::new(),
            vanished: vec!["queue 'dead_letter_orders'".to_owned()],
            parts: vec![part],
            problems: Vec::new(),
        };
        let body = json("shop", &health);
        assert_eq!((&body["live"], &body["ready"]), (&json!(true), &json!(false)));
        let missing = json!([{ "resource": "queue 'invoices'", "error": "locked" }]);
        assert_eq!(body["missing"], missing);
        assert_eq!(body["vanished"], json!(["queue 'dead_letter_orders'"]));
        let part = &body["parts"][0];
        assert_eq!((&part["state"], &part["error"]), (&json!("paused"), &json!("it is full")));
        assert_eq!(part["paused_queue"], "orders");
        assert_eq!(part["dead_letter_queue"], "dead_letter_orders");
    }
}
