use std::{borrow::Cow, cell::Cell, collections::BTreeMap};

use postrider_core::{Address, Error, ErrorKind, Result, shared_name};

/// The template of a name in [`Naming`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum NameTemplate {
    /// Queue of the requests to a service. Default: `rpc_{service}`.
    RpcQueue,
    /// Direct exchange to each server of a service. Default: `rpc_{service}`.
    RpcExchange,
    /// Queue of one server. Default: `rpc_{service}.{purpose}.{id}`.
    RpcInstanceQueue,
    /// Queue of the replies to a client. Default: `reply_{client}_{id}`.
    ReplyQueue,
    /// Topic exchange of events. Default: `event_bus`.
    EventExchange,
    /// Topic exchange of stored events. Default: `event_store`.
    EventStoreExchange,
    /// Queue of a durable subscription. Default: `{service}.{subscription}`.
    DurableSubscriptionQueue,
    /// Queue of an ephemeral subscription. Default: `{subscription}.{id}`.
    EphemeralSubscriptionQueue,
    /// Queue of tasks, where `{queue}` is [`Task::QUEUE`](crate::Task::QUEUE). Default: `{queue}`.
    TaskQueue,
    /// Fanout exchange to each worker of a task queue. Default: `{queue}.control`.
    TaskExchange,
    /// Queue of one worker. Default: `{queue}.control.{id}`.
    TaskInstanceQueue,
    /// Queue of the stream offers to a service. Default: `stream_{service}`.
    StreamQueue,
    /// Queue of one stream. Default: `stream_{service}_{id}`.
    TransferQueue,
    /// Queue of a partition. Default: `{queue}.partition.{number}`.
    PartitionQueue,
    /// Topic exchange of service discovery. Default: `discovery`.
    DiscoveryExchange,
    /// Queue of an announcer or a registry. Default: `discovery.{purpose}.{id}`.
    DiscoveryQueue,
    /// Direct exchange of configuration. Default: `config`.
    ConfigExchange,
    /// Queue that stores the latest value of a setting. Default: `config_{service}.{name}`.
    ConfigQueue,
    /// Queue of a reader or publisher of configuration. Default: `config.{purpose}.{id}`.
    ConfigInstanceQueue,
    /// Topic exchange of requests to start sagas. Default: `saga_bus`.
    SagaExchange,
    /// Queue of requests to start sagas. Default: `saga_transactions`.
    SagaQueue,
    /// Topic exchange of commands and their results. Default: `command_bus`.
    CommandExchange,
    /// Queue of the commands of one type. Default: `command_{type}`. It can also contain `{service}`.
    CommandQueue,
    /// Topic exchange of queries. Default: `query_bus`.
    QueryExchange,
    /// Queue of the queries to a service. Default: `queries_{service}`.
    QueryQueue,
    /// Direct exchange of dead letters. Default: `dead_letter_exchange`.
    DeadLetterExchange,
    /// Queue, and routing key, of the dead letters of a queue. Default: `dead_letter_{queue}`.
    DeadLetterQueue,
    /// Direct exchange of the tools of operators, and the beginning of the names of their queues. Default:
    /// `postrider.operations`.
    OperationsExchange,
}

impl NameTemplate {
    const fn default_text(self) -> &'static str {
        match self {
            Self::RpcQueue | Self::RpcExchange => "rpc_{service}",
            Self::RpcInstanceQueue => "rpc_{service}.{purpose}.{id}",
            Self::ReplyQueue => "reply_{client}_{id}",
            Self::EventExchange => "event_bus",
            Self::EventStoreExchange => "event_store",
            Self::DurableSubscriptionQueue => "{service}.{subscription}",
            Self::EphemeralSubscriptionQueue => "{subscription}.{id}",
            Self::TaskQueue => "{queue}",
            Self::TaskExchange => "{queue}.control",
            Self::TaskInstanceQueue => "{queue}.control.{id}",
            Self::StreamQueue => "stream_{service}",
            Self::TransferQueue => "stream_{service}_{id}",
            Self::PartitionQueue => "{queue}.partition.{number}",
            Self::DiscoveryExchange => "discovery",
            Self::DiscoveryQueue => "discovery.{purpose}.{id}",
            Self::ConfigExchange => "config",
            Self::ConfigQueue => "config_{service}.{name}",
            Self::ConfigInstanceQueue => "config.{purpose}.{id}",
            Self::SagaExchange => "saga_bus",
            Self::SagaQueue => "saga_transactions",
            Self::CommandExchange => "command_bus",
            Self::CommandQueue => "command_{type}",
            Self::QueryExchange => "query_bus",
            Self::QueryQueue => "queries_{service}",
            Self::DeadLetterExchange => "dead_letter_exchange",
            Self::DeadLetterQueue => "dead_letter_{queue}",
            Self::OperationsExchange => "postrider.operations",
        }
    }
}

