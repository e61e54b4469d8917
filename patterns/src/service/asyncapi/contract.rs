use postrider_core::Address;

use crate::{
    consumer::Bus,
    message::{Naming, RouteKind},
    pubsub::Event,
    rpc::Request,
    work_queue::Task,
};

/// What a [service](crate::Service::contract) sends, and the schemas of its messages, for its AsyncAPI document.
///
/// A service knows what it handles. It learns what it sends only when it sends it, unless its contract announces that. With
/// the feature `schemars`, the methods `describe_…` add JSON Schemas. They apply to messages that the service handles or
/// sends, and have no effect otherwise.
///
/// # Example
///
/// ```
/// use postrider::{Event, service::Contract};
///
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct Paid { order: u64 }
/// impl Event for Paid { const TYPE: &'static str = "order.paid"; }
///
/// let contract = Contract::new().version("1.4.0").sends_event::<Paid>();
/// ```
#[derive(Debug, Clone)]
#[must_use = "pass it to Service::contract"]
pub struct Contract {
    pub(super) version: String,
    pub(super) description: Option<String>,
    pub(super) sends: Vec<MessageType>,
    #[cfg(feature = "schemars")]
    pub(super) schemas: Vec<super::schemas::Described>,
}

impl Default for Contract {
    fn default() -> Self {
        Self {
            version: "0.0.0".to_owned(),
            description: None,
            sends: Vec::new(),
            #[cfg(feature = "schemars")]
            schemas: Vec::new(),
        }
    }
}

impl Contract {
    /// Creates a contract without messages.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the version of the service's interface. Default: `0.0.0`.
    pub fn version(mut self, version: impl Into<String>) -> Self {
        self.version = version.into();
        self
    }

    /// Sets a description of the service, in Markdown. Default: none.
    pub fn description(mut self, description: impl Into<String>) -> Self {
        self.description = Some(description.into());
        self
    }

    /// Announces that the service publishes this event.
    pub fn sends_event<E: Event>(self) -> Self {
        self.sends(MessageType::new(RouteKind::Event, E::TYPE, ""))
    }

    /// Announces that the service submits this task.
    pub fn sends_task<T: Task>(self) -> Self {
        self.sends(MessageType::new(RouteKind::Task, T::TYPE, T::QUEUE))
    }

    /// Announces that the service calls this method of `service`.
    pub fn sends_call<R: Request>(self, service: &str) -> Self {
        self.sends_call_named(service, R::METHOD)
    }

    /// As [`sends_call`](Self::sends_call), for a method without a [`Request`].
    pub fn sends_call_named(self, service: &str, method: &str) -> Self {
        self.sends(MessageType::new(RouteKind::Call, method, service))
    }

    /// Announces that the service sends this command.
    pub fn sends_command<C: Request>(self) -> Self {
        self.sends(MessageType::new(RouteKind::Command, C::METHOD, ""))
    }

    /// Announces that the service asks this query.
    pub fn sends_query<Q: Request>(self) -> Self {
        self.sends(MessageType::new(RouteKind::Query, Q::METHOD, ""))
    }

    fn sends(mut self, message: MessageType) -> Self {
        self.sends.push(message);
        self
    }
}

/// A route before the names of queues and exchanges are known.
#[derive(Debug, Clone)]
pub(super) struct MessageType {
    pub(super) kind: RouteKind,
    pub(super) name: String,
    /// The queue of a task, or the service of a call.
    receiver: String,
}

impl MessageType {
    pub(super) fn new(kind: RouteKind, name: &str, receiver: &str) -> Self {
        Self { kind, name: name.to_owned(), receiver: receiver.to_owned() }
    }

    pub(super) fn address(&self, naming: &Naming) -> Address {
        let on = |bus: Bus| Address::exchange(bus.exchange(naming), bus.routing_key(&self.name));
        match self.kind {
            RouteKind::Task => Address::queue(naming.task_queue(&self.receiver)),
            RouteKind::Call => Address::queue(naming.rpc_queue(&self.receiver)),
            RouteKind::Command => on(Bus::Commands),
            RouteKind::Query => on(Bus::Queries),
            _ => Address::exchange(naming.event_exchange(), self.name.clone()),
        }
    }
}
