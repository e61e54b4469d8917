use std::{collections::HashMap, time::Duration};

use postrider_core::Difference;

use crate::consumer::ConsumerPlan;

pub(super) type NamedPlan = (String, ConsumerPlan);

/// Returns the reason if the parts cannot run together.
pub(super) fn find_problem(parts: &[NamedPlan], consumer_timeout: Duration) -> Option<String> {
    duplicate_names_or_queues(parts)
        .or_else(|| conflicting_topology(parts))
        .or_else(|| parts.iter().find_map(|part| unsafe_limits(part, consumer_timeout)))
}

fn duplicate_names_or_queues(parts: &[NamedPlan]) -> Option<String> {
    let (mut names, mut owners) = (HashMap::new(), HashMap::new());
    for (name, plan) in parts {
        if names.insert(name, ()).is_some() {
            return Some(format!("two parts have the name '{name}'"));
        }
        for queue in &plan.queues {
            if let Some(other) = owners.insert(queue, name) {
                return Some(format!("'{other}' and '{name}' both consume '{queue}'"));
            }
        }
    }
    None
}

fn conflicting_topology(parts: &[NamedPlan]) -> Option<String> {
    let (mut queues, mut exchanges) = (HashMap::new(), HashMap::new());
    for (name, ConsumerPlan { topology, .. }) in parts {
        for queue in &topology.queues {
            if let Some((first, known)) = queues.insert(&queue.name, (name, queue))
                && let Some(difference) = Difference::of_queues(queue, known)
            {
                return Some(describe_conflict("queue", &queue.name, [first, name], &difference));
            }
        }
        for exchange in &topology.exchanges {
            if let Some((first, known)) = exchanges.insert(&exchange.name, (name, exchange))
                && let Some(difference) = Difference::of_exchanges(exchange, known)
            {
                return Some(describe_conflict(
                    "exchange",
                    &exchange.name,
                    [first, name],
                    &difference,
                ));
            }
        }
    }
    None
}

fn describe_conflict(what: &str, name: &str, parts: [&str; 2], difference: &Difference) -> String {
    let [first, second] = parts;
    let Difference { argument, wanted, found } = difference;
    let parts = if first == second {
        format!("'{first}' declares {what} '{name}' twice")
    } else {
        format!("'{first}' and '{second}' both declare {what} '{name}'")
    };
    format!("{parts}, with {argument} {found} and {wanted}; use different names")
}

/// Limits with which the broker would requeue messages during their handling, or a prefetch below the concurrency.
fn unsafe_limits((name, plan): &NamedPlan, limit: Duration) -> Option<String> {
    let ConsumerPlan { settings, prefetch, held, .. } = plan;
    if settings.prefetch.is_some() && usize::from(*prefetch) < settings.concurrency {
        let concurrency = settings.concurrency;
        return Some(format!(
            "'{name}': the prefetch of {prefetch} is lower than the concurrency of {concurrency}"
        ));
    }
    let limit = settings.consumer_timeout.unwrap_or(limit);
    let requeued = format!(
        "exceeds the consumer timeout of {limit:?}, after which the broker requeues messages"
    );
    if let Some(timeout) = settings.handler_timeout.filter(|timeout| *timeout > limit) {
        return Some(format!("'{name}': the handler timeout of {timeout:?} {requeued}"));
    }
    let attempts = plan.retry.as_ref().map_or(1, |policy| policy.max_retries().saturating_add(1));
    let handling = settings.handler_timeout.unwrap_or_default().saturating_mul(attempts);
    let total = held.saturating_add(handling);
    (!held.is_zero() && total > limit)
        .then(|| format!("'{name}' may hold a message for {total:?}, which {requeued}"))
}

#[cfg(test)]
mod tests {
    use postrider_core::{Exchange, Queue, Topology};

    use super::*;
    use crate::consumer::{RetryPolicy, Settings};

    const LIMIT: Duration = Duration::from_secs(60);

    fn part(name: &str, topology: Topology) -> NamedPlan {
        (name.to_owned(), ConsumerPlan::new(topology, vec![name.to_owned()], Settings::default()))
    }

    fn why(parts: &[NamedPlan]) -> String {
        find_problem(parts, LIMIT).unwrap_or_default()
    }

    #[test]
    fn rejects_conflicting_declarations() {
        let dead = || Topology::new().queue(Queue::durable("dead").without_delivery_limit());
        assert_eq!(why(&[part("a", dead()), part("b", dead())]), "");
        let other = Topology::new().queue(Queue::durable("dead"));
        let problem = why(&[part("a", dead()), part("b", other)]);
        assert!(
            problem.contains("'a' and 'b'") && problem.contains("delivery_limit none"),
            "{problem}"
        );
        let [topic, direct] = [Exchange::topic("x"), Exchange::direct("x")]
            .map(|exchange| Topology::new().exchange(exchange));
        assert!(why(&[part("a", topic.clone()), part("b", direct.clone())]).contains("kind"));
        assert!(why(&[part("a", topic.and(direct))]).contains("twice"));
    }

    #[test]
    fn prefers_the_consumer_timeout_of_a_part() {
        let mut parts = [part("a", Topology::new())];
        parts[0].1.settings.handler_timeout = Some(2 * LIMIT);
        assert!(why(&parts).contains("consumer timeout"));
        parts[0].1.settings.consumer_timeout = Some(3 * LIMIT);
        assert_eq!(why(&parts), "");
    }

    #[test]
    fn adds_retries_to_the_time_that_messages_are_held() {
        let holding = |held| {
            let settings =
                Settings { handler_timeout: Some(Duration::from_secs(5)), ..Settings::default() };
            let plan = ConsumerPlan::new(Topology::new(), Vec::new(), settings);
            let policy = RetryPolicy::never().with_immediate(3);
            [("a".to_owned(), plan.with_retry(&policy).held(held))]
        };
        assert_eq!(why(&holding(Duration::from_secs(40))), "");
        assert!(why(&holding(Duration::from_secs(41))).contains("requeues"));
        assert_eq!(why(&holding(Duration::ZERO)), "");
    }
}