/// The names of queues and exchanges, and the size limit of dead-letter queues.
///
/// Programs that exchange messages must use the same names.
///
/// # Example: two systems on one broker
///
/// ```
/// use postrider::{Naming, message::NameTemplate};
///
/// assert_eq!(Naming::default().rpc_queue("inventory"), "rpc_inventory");
///
/// let staging = Naming::default()
///     .with_template(NameTemplate::EventExchange, "events")
///     .prefixed("staging.");
/// assert_eq!(staging.rpc_queue("inventory"), "staging.rpc_inventory");
/// assert_eq!(staging.event_exchange(), "staging.events");
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Naming {
    /// Precedes the default templates.
    prefix: String,
    /// Replaced templates, with their prefix.
    templates: BTreeMap<NameTemplate, Cow<'static, str>>,
    dead_letter_max_bytes: u64,
}

impl Default for Naming {
    fn default() -> Self {
        Self {
            prefix: String::new(),
            templates: BTreeMap::new(),
            dead_letter_max_bytes: 1024 * 1024 * 1024,
        }
    }
}

impl Naming {
    /// Adds a prefix to all current names. It follows `dead_letter_` in the names of dead-letter queues, which contain the
    /// name of their source.
    #[must_use]
    pub fn prefixed(mut self, prefix: &str) -> Self {
        for (name, template) in &mut self.templates {
            if *name != NameTemplate::DeadLetterQueue {
                *template = Cow::Owned(format!("{prefix}{template}"));
            }
        }
        self.prefix.insert_str(0, prefix);
        self
    }

    /// Replaces a template. Only a later [`prefixed`](Self::prefixed) applies to it.
    #[must_use]
    pub fn with_template(
        mut self,
        name: NameTemplate,
        template: impl Into<Cow<'static, str>>,
    ) -> Self {
        self.templates.insert(name, template.into());
        self
    }

    /// Sets the maximum size of a dead-letter queue in bytes. If it is full, the queue of the
    /// failed message is paused. An existing queue keeps its limit. Default: 1 GiB.
    #[must_use]
    pub const fn with_dead_letter_max_bytes(mut self, bytes: u64) -> Self {
        self.dead_letter_max_bytes = bytes;
        self
    }

    pub(crate) fn prefix(&self) -> &str {
        &self.prefix
    }

    /// The maximum size of a dead-letter queue in bytes.
    #[must_use]
    pub const fn dead_letter_max_bytes(&self) -> u64 {
        self.dead_letter_max_bytes
    }
}

/// The names, for the patterns and our tools.
#[doc(hidden)]
impl Naming {
    /// The queue of the requests to `service`.
    #[must_use]
    pub fn rpc_queue(&self, service: &str) -> String {
        self.name(NameTemplate::RpcQueue, &[("{service}", service)])
    }

    /// The direct exchange to each server of `service`.
    #[must_use]
    pub fn rpc_exchange(&self, service: &str) -> String {
        self.name(NameTemplate::RpcExchange, &[("{service}", service)])
    }

    /// A queue of the server `id` of `service`.
    #[must_use]
    pub fn rpc_instance_queue(&self, service: &str, purpose: &str, id: &str) -> String {
        self.name(
            NameTemplate::RpcInstanceQueue,
            &[("{service}", service), ("{purpose}", purpose), ("{id}", id)],
        )
    }

    /// The queue of the replies to `client`.
    #[must_use]
    pub fn reply_queue(&self, client: &str, id: &str) -> String {
        self.name(NameTemplate::ReplyQueue, &[("{client}", client), ("{id}", id)])
    }

    /// The topic exchange of events.
    #[must_use]
    pub fn event_exchange(&self) -> String {
        self.name(NameTemplate::EventExchange, &[])
    }

    /// The topic exchange of stored events.
    #[must_use]
    pub fn event_store_exchange(&self) -> String {
        self.name(NameTemplate::EventStoreExchange, &[])
    }

    /// The queue of a durable subscription.
    #[must_use]
    pub fn durable_subscription_queue(&self, service: &str, subscription: &str) -> String {
        self.name(
            NameTemplate::DurableSubscriptionQueue,
            &[("{service}", service), ("{subscription}", subscription)],
        )
    }

