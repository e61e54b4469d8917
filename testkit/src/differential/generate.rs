use std::time::Duration;

use postrider_core::{
    Address, Binding, Capabilities, DeadLetter, Delay, Exchange, ExchangeKind, Message, Overflow,
    Queue, QueueKind, Topology,
};

use super::{
    program::{LONG, Program, SHORT, Settlement, Step},
    rng::Rng,
    run::Protocol,
};

const QUEUES: [&str; 4] = ["q0", "q1", "q2", "q3"];
const EXCHANGES: [&str; 3] = ["x0", "x1", "x2"];
const KEYS: [&str; 4] = ["a", "a.b", "b.c", "a.b.c"];
const PATTERNS: [&str; 5] = ["a", "a.*", "#", "*.b.#", "a.b"];
/// Delivery limit that no program reaches.
const HIGH_DELIVERY_LIMIT: u32 = 1_000;
const MISSING: &str = "missing";
/// Only dead-letter queue in programs with delivery limits: difference `inherited-failures`.
const DEAD_LETTERS: &str = "q1";

/// Features that both brokers support.
#[derive(Debug, Clone, Copy)]
pub(super) struct Features {
    /// Difference `priority-levels`.
    pub(super) priorities: bool,
    /// Difference `counted-release`.
    pub(super) uncounted_release: bool,
    pub(super) delays: bool,
    /// Difference `exclusive-consumers`.
    pub(super) exclusive_consumers: bool,
    /// Difference `byte-limit`.
    pub(super) byte_limits: bool,
}

impl Features {
    pub(super) fn shared(
        memory: &Capabilities,
        rabbitmq: &Capabilities,
        protocol: Option<Protocol>,
    ) -> Self {
        let delays = |capabilities: &Capabilities| {
            capabilities.delayed_publish != Delay::None && capabilities.delayed_retry != Delay::None
        };
        Self {
            priorities: memory.priority_levels == rabbitmq.priority_levels,
            uncounted_release: memory.uncounted_release == rabbitmq.uncounted_release,
            delays: delays(memory) && delays(rabbitmq),
            exclusive_consumers: memory.exclusive_consumers && rabbitmq.exclusive_consumers,
            byte_limits: protocol != Some(Protocol::Amqp10),
        }
    }
}

struct Generator {
    rng: Rng,
    features: Features,
    timed: bool,
    /// Whether quorum queues have low delivery limits.
    has_delivery_limits: bool,
    /// The only queue that dead-letters expired or excess messages: difference `dead-letter-order`.
    dead_letter_source: Option<String>,
    queues: Vec<Queue>,
    exchanges: Vec<Exchange>,
    bindings: Vec<Binding>,
    steps: Vec<Step>,
    published: usize,
}

pub(super) fn program(seed: u64, features: Features) -> Program {
    let rng = Rng::new(seed);
    let timed = rng.percent(30);
    let has_delivery_limits = rng.percent(if features.uncounted_release { 50 } else { 30 });
    let mut generator = Generator {
        rng,
        features,
        timed,
        has_delivery_limits,
        dead_letter_source: None,
        queues: Vec::new(),
        exchanges: Vec::new(),
        bindings: Vec::new(),
        steps: Vec::new(),
        published: 0,
    };
    generator.declare_initial_topology();
    let length = 8 + generator.rng.below(if timed { 10 } else { 24 });
    for _ in 0..length {
        generator.step();
    }
    Program { seed, timed, steps: generator.steps }
}

