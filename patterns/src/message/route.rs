use postrider_core::Address;
use serde::{Deserialize, Serialize};

/// A type of message, and where it is sent.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Route {
    /// The pattern.
    pub kind: RouteKind,
    /// The type of the event or task, or the name of the method. Subscriptions may have wildcards in it. Empty if
    /// the messages have any type, or none.
    pub message_type: String,
    /// The exchange; `None` for messages that are sent to a queue.
    pub exchange: Option<String>,
    /// The routing key, or else the name of the queue.
    pub address: String,
}

impl Route {
    pub(crate) fn new(kind: RouteKind, message_type: &str, address: &Address) -> Self {
        let exchange = Some(address.exchange_name()).filter(|name| !name.is_empty());
        Self {
            kind,
            message_type: message_type.to_owned(),
            exchange: exchange.map(str::to_owned),
            address: address.routing_key().to_owned(),
        }
    }
}

/// The pattern of a [`Route`].
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum RouteKind {
    /// An event.
    Event,
    /// A task.
    Task,
    /// The request of a call.
    Call,
    /// A command.
    Command,
    /// A query.
    Query,
    /// The offer of a large payload.
    Stream,
    /// Any other message, such as the input of a router.
    #[default]
    #[serde(other)]
    Message,
}