    /// The queue of an ephemeral subscription.
    #[must_use]
    pub fn ephemeral_subscription_queue(&self, subscription: &str, id: &str) -> String {
        self.name(
            NameTemplate::EphemeralSubscriptionQueue,
            &[("{subscription}", subscription), ("{id}", id)],
        )
    }

    /// The queue of the tasks with this [`Task::QUEUE`](crate::Task::QUEUE).
    #[must_use]
    pub fn task_queue(&self, queue: &str) -> String {
        self.name(NameTemplate::TaskQueue, &[("{queue}", queue)])
    }

    /// As [`task_queue`](Self::task_queue), usually without an allocation.
    pub(crate) fn task_address(&self, queue: &str) -> Address {
        thread_local!(static BUFFER: Cell<String> = const { Cell::new(String::new()) });
        let mut name = BUFFER.try_with(Cell::take).unwrap_or_default();
        name.clear();
        self.write_name(&mut name, NameTemplate::TaskQueue, &[("{queue}", queue)]);
        let address = Address::queue(shared_name(&name));
        let _thread_ends = BUFFER.try_with(|buffer| buffer.set(name));
        address
    }

    /// The fanout exchange to each worker of a task queue.
    #[must_use]
    pub fn task_exchange(&self, queue: &str) -> String {
        self.name(NameTemplate::TaskExchange, &[("{queue}", queue)])
    }

    /// As [`task_exchange`](Self::task_exchange), for a name that [`task_queue`](Self::task_queue) has returned.
    pub(crate) fn exchange_of_task_queue(&self, name: &str) -> Option<String> {
        let template = self.task_queue("\0");
        let (before, after) = template.split_once('\0')?;
        Some(self.task_exchange(name.strip_prefix(before)?.strip_suffix(after)?))
    }

    /// The queue of the worker `id` of a task queue.
    #[must_use]
    pub fn task_instance_queue(&self, queue: &str, id: &str) -> String {
        self.name(NameTemplate::TaskInstanceQueue, &[("{queue}", queue), ("{id}", id)])
    }

    /// The queue of the stream offers to `service`.
    #[must_use]
    pub fn stream_queue(&self, service: &str) -> String {
        self.name(NameTemplate::StreamQueue, &[("{service}", service)])
    }

    /// The queue of the stream `id` to `service`.
    #[must_use]
    pub fn transfer_queue(&self, service: &str, id: &str) -> String {
        self.name(NameTemplate::TransferQueue, &[("{service}", service), ("{id}", id)])
    }

    /// The queue of a partition of `queue`. `number` starts at 0.
    #[must_use]
    pub fn partition_queue(&self, queue: &str, number: u32) -> String {
        self.name(
            NameTemplate::PartitionQueue,
            &[("{queue}", queue), ("{number}", &number.to_string())],
        )
    }

    /// The topic exchange of service discovery.
    #[must_use]
    pub fn discovery_exchange(&self) -> String {
        self.name(NameTemplate::DiscoveryExchange, &[])
    }

    /// The queue of an announcer or a registry.
    #[must_use]
    pub fn discovery_queue(&self, purpose: &str, id: &str) -> String {
        self.name(NameTemplate::DiscoveryQueue, &[("{purpose}", purpose), ("{id}", id)])
    }

    /// The direct exchange of configuration.
    #[must_use]
    pub fn config_exchange(&self) -> String {
        self.name(NameTemplate::ConfigExchange, &[])
    }

    /// The queue that stores the latest value of a setting.
    #[must_use]
    pub fn config_queue(&self, service: &str, name: &str) -> String {
        self.name(NameTemplate::ConfigQueue, &[("{service}", service), ("{name}", name)])
    }

    /// The queue of a reader or publisher of configuration.
    #[must_use]
    pub fn config_instance_queue(&self, purpose: &str, id: &str) -> String {
        self.name(NameTemplate::ConfigInstanceQueue, &[("{purpose}", purpose), ("{id}", id)])
    }

    /// The topic exchange of requests to start sagas.
    #[must_use]
    pub fn saga_exchange(&self) -> String {
        self.name(NameTemplate::SagaExchange, &[])
    }

    /// The queue of requests to start sagas.
    #[must_use]
    pub fn saga_queue(&self) -> String {
        self.name(NameTemplate::SagaQueue, &[])
    }