impl Generator {
    /// Returns a declared queue, or rarely another one.
    fn queue_name(&self) -> &'static str {
        let count = if self.rng.percent(95) { self.queues.len() } else { QUEUES.len() };
        QUEUES[self.rng.below(count)]
    }

    fn connection(&self) -> usize {
        usize::from(self.rng.percent(15))
    }

    fn declare(&mut self, topology: Topology) {
        self.steps.push(Step::Declare { connection: 0, topology });
    }

    fn declare_initial_topology(&mut self) {
        for name in EXCHANGES.into_iter().take(1 + self.rng.below(EXCHANGES.len())) {
            let exchange = self.exchange(name);
            self.exchanges.push(exchange.clone());
            self.declare(Topology::new().exchange(exchange));
        }
        for name in QUEUES.into_iter().take(2 + self.rng.below(QUEUES.len() - 1)) {
            let queue = self.queue(name);
            self.queues.push(queue.clone());
            self.declare(Topology::new().queue(queue));
        }
        for _ in 0..self.rng.below(5) {
            self.bind();
        }
        for _ in 0..self.rng.below(3) {
            self.consume();
        }
    }

    fn exchange(&self, name: &'static str) -> Exchange {
        let kind = self.rng.pick(&[
            ExchangeKind::Direct,
            ExchangeKind::Topic,
            ExchangeKind::Fanout,
            ExchangeKind::Headers,
        ]);
        let mut exchange = Exchange::new(name, kind);
        exchange.durable = !self.rng.percent(20);
        exchange.auto_delete = self.rng.percent(15);
        exchange.internal = self.rng.percent(10);
        if self.rng.percent(25) {
            let alternate = self.rng.pick(&["x0", "x1", "x2", MISSING]);
            exchange.alternate = Some(alternate.into());
        }
        exchange
    }

    fn queue(&mut self, name: &'static str) -> Queue {
        let is_dead_letter_queue = self.has_delivery_limits && name == DEAD_LETTERS;
        let is_quorum = self.rng.percent(50) && !is_dead_letter_queue;
        let mut queue = if is_quorum { self.quorum(name) } else { self.classic(name) };
        // Difference `counted-release`: it also affects the dead letters of quorum queues.
        let has_dead_letters =
            !is_dead_letter_queue && (queue.kind == QueueKind::Classic || self.releases());
        if has_dead_letters && self.rng.percent(50) {
            queue.dead_letter = Some(self.dead_letter());
        }
        if self.rng.percent(30) {
            queue.max_length = Some(1 + self.rng.below(3) as u64);
        }
        if queue.kind == QueueKind::Classic && self.rng.percent(20) && self.features.byte_limits {
            queue.max_length_bytes = Some(6 + self.rng.below(8) as u64);
        }
        // Difference `length-limit`.
        if queue.kind == QueueKind::Classic && self.rng.percent(40) {
            queue.overflow = Overflow::RejectPublish;
        }
        // At most one queue, so that dead letters have a defined order.
        let has_ttl = self.queues.iter().any(|queue| queue.message_ttl == Some(SHORT));
        if self.timed && !has_ttl && self.rng.percent(40) {
            queue.message_ttl = Some(SHORT);
            queue.max_priority = None;
        } else if self.rng.percent(15) {
            queue.message_ttl = Some(LONG);
        }
        let drops_messages = queue.max_length.is_some()
            || queue.max_length_bytes.is_some()
            || queue.message_ttl == Some(SHORT);
        if drops_messages && queue.dead_letter.is_some() {
            match &self.dead_letter_source {
                Some(other) if *other != queue.name => queue.dead_letter = None,
                _ => self.dead_letter_source = Some(queue.name.to_string()),
            }
        }
        if self.timed && self.rng.percent(10) {
            queue.expires = Some(SHORT);
        } else if self.rng.percent(10) {
            queue.expires = Some(LONG);
        }
        queue
    }

    fn quorum(&self, name: &'static str) -> Queue {
        let mut queue = Queue::durable(name).without_delivery_limit();
        if self.has_delivery_limits {
            queue.delivery_limit = Some(self.rng.below(3) as u32);
        } else if !self.features.uncounted_release {
            // Difference `requeue-position`.
            queue.delivery_limit = Some(HIGH_DELIVERY_LIMIT);
        }
        queue.single_active_consumer = self.rng.percent(20);
        queue
    }

    fn classic(&self, name: &'static str) -> Queue {
        let mut queue = Queue::classic(name);
        match self.rng.below(10) {
            0..=1 => queue = Queue::exclusive(name),
            2..=3 => queue.auto_delete = true,
            4 => queue.single_active_consumer = true,
            _ => {}
        }
        if self.rng.percent(30) {
            queue.max_priority = Some(1 + self.rng.below(5) as u8);
        }
        queue
    }

    fn dead_letter(&self) -> DeadLetter {
        if self.has_delivery_limits && self.rng.percent(90) {
            return DeadLetter::to("").with_routing_key(DEAD_LETTERS);
        }
        if self.has_delivery_limits {
            return DeadLetter::to(MISSING);
        }
        match self.rng.below(10) {
            0..=5 => DeadLetter::to("").with_routing_key(self.rng.pick(&QUEUES)),
            6..=7 => DeadLetter::to(self.rng.pick(&EXCHANGES)),
            8 => {
                let key = self.rng.pick(&KEYS);
                DeadLetter::to(self.rng.pick(&EXCHANGES)).with_routing_key(key)
            }
            _ => DeadLetter::to(MISSING),
        }
    }

    fn binding(&self) -> Binding {
        let (exchange, key) = (self.rng.pick(&EXCHANGES), self.rng.pick(&PATTERNS));
        let mut binding = if self.rng.percent(25) {
            Binding::exchange(exchange, self.rng.pick(&EXCHANGES), key)
        } else {
            Binding::queue(exchange, self.rng.pick(&QUEUES), key)
        };
        let is_headers = self
            .exchanges
            .iter()
            .any(|other| other.name == exchange && other.kind == ExchangeKind::Headers);
        if is_headers && self.rng.percent(90) {
            let rule = self.rng.pick(&["all", "any", "all-with-x", "any-with-x"]);
            binding = binding.with_argument("x-match", rule);
            for name in ["h", "g", "x-h"] {
                if self.rng.percent(50) {
                    binding = binding.with_argument(name, self.rng.below(2) as i64);
                }
            }
        }
        binding
    }

    fn bind(&mut self) {
        let binding = self.binding();
        self.bindings.push(binding.clone());
        self.declare(Topology::new().bind(binding));
    }

    fn step(&mut self) {
        match self.rng.below(100) {
            0..=25 => self.publish(),
            26..=34 => self.consume(),
            35..=58 => self.receive(),
            59..=83 => self.settle(),
            84..=86 => self.drop_consumer(),
            87 => {
                let (connection, queue) = (self.connection(), self.queue_name().to_owned());
                self.steps.push(Step::Purge { connection, queue });
            }
            88 => {
                let (connection, queue) = (self.connection(), self.queue_name().to_owned());
                self.steps.push(Step::Inspect { connection, queue });
            }
            89..=90 => self.bind(),
            91 => self.unbind(),
            92..=94 => self.redeclare(),
            95..=96 => self.remove(),
            _ => {
                let connection = self.connection();
                self.steps.push(Step::LoseConnection { connection });
            }
        }
    }

    fn publish(&mut self) {
        let burst = if self.timed { 1 } else { 1 + self.rng.below(3) };
        for _ in 0..burst {
            self.publish_one();
        }
    }

    fn publish_one(&mut self) {
        // Through an exchange, a message and its dead letter could reach a queue in any order.
        let to_queue = self.dead_letter_source.is_some() || self.rng.percent(60);
        let address = if to_queue {
            Address::queue(self.queue_name())
        } else if self.rng.percent(5) {
            Address::exchange(MISSING, "a")
        } else {
            let key = self.rng.pick(&KEYS);
            Address::exchange(self.rng.pick(&EXCHANGES), key)
        };
        let mut message = Message::new(format!("m{}", self.published));
        self.published += 1;
        let mut delay = Duration::ZERO;
        // Only in one queue, so that expired messages have a defined order.
        if self.timed && to_queue && self.rng.percent(30) {
            message.ttl = Some(if self.rng.percent(15) { Duration::ZERO } else { SHORT });
        } else if self.rng.percent(10) {
            message.ttl = Some(LONG);
        } else if self.timed && to_queue && self.features.delays && self.rng.percent(20) {
            delay = SHORT;
        }
        if self.features.priorities && self.rng.percent(40) {
            message.priority = Some(self.rng.pick(&[0, 1, 2, 4, 5, 9, 40]));
        }
        for name in ["h", "g", "x-h"] {
            if self.rng.percent(30) {
                message.headers.set(name, self.rng.below(2) as i64);
            }
        }
        if self.rng.percent(10) {
            message = message.transient();
        }
        self.steps.push(Step::Publish { address, message: Box::new(message), delay });
    }

    fn consume(&mut self) {
        let connection = self.connection();
        let queue = self.queue_name().to_owned();
        let prefetch = self.rng.pick(&[1, 2, 3, 10]);
        let exclusive = self.rng.percent(8) && self.features.exclusive_consumers;
        self.steps.push(Step::Consume { connection, queue, prefetch, exclusive });
    }

    fn receive(&mut self) {
        let (consumer, max) = (self.rng.below(4), 1 + self.rng.below(3));
        self.steps.push(Step::Receive { consumer, max });
    }

    const fn releases(&self) -> bool {
        self.features.uncounted_release || !self.has_delivery_limits
    }

    fn settle(&mut self) {
        use Settlement::{Ack, DelayedRetry, Drop, Reject, Release, Retry};
        let mut settlements = vec![Ack, Ack, Retry, Retry, Retry, Reject, Reject];
        if self.releases() {
            settlements.extend([Release, Release, Drop]);
        }
        if self.timed && self.features.delays {
            settlements.push(DelayedRetry);
        }
        let (delivery, settlement) = (self.rng.below(6), self.rng.pick(&settlements));
        self.steps.push(Step::Settle { delivery, settlement });
    }

    fn drop_consumer(&mut self) {
        if self.releases() {
            let consumer = self.rng.below(4);
            self.steps.push(Step::DropConsumer { consumer });
        }
    }

    fn unbind(&mut self) {
        if !self.bindings.is_empty() {
            let binding = self.rng.pick(&self.bindings.clone());
            self.steps
                .push(Step::Remove { connection: 0, topology: Topology::new().bind(binding) });
        }
    }

    fn redeclare(&mut self) {
        if self.rng.percent(25) {
            let existing = self.rng.pick(&self.exchanges.clone());
            let exchange = if self.rng.percent(50) {
                existing
            } else {
                let name = self.rng.pick(&EXCHANGES);
                self.exchange(name)
            };
            self.declare(Topology::new().exchange(exchange));
            return;
        }
        let existing = self.rng.pick(&self.queues.clone());
        let queue = match self.rng.below(4) {
            0 => existing,
            1 => {
                let name = self.rng.pick(&QUEUES);
                self.queue(name)
            }
            2 => Queue::classic("amq.mine"),
            _ => existing.with_max_length(17).with_overflow(Overflow::DropHead),
        };
        self.declare(Topology::new().queue(queue));
    }

    fn remove(&mut self) {
        let topology = if self.rng.percent(70) {
            Topology::new().queue(Queue::classic(self.rng.pick(&QUEUES)))
        } else {
            Topology::new().exchange(Exchange::direct(self.rng.pick(&EXCHANGES)))
        };
        let connection = self.connection();
        self.steps.push(Step::Remove { connection, topology });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generates_the_same_program_for_a_seed() {
        let all = Features {
            priorities: true,
            uncounted_release: true,
            delays: true,
            exclusive_consumers: true,
            byte_limits: true,
        };
        for seed in 0..200 {
            let text = program(seed, all).to_string();
            assert_eq!(text, program(seed, all).to_string());
            assert_ne!(text, program(seed + 1, all).to_string());
        }
    }
}
