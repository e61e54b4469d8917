use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::Duration,
};

use postrider_core::{Binding, Exchange, Queue, QueueKind, Target, Topology};

use crate::{
    consumer::{ConsumerPlan, Jitter, RetryPolicy},
    message::Route,
};

/// What a service will declare and consume.
///
/// `{id}` in a name stands for the instance's random ID. The queues of single streams and delay queues are not
/// included. On RabbitMQ, the first exclusive queue for control messages replaces the others, and gets their bindings.
/// `Display` prints a table.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct ServicePlan {
    /// Name of the service.
    pub service: String,
    /// Deadline of all parts on shutdown.
    pub stop_deadline: Duration,
    /// The parts in the order in which they start, followed by announcements.
    pub parts: Vec<PartPlan>,
}

/// What a part of a service will declare and consume.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct PartPlan {
    /// Name of the part.
    pub part: String,
    /// The consumed queues. Empty for announcements, outboxes, and sagas that accept no requests or run already.
    pub queues: Vec<String>,
    /// Maximum number of concurrent messages, for each queue.
    pub concurrency: usize,
    /// Maximum number of unacknowledged messages, for each queue.
    pub prefetch: u16,
    /// Timeout of an attempt, if any.
    pub handler_timeout: Option<Duration>,
    /// Retry policy. `None` if failures are replies.
    pub retry: Option<RetryPolicy>,
    /// Maximum time for which a message is held in addition to its handling, for example between retries.
    pub held: Duration,
    /// The declared queues, exchanges and bindings.
    pub topology: Topology,
    /// The messages for which the part has handlers.
    pub handles: Vec<Route>,
}

impl ServicePlan {
    /// Returns the topology of all parts. Shared resources can appear more than once.
    ///
    /// To list the queues and exchanges that the broker still lacks, pass it to `Transport::plan`.
    #[must_use]
    pub fn topology(&self) -> Topology {
        let all = self.parts.iter().map(|part| part.topology.clone());
        all.fold(Topology::new(), Topology::and)
    }
}

impl PartPlan {
    pub(super) fn new(part: String, plan: ConsumerPlan) -> Self {
        let ConsumerPlan { topology, queues, settings, prefetch, retry, held, handles, .. } = plan;
        Self {
            part,
            queues,
            concurrency: settings.concurrency,
            prefetch,
            handler_timeout: settings.handler_timeout,
            retry,
            held,
            topology,
            handles,
        }
    }

    /// Names each declared queue, exchange and binding once.
    pub(super) fn declarations(&self) -> Vec<String> {
        let Topology { queues, exchanges, bindings } = &self.topology;
        let queues = queues.iter().map(|queue| format!("queue '{}'", queue.name));
        let exchanges = exchanges.iter().map(|exchange| format!("exchange '{}'", exchange.name));
        let bindings = bindings.iter().map(|binding| format!("binding {binding}"));
        let mut seen = BTreeSet::new();
        queues.chain(exchanges).chain(bindings).filter(|it| seen.insert(it.clone())).collect()
    }

    /// Whether only one instance at a time consumes the queue.
    pub(super) fn has_standby(&self, queue: &str) -> bool {
        let is_single =
            |declared: &Queue| declared.name == queue && declared.single_active_consumer;
        self.topology.queues.iter().any(is_single)
    }
}

impl fmt::Display for ServicePlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { service, stop_deadline, parts } = self;
        let parts_word = if parts.len() == 1 { "part" } else { "parts" };
        writeln!(
            f,
            "service {service}: {} {parts_word}, drained within {stop_deadline:?}",
            parts.len()
        )?;
        for part in parts {
            write!(f, "\n{part}")?;
        }
        Ok(())
    }
}

impl fmt::Display for PartPlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.part)?;
        let mut row = |label: &str, text: String| writeln!(f, "  {label:<12} {text}");
        if !self.queues.is_empty() {
            row("consumes", self.queues.join(", "))?;
            row("concurrency", format!("{}, prefetch {}", self.concurrency, self.prefetch))?;
            let limit = self.handler_timeout.map_or("none".to_owned(), |it| format!("{it:?}"));
            row("timeout", limit)?;
            row("retries", self.retry.as_ref().map_or("none".to_owned(), retries))?;
        }
        if !self.held.is_zero() {
            row("holds", format!("messages up to {:?} besides handling", self.held))?;
        }
        for declared in &self.topology.queues {
            row("queue", queue(declared))?;
        }
        for declared in &self.topology.exchanges {
            row("exchange", exchange(declared))?;
        }
        for binding in bindings(&self.topology.bindings) {
            row("binding", binding)?;
        }
        Ok(())
    }
}

fn retries(policy: &RetryPolicy) -> String {
    let mut text = format!("{} at once", policy.immediate);
    let delays = policy.delayed > 0 || policy.classes.values().any(|tries| tries.delayed > 0);
    if delays {
        let RetryPolicy { delayed, first_delay, factor, max_delay, .. } = policy;
        let jitter = if policy.jitter == Jitter::None { "" } else { ", spread" };
        text +=
            &format!(", {delayed} after {first_delay:?} × {factor} up to {max_delay:?}{jitter}");
    }
    for (class, tries) in &policy.classes {
        text += &format!(
            "; {}: {} at once, {} delayed",
            class.as_str(),
            tries.immediate,
            tries.delayed
        );
    }
    text + "; then dead-lettered"
}

