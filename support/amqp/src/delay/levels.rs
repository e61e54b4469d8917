//! The delay queues and exchanges of one destination, and the route of a message through them.
//!
//! Each level has a queue and a headers exchange. The exchange routes messages with the header of its level to the
//! queue, and others to the exchange of the level below, to which the queue also dead-letters. A level therefore needs
//! its queue only once a message uses it.
//!
//! Below the levels, an exit queue dead-letters to the destination. While that is missing or full, the broker keeps all
//! messages of the exit queue.
//!
//! Queues share their levels if the user may use those. Each keeps its exit queue, so that it holds up no other.

use std::{borrow::Cow, time::Duration};

use postrider_core::{
    Address, Binding, DeadLetter, Exchange, HeaderValue, Headers, Overflow, Queue, Topology,
    clamp_setting,
};
use uuid::Uuid;

use super::headers::{DESTINATION, PREFIX, ROUTE, STRAY};
use crate::Argument;

/// The start of the names of shared levels.
pub(super) const SHARED: &str = "postrider.delay.shared.";

/// The time of the lowest level. With an eighth of a second, delays of whole seconds skip three levels.
const TICK: Duration = Duration::from_millis(125);

/// The routing keys of an exchange share this many exit queues. One for each key would have no limit, and with a single
/// one, a key without a binding would hold up all others.
const EXITS: u8 = 64;

/// Longer names are shortened. Each level that a message passes adds its name to the headers twice.
const MAX_NAME_BYTES: usize = 120;

/// How long the queue for a temporary destination outlives its last message.
const RESERVE: Duration = Duration::from_secs(20 * 60);

/// Keeps a message in its delay queue until the next queue has stored it.
pub(crate) const STRATEGY: (&str, Argument) =
    ("x-dead-letter-strategy", Argument::Text(Cow::Borrowed("at-least-once")));

/// A delay queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    /// Takes the messages that have no exit queue, until a client recovers them. They would stay in their last shared
    /// level otherwise, and stop it for all destinations.
    Stray,
    Exit(u8),
    Level(u8),
}

impl Stage {
    /// The position of the exchange in front of the queue. The exchange of the exit queues has 0.
    pub(super) const fn height(self) -> u8 {
        match self {
            Self::Stray | Self::Exit(_) => 0,
            Self::Level(level) => level + 1,
        }
    }

    fn time(self) -> Duration {
        match self {
            Self::Stray | Self::Exit(_) => Duration::ZERO,
            Self::Level(level) => TICK * (1 << level),
        }
    }
}

pub(super) fn stray_exchange() -> Exchange {
    Exchange::fanout(STRAY).internal()
}

/// Rounds up, so that no message is early.
fn ticks(delay: Duration) -> u32 {
    u32::try_from(delay.as_nanos().div_ceil(TICK.as_nanos())).unwrap_or(u32::MAX).max(1)
}

fn hash(text: &str) -> Uuid {
    Uuid::new_v5(&Uuid::NAMESPACE_OID, text.as_bytes())
}

/// Returns the queues that a message passes, in order. The first is a level.
pub(super) fn stages(address: &Address, delay: Duration) -> Vec<Stage> {
    let ticks = ticks(delay);
    let exit = match address.exchange_name() {
        "" => 0,
        _ => hash(address.routing_key()).as_bytes()[0] % EXITS,
    };
    let levels = (0..32_u8).rev().filter(|level| (ticks >> level) & 1 == 1);
    levels.map(Stage::Level).chain([Stage::Exit(exit)]).collect()
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum Destination {
    Queue(String),
    Exchange(String),
}

/// The topology that delays the messages of one destination. Names that are not shared contain that of the destination, so
/// that permissions can distinguish them.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Levels {
    pub(super) destination: Destination,
    prefix: String,
    /// The start of the names of the levels, if they are shared.
    shared: Option<String>,
}

impl Levels {
    /// `is_high` selects a second set of queues, for high priorities.
    pub(super) fn new(address: &Address, is_high: bool) -> Self {
        let (kind, name, destination) = match (address.exchange_name(), address.routing_key()) {
            ("", queue) => ("queue", queue, Destination::Queue(queue.to_owned())),
            (exchange, _) => ("exchange", exchange, Destination::Exchange(exchange.to_owned())),
        };
        let lane = if is_high { "high-" } else { "" };
        let start = &name[..name.floor_char_boundary(MAX_NAME_BYTES)];
        let rest = if start == name { String::new() } else { hash(name).simple().to_string() };
        Self { destination, prefix: format!("{PREFIX}{kind}.{start}{rest}.{lane}"), shared: None }
    }