    /// The topic exchange of commands and their results.
    #[must_use]
    pub fn command_exchange(&self) -> String {
        self.name(NameTemplate::CommandExchange, &[])
    }

    /// The queue in which `service` receives the commands of a type.
    #[must_use]
    pub fn command_queue(&self, service: &str, command_type: &str) -> String {
        self.name(NameTemplate::CommandQueue, &[("{service}", service), ("{type}", command_type)])
    }

    /// The topic exchange of queries.
    #[must_use]
    pub fn query_exchange(&self) -> String {
        self.name(NameTemplate::QueryExchange, &[])
    }

    /// The queue of the queries to `service`.
    #[must_use]
    pub fn query_queue(&self, service: &str) -> String {
        self.name(NameTemplate::QueryQueue, &[("{service}", service)])
    }

    /// The direct exchange of dead letters.
    #[must_use]
    pub fn dead_letter_exchange(&self) -> String {
        self.name(NameTemplate::DeadLetterExchange, &[])
    }

    /// The queue, and routing key, of the dead letters of `queue`.
    #[must_use]
    pub fn dead_letter_queue(&self, queue: &str) -> String {
        self.name(NameTemplate::DeadLetterQueue, &[("{queue}", queue)])
    }

    /// The direct exchange between services and the [tools of operators](crate::operations).
    #[must_use]
    pub fn operations_exchange(&self) -> String {
        self.name(NameTemplate::OperationsExchange, &[])
    }

    fn name(&self, name: NameTemplate, values: &[(&str, &str)]) -> String {
        let mut text = String::with_capacity(self.prefix.len() + 64);
        self.write_name(&mut text, name, values);
        text
    }

    fn write_name(&self, text: &mut String, name: NameTemplate, values: &[(&str, &str)]) {
        if let Some(template) = self.templates.get(&name) {
            return fill(text, template, values);
        }
        // The name of a dead letter's queue has a prefix already.
        if name != NameTemplate::DeadLetterQueue {
            text.push_str(&self.prefix);
        }
        fill(text, name.default_text(), values);
    }
}

/// Keeps braces in values.
fn fill(filled: &mut String, template: &str, values: &[(&str, &str)]) {
    let mut rest = template;
    while let Some(brace) = rest.find('{') {
        filled.push_str(&rest[..brace]);
        rest = &rest[brace..];
        let found = values.iter().find(|(placeholder, _)| rest.starts_with(placeholder));
        let (text, length) = found.map_or(("{", 1), |(name, value)| (*value, name.len()));
        filled.push_str(text);
        rest = &rest[length..];
    }
    filled.push_str(rest);
}

/// Checks a part of queue names and routing keys.
pub(crate) fn check_name_part(what: &'static str, name: &str) -> Result<()> {
    const MAX_BYTES: usize = 100;
    let why = if name.is_empty() {
        "the name is empty".to_owned()
    } else if name.len() > MAX_BYTES {
        format!("the name has {} bytes; the maximum is {MAX_BYTES}", name.len())
    } else if name.contains(|c: char| c.is_control() || matches!(c, '*' | '#')) {
        "the name contains '*', '#' or a control character".to_owned()
    } else {
        return Ok(());
    };
    Err(Error::new(ErrorKind::Invalid, "start", why).with_context(what, name.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaces_placeholders_once() {
        let naming = Naming::default();
        assert_eq!(naming.reply_queue("{id}", "7"), "reply_{id}_7");
        assert_eq!(naming.durable_subscription_queue("a", "b"), "a.b");
        assert_eq!(naming.ephemeral_subscription_queue("b", "7"), "b.7");
        assert_eq!(naming.dead_letter_queue("a.b"), "dead_letter_a.b");
        let odd = naming.with_template(NameTemplate::RpcQueue, "{who}.{service}.{");
        assert_eq!(odd.rpc_queue("x"), "{who}.x.{");
    }

    #[test]
    fn prefixes_all_names_but_those_of_dead_letter_queues() {
        let naming = Naming::default()
            .with_template(NameTemplate::RpcQueue, "calls.{service}")
            .prefixed("b.")
            .prefixed("a.")
            .with_template(NameTemplate::EventExchange, "events");
        assert_eq!(naming.rpc_queue("x"), "a.b.calls.x");
        assert_eq!(naming.task_queue("x"), "a.b.x");
        assert_eq!(naming.event_exchange(), "events");
        assert_eq!(naming.dead_letter_queue("a.b.x"), "dead_letter_a.b.x");
    }
}