fn queue(queue: &Queue) -> String {
    let mut facts = vec![queue.kind.to_string()];
    let mut fact = |holds: bool, text: String| {
        if holds {
            facts.push(text);
        }
    };
    fact(!queue.durable, "transient".to_owned());
    fact(queue.exclusive, "exclusive".to_owned());
    fact(queue.auto_delete, "deleted with its consumer".to_owned());
    fact(queue.single_active_consumer, "single active consumer".to_owned());
    fact(queue.at_least_once_dead_letters, "dead-letters at least once".to_owned());
    let is_unlimited = queue.kind == QueueKind::Quorum && queue.delivery_limit.is_none();
    fact(is_unlimited, "no delivery limit".to_owned());
    let limit =
        |number: Option<String>, what: &str| number.map(|number| format!("{what} {number}"));
    let time = |time: Option<Duration>| time.map(|time| format!("{time:?}"));
    let number = |number: Option<u64>| number.map(|number| number.to_string());
    let limits = [
        limit(number(queue.delivery_limit.map(u64::from)), "delivery limit"),
        limit(time(queue.message_ttl), "messages expire after"),
        limit(time(queue.expires), "deleted when unused for"),
        limit(number(queue.max_length), "maximum messages"),
        limit(number(queue.max_length_bytes), "maximum bytes"),
        limit(queue.retry_delay.map(|delay| delay.to_string()), "retry delay"),
        limit(number(queue.max_priority.map(u64::from)), "highest priority"),
    ];
    facts.extend(limits.into_iter().flatten());
    if queue.max_length.is_some() || queue.max_length_bytes.is_some() {
        facts.push(queue.overflow.to_string());
    }
    if let Some(dead_letter) = &queue.dead_letter {
        facts.push(format!("dead letters to {dead_letter}"));
    }
    format!("{}: {}", queue.name, facts.join(", "))
}

fn exchange(exchange: &Exchange) -> String {
    let mut text = format!("{}: {}", exchange.name, exchange.kind);
    let mut fact = |holds: bool, fact: &str| {
        if holds {
            text += ", ";
            text += fact;
        }
    };
    fact(!exchange.durable, "transient");
    fact(exchange.auto_delete, "deleted with its last binding");
    fact(exchange.internal, "internal");
    if let Some(alternate) = &exchange.alternate {
        fact(true, &format!("unroutable messages to exchange '{alternate}'"));
    }
    text
}

/// Returns one line for all bindings between the same exchange and target.
fn bindings(bindings: &[Binding]) -> Vec<String> {
    let mut keys: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for binding in bindings {
        let target = match &binding.target {
            Target::Queue(name) => format!("queue {name}"),
            Target::Exchange(name) => format!("exchange {name}"),
        };
        keys.entry(format!("{} -> {target}", binding.exchange)).or_default().push(&binding.key);
    }
    let line = |(path, keys): (String, Vec<&str>)| match keys.join(", ") {
        keys if keys.is_empty() => path,
        keys => format!("{path} by {keys}"),
    };
    keys.into_iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ErrorClass, Retries, dead_letter_route, message::Naming};

    #[test]
    fn prints_all_limits_of_a_queue() {
        let minute = Duration::from_secs(60);
        let mut requests = Queue::classic("q").with_expires(minute).with_message_ttl(minute);
        requests = requests.with_max_length(9).with_max_length_bytes(8).with_max_priority(7);
        let text = queue(&requests.with_dead_letter(dead_letter_route(&Naming::default(), "q")));
        for fact in [
            "q: classic, messages expire after 60s, deleted when unused for 60s, maximum messages 9",
            "maximum bytes 8, highest priority 7, reject-publish",
            "dead letters to exchange 'dead_letter_exchange' with key 'dead_letter_q'",
        ] {
            assert!(text.contains(fact), "{text}");
        }
        let delayed = Queue::durable("q").with_retry_delay(minute, minute).single_active_consumer();
        let expected = "q: quorum, single active consumer, delivery limit 20, \
                      retry delay 60s per failure, up to 60s";
        assert_eq!(queue(&delayed), expected);
        let headers = Exchange::headers("x").transient().auto_delete().internal();
        let expected = "x: headers, transient, deleted with its last binding, internal, \
                      unroutable messages to exchange 'y'";
        assert_eq!(exchange(&headers.with_alternate("y")), expected);
    }

    #[test]
    fn prints_a_retry_policy() {
        let policy = RetryPolicy::never().with_immediate(2);
        assert_eq!(retries(&policy), "2 at once; then dead-lettered");
        let expected = "2 at once, 0 after 1s × 2 up to 300s, spread; \
                      UNAVAILABLE: 0 at once, 9 delayed; then dead-lettered";
        let policy = policy.with_class(ErrorClass::Unavailable, Retries::new(0, 9));
        assert_eq!(retries(&policy), expected);
    }

    #[test]
    fn prints_bindings_with_the_same_target_together() {
        let keys = ["a", "b"].map(|key| Binding::queue("x", "q", key));
        let all = Binding::exchange("x", "y", "");
        assert_eq!(
            bindings(&[&keys[..], &[all]].concat()),
            ["x -> exchange y", "x -> queue q by a, b"]
        );
    }
}