    /// For the address of a queue.
    pub(super) fn shared(address: &Address, is_high: bool) -> Self {
        let shared = format!("{SHARED}{}", if is_high { "high-" } else { "" });
        Self { shared: Some(shared), ..Self::new(address, is_high) }
    }

    pub(super) const fn is_shared(&self) -> bool {
        self.shared.is_some()
    }

    fn exchange_name(&self, height: u8) -> String {
        let prefix = self.shared.as_ref().unwrap_or(&self.prefix);
        match height.checked_sub(1) {
            Some(level) => format!("{prefix}{}ms", Stage::Level(level).time().as_millis()),
            None => format!("{prefix}due"),
        }
    }

    pub(super) fn queue_name(&self, stage: Stage) -> String {
        match (stage, &self.destination) {
            (Stage::Stray, _) => STRAY.to_owned(),
            (Stage::Exit(exit), Destination::Exchange(_)) => format!("{}due-{exit}", self.prefix),
            (Stage::Exit(_), Destination::Queue(_)) => format!("{}due", self.prefix),
            (Stage::Level(_), _) => self.exchange_name(stage.height()),
        }
    }

    pub(super) fn exchange(&self, height: u8) -> Exchange {
        let mut exchange = Exchange::headers(self.exchange_name(height));
        let below = height.checked_sub(1).map(|below| self.exchange_name(below).into());
        exchange.alternate = below.or_else(|| self.is_shared().then_some(STRAY.into()));
        // Messages for a queue enter by the default exchange, with the same permission as without a delay.
        exchange.internal = matches!(self.destination, Destination::Queue(_));
        exchange
    }

    fn header(&self, stage: Stage) -> (String, HeaderValue) {
        match stage {
            Stage::Level(level) => (format!("{ROUTE}{level}"), HeaderValue::Int(1)),
            Stage::Exit(exit) if !self.is_shared() => {
                (format!("{ROUTE}exit"), HeaderValue::Int(exit.into()))
            }
            Stage::Exit(_) | Stage::Stray => {
                let (Destination::Queue(name) | Destination::Exchange(name)) = &self.destination;
                (DESTINATION.to_owned(), name.clone().into())
            }
        }
    }

    fn to_destination(&self) -> DeadLetter {
        match &self.destination {
            Destination::Queue(queue) => DeadLetter::to("").with_routing_key(queue.clone()),
            Destination::Exchange(exchange) => DeadLetter::to(exchange.clone()),
        }
    }

    /// Declare it with [`STRATEGY`] if it dead-letters.
    pub(super) fn queue(&self, stage: Stage) -> Queue {
        let next = match stage {
            Stage::Level(_) => DeadLetter::to(self.exchange_name(stage.height() - 1)),
            Stage::Exit(_) => self.to_destination(),
            Stage::Stray => {
                return Queue::durable(STRAY)
                    .without_delivery_limit()
                    .with_overflow(Overflow::RejectPublish);
            }
        };
        Queue::durable(self.queue_name(stage))
            .with_message_ttl(stage.time())
            .with_overflow(Overflow::RejectPublish)
            .with_dead_letter(next)
    }

    pub(super) fn binding(&self, stage: Stage) -> Binding {
        if stage == Stage::Stray {
            return Binding::queue(STRAY, STRAY, "");
        }
        let (header, value) = self.header(stage);
        Binding::queue(self.exchange_name(stage.height()), self.queue_name(stage), "")
            .with_argument(header, value)
    }

    /// Returns a binding that matches no message, but needs the permission to write to the destination. The broker checks
    /// that for a dead-letter exchange only when it creates the queue, which another user may have done.
    pub(super) fn permission_check(&self) -> Option<Binding> {
        let Destination::Exchange(exchange) = &self.destination else { return None };
        let binding = Binding::exchange(self.exchange_name(0), exchange.clone(), "");
        Some(binding.with_argument("x-match", "any"))
    }

