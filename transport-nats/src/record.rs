//! The JSON of the records in the catalog. It is part of the stored format.

use std::time::Duration;

use postrider_core::{
    Binding, DeadLetter, Exchange, ExchangeKind, Headers, Overflow, Queue, QueueKind, RetryDelay,
};
use serde::{Deserialize, Serialize};

use crate::header_json;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "is", rename_all = "snake_case")]
pub(crate) enum Record {
    Queue(Box<QueueRecord>),
    Exchange(ExchangeRecord),
    Consumer(ConsumerRecord),
    Deleted { by: String },
}

impl Record {
    /// The connection with which it ends.
    pub(crate) fn owner(&self) -> Option<&str> {
        match self {
            Self::Queue(queue) => queue.owner.as_deref(),
            Self::Consumer(consumer) => Some(&consumer.owner),
            _ => None,
        }
    }

    pub(crate) fn sources_mut(&mut self) -> Option<&mut Vec<Source>> {
        match self {
            Self::Queue(queue) => Some(&mut queue.sources),
            Self::Exchange(exchange) => Some(&mut exchange.sources),
            _ => None,
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct QueueRecord {
    /// A queue that is created again gets a new ID.
    pub(crate) id: String,
    pub(crate) arguments: Arguments,
    pub(crate) sources: Vec<Source>,
    /// The connection of an exclusive queue.
    pub(crate) owner: Option<String>,
    /// The connection that is deleting its stream. Until then, the name cannot be declared again.
    pub(crate) remover: Option<String>,
    /// Kept for auto-delete queues only.
    pub(crate) was_consumed: bool,
    /// Kept for queues that end when they are unused. A change restarts that time.
    pub(crate) declaration: u32,
}

/// A binding, in the record of its target. It ends with the ID of its exchange.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Source {
    pub(crate) exchange: String,
    pub(crate) exchange_id: String,
    pub(crate) key: String,
    #[serde(with = "header_json")]
    pub(crate) arguments: Headers,
}

impl Source {
    pub(crate) fn new(binding: &Binding, exchange_id: String) -> Self {
        let (exchange, key) = (binding.exchange.to_string(), binding.key.to_string());
        Self { exchange, exchange_id, key, arguments: binding.arguments.clone() }
    }

    /// The order of the arguments makes no other binding.
    pub(crate) fn is(&self, binding: &Binding) -> bool {
        self.exchange == binding.exchange
            && self.key == binding.key
            && header_json::write(self.arguments.iter())
                == header_json::write(binding.arguments.iter())
    }

    pub(crate) fn to_queue(&self, queue: &str) -> Binding {
        let mut binding = Binding::queue(self.exchange.clone(), queue.to_owned(), self.key.clone());
        binding.arguments = self.arguments.clone();
        binding
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct ConsumerRecord {
    pub(crate) queue_id: String,
    pub(crate) owner: String,
    /// The first sequence number of the record, once the consumer only settles its last deliveries.
    pub(crate) stopped: Option<u64>,
}

/// A [`Queue`], with times in milliseconds.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Arguments {
    pub(crate) name: String,
    classic: bool,
    transient: bool,
    exclusive: bool,
    auto_delete: bool,
    single_active_consumer: bool,
    reject_publish: bool,
    at_least_once_dead_letters: bool,
    message_ttl: Option<u64>,
    expires: Option<u64>,
    retry_delay: Option<[u64; 2]>,
    max_length: Option<u64>,
    max_length_bytes: Option<u64>,
    max_priority: Option<u8>,
    delivery_limit: Option<u32>,
    dead_letter: Option<(String, Option<String>)>,
}

impl Arguments {
    pub(crate) fn of(queue: &Queue) -> Self {
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let route = |to: &DeadLetter| {
            (to.exchange.to_string(), to.routing_key.as_deref().map(str::to_owned))
        };
        Self {
            name: queue.name.to_string(),
            classic: queue.kind == QueueKind::Classic,
            transient: !queue.durable,
            exclusive: queue.exclusive,
            auto_delete: queue.auto_delete,
            single_active_consumer: queue.single_active_consumer,
            reject_publish: queue.overflow == Overflow::RejectPublish,
            at_least_once_dead_letters: queue.at_least_once_dead_letters,
            message_ttl: queue.message_ttl.map(millis),
            expires: queue.expires.map(millis),
            retry_delay: queue.retry_delay.map(|it| [it.min, it.max].map(millis)),
            max_length: queue.max_length,
            max_length_bytes: queue.max_length_bytes,
            max_priority: queue.max_priority,
            delivery_limit: queue.delivery_limit,
            dead_letter: queue.dead_letter.as_ref().map(route),
        }
    }

    pub(crate) fn queue(&self) -> Queue {
        let time = Duration::from_millis;
        let mut queue = Queue::classic(self.name.clone());
        queue.kind = if self.classic { QueueKind::Classic } else { QueueKind::Quorum };
        queue.overflow =
            if self.reject_publish { Overflow::RejectPublish } else { Overflow::DropHead };
        (queue.durable, queue.exclusive, queue.auto_delete) =
            (!self.transient, self.exclusive, self.auto_delete);
        queue.single_active_consumer = self.single_active_consumer;
        queue.at_least_once_dead_letters = self.at_least_once_dead_letters;
        (queue.message_ttl, queue.expires) = (self.message_ttl.map(time), self.expires.map(time));
        queue.retry_delay =
            self.retry_delay.map(|[min, max]| RetryDelay { min: time(min), max: time(max) });
        (queue.max_length, queue.max_length_bytes) = (self.max_length, self.max_length_bytes);
        (queue.max_priority, queue.delivery_limit) = (self.max_priority, self.delivery_limit);
        queue.dead_letter = self.dead_letter.clone().map(|(exchange, key)| DeadLetter {
            exchange: exchange.into(),
            routing_key: key.map(Into::into),
        });
        queue
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct ExchangeRecord {
    pub(crate) id: String,
    pub(crate) name: String,
    kind: String,
    durable: bool,
    pub(crate) auto_delete: bool,
    pub(crate) internal: bool,
    pub(crate) alternate: Option<String>,
    /// Changes with each new binding of an auto-delete exchange, which stops a concurrent deletion.
    pub(crate) binding: u32,
    pub(crate) sources: Vec<Source>,
}

impl ExchangeRecord {
    pub(crate) fn new(exchange: &Exchange, id: String) -> Self {
        let Exchange { durable, auto_delete, internal, .. } = *exchange;
        let (name, kind) = (exchange.name.to_string(), exchange.kind.to_string());
        let alternate = exchange.alternate.as_deref().map(str::to_owned);
        Self {
            id,
            name,
            kind,
            durable,
            auto_delete,
            internal,
            alternate,
            binding: 0,
            sources: Vec::new(),
        }
    }

    pub(crate) fn kind(&self) -> ExchangeKind {
        match &*self.kind {
            "fanout" => ExchangeKind::Fanout,
            "headers" => ExchangeKind::Headers,
            "topic" => ExchangeKind::Topic,
            _ => ExchangeKind::Direct,
        }
    }

    pub(crate) fn exchange(&self) -> Exchange {
        let mut exchange = Exchange::new(self.name.clone(), self.kind());
        (exchange.durable, exchange.auto_delete, exchange.internal) =
            (self.durable, self.auto_delete, self.internal);
        exchange.alternate = self.alternate.clone().map(Into::into);
        exchange
    }
}