    /// Sets the route of a message for `address`, and returns where to publish it.
    pub(super) fn enter(
        &self,
        address: &Address,
        stages: &[Stage],
        headers: &mut Headers,
    ) -> Address {
        headers.retain(|name, _| !name.starts_with(ROUTE));
        for (header, value) in stages.iter().map(|stage| self.header(*stage)) {
            headers.set(header, value);
        }
        let first = self.queue_name(stages[0]);
        match self.destination {
            Destination::Queue(_) => Address::queue(first),
            Destination::Exchange(_) => Address::exchange(first, address.routing_key().to_owned()),
        }
    }

    /// Returns a queue for the whole delay, for a destination that would leave its levels behind. Declare it for each
    /// message: unlike a quorum queue, a classic queue restarts its expiry then, and when the broker starts.
    pub(super) fn temporary_queue(&self, delay: Duration) -> Queue {
        let ttl = TICK * ticks(delay);
        Queue::classic(format!("{}temporary-{}ms", self.prefix, ttl.as_millis()))
            .with_message_ttl(ttl)
            .with_expires(ttl + RESERVE)
            .with_dead_letter(self.to_destination())
    }
}

/// Returns the queues, exchanges and bindings that delay messages for `queue` by up to `max_delay`, for an operator who
/// [provisions](crate::Options::provisioned) them. A delay is at most 366 days.
///
/// `two_priorities` adds those for high priorities, which RabbitMQ 4.0 to 4.2 needs.
#[must_use]
pub fn topology(queue: &str, max_delay: Duration, two_priorities: bool) -> Topology {
    let address = Address::queue(queue.to_owned());
    let max_delay = clamp_setting(
        "max_delay of delay queues",
        max_delay,
        Duration::ZERO..=postrider_core::MAX_DELAY,
    );
    let highest = stages(&address, max_delay)[0];
    let mut topology = Topology::new();
    for is_high in [false].into_iter().chain(two_priorities.then_some(true)) {
        let levels = Levels::new(&address, is_high);
        for stage in [Stage::Exit(0)].into_iter().chain((0..highest.height()).map(Stage::Level)) {
            topology = topology
                .exchange(levels.exchange(stage.height()))
                .queue(levels.queue(stage).with_at_least_once_dead_letters())
                .bind(levels.binding(stage));
        }
    }
    topology
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use postrider_core::{Env, MAX_DELAY};

    use super::*;

    #[tokio::test]
    async fn levels_add_up_to_the_delay_with_a_fixed_number_of_queues() {
        let (env, address) = (Env::simulated(1), Address::queue("orders"));
        let levels = Levels::new(&address, false);
        let random = (0..2_000).map(|n| MAX_DELAY.mul_f64(env.random_unit()) / (1 << (n % 32)));
        let mut names = HashSet::new();
        for delay in random.chain([Duration::from_nanos(1), TICK, MAX_DELAY]) {
            let mut total = Duration::ZERO;
            for queue in stages(&address, delay).into_iter().map(|stage| levels.queue(stage)) {
                assert_eq!(queue.expires, None);
                total += queue.message_ttl.unwrap();
                names.insert(queue.name);
            }
            assert!(delay <= total && total < delay + TICK, "{total:?} for {delay:?}");
        }
        assert_eq!(names.len(), 29);
    }

    #[test]
    fn routing_keys_share_the_queues_of_their_exchange() {
        let names = (0..2_000).flat_map(|n| {
            let address = Address::exchange("events", format!("order.{n}"));
            let levels = Levels::new(&address, false);
            stages(&address, TICK).into_iter().map(move |stage| levels.queue_name(stage))
        });
        assert_eq!(names.collect::<HashSet<_>>().len(), 1 + usize::from(EXITS));
    }

    #[test]
    fn each_destination_has_valid_names_of_its_own() {
        let name = |address: Address| {
            let queue = Levels::new(&address, false).queue(Stage::Level(3));
            queue.check().unwrap();
            queue.name
        };
        assert_eq!(name(Address::queue("q")), "postrider.delay.queue.q.1000ms");
        assert_eq!(name(Address::exchange("", "q")), "postrider.delay.queue.q.1000ms");
        assert_eq!(name(Address::exchange("q", "")), "postrider.delay.exchange.q.1000ms");
        let long = |end| name(Address::queue(format!("a{}{end}", "é".repeat(126))));
        assert_ne!(long(1), long(2));
    }
}
