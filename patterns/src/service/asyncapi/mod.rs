//! Describes a service as a document of AsyncAPI 3.

mod channels;
mod contract;
mod messages;
#[cfg_attr(not(feature = "schemars"), path = "no_schemas.rs")]
mod schemas;

use std::sync::Arc;

use postrider_core::{Topology, Transport};
use serde_json::{Map, Value, json};

pub use self::contract::Contract;
use self::{channels::Channels, schemas::Schemas};
use super::{
    plan::ServicePlan,
    snapshot::{PartSnapshot, QueueSnapshot, ServiceSnapshot},
};
use crate::{
    codec::Codec,
    consumer::Defaults,
    io::SentRoutes,
    message::{Naming, Route, RouteKind},
    telemetry::without_ids,
};

/// Whether the service writes a message or reads it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Direction {
    Send,
    Receive,
}

impl Direction {
    const fn action(self) -> &'static str {
        match self {
            Self::Send => "send",
            Self::Receive => "receive",
        }
    }

    const fn of_reply(self) -> Self {
        match self {
            Self::Send => Self::Receive,
            Self::Receive => Self::Send,
        }
    }
}

/// What the document needs besides a snapshot.
#[derive(Debug)]
pub(super) struct AsyncApi {
    contract: Contract,
    topology: Topology,
    naming: Naming,
    codec: Codec,
    virtual_host: String,
    sent: Arc<SentRoutes>,
}

impl AsyncApi {
    /// Adds the messages that the contract announces to those of the connection.
    pub(super) fn new(
        contract: Contract,
        topology: Topology,
        transport: &Arc<dyn Transport>,
    ) -> Self {
        let Defaults { naming, codec, .. } = Defaults::of(transport);
        let sent = SentRoutes::of(transport);
        for message in &contract.sends {
            sent.add(message.kind, &message.name, &message.address(&naming));
        }
        Self { contract, topology, naming, codec, virtual_host: transport.virtual_host(), sent }
    }

    /// Returns the document of a service that has not started.
    pub(super) fn planned(&self, plan: ServicePlan) -> Value {
        let queue = |name| QueueSnapshot { name, ..QueueSnapshot::default() };
        let parts = plan.parts.into_iter().map(|part| PartSnapshot {
            name: part.part,
            handles: part.handles,
            queues: part.queues.into_iter().map(queue).collect(),
            ..PartSnapshot::default()
        });
        let (service, parts, sends) = (plan.service, parts.collect(), self.sent.list());
        self.document(&ServiceSnapshot { service, parts, sends, ..ServiceSnapshot::default() })
    }

    pub(super) fn document(&self, snapshot: &ServiceSnapshot) -> Value {
        let mut builder = Builder {
            channels: Channels::new(&self.topology, &self.naming, &self.virtual_host),
            schemas: Schemas::new(&self.contract, &self.naming),
            event_store: self.naming.event_store_exchange(),
            operations: Map::new(),
        };
        for part in &snapshot.parts {
            let queues: Vec<_> = part.queues.iter().map(|it| without_ids(&it.name)).collect();
            for route in &part.handles {
                let mut operation = builder.operation(Direction::Receive, route, &[]);
                operation["summary"] = format!("Handled by {}", part.name).into();
                operation["x-queues"] = json!(queues);
                builder.add(Direction::Receive, route, operation);
            }
        }
        for route in &snapshot.sends {
            let operation =
                builder.operation(Direction::Send, route, &self.sent.content_types(route));
            builder.add(Direction::Send, route, operation);
        }
        let Builder { channels, schemas, operations, .. } = builder;
        let mut document = json!({
            "asyncapi": "3.0.0",
            "info": { "title": snapshot.service, "version": self.contract.version },
            "defaultContentType": self.codec.content_type(),
            "channels": channels.into_json(),
            "operations": operations,
        });
        if let Some(description) = &self.contract.description {
            document["info"]["description"] = description.as_str().into();
        }
        schemas.add_definitions(&mut document);
        document
    }
}

struct Builder<'a> {
    channels: Channels<'a>,
    schemas: Schemas<'a>,
    /// The exchange of stored events, which have another envelope.
    event_store: String,
    operations: Map<String, Value>,
}

impl Builder<'_> {
    /// `content_types` are those in which the message was sent. Without them, it has the default content type.
    fn operation(
        &mut self,
        direction: Direction,
        route: &Route,
        content_types: &[String],
    ) -> Value {
        let name = if route.message_type.is_empty() { "message" } else { &route.message_type };
        let encoded = |message: &Value| -> Vec<Value> {
            let with = |name: &String| {
                let mut message = message.clone();
                message["contentType"] = name.as_str().into();
                message
            };
            if content_types.is_empty() {
                vec![message.clone()]
            } else {
                content_types.iter().map(with).collect()
            }
        };
        let channel = self.channels.of(route);
        let is_stored = route.kind == RouteKind::Event
            && route.exchange.as_ref() == Some(&self.event_store)
            && route.address != route.message_type;
        let message = if is_stored {
            messages::stored_event(&route.message_type)
        } else {
            messages::message(route, self.schemas.payload(route, direction))
        };
        let mut operation = self.channels.with_messages(&channel, name, encoded(&message));
        operation["action"] = direction.action().into();
        operation["bindings"] = json!({ "amqp": binding(direction, route.kind) });
        let result = self.schemas.result(route, direction.of_reply());
        let replies = messages::replies(route, result);
        if !replies.is_empty() {
            let channel = self.channels.of_replies();
            let replies = replies.iter().flat_map(encoded).collect();
            operation["reply"] = self.channels.with_messages(&channel, name, replies);
            operation["reply"]["address"] = json!({ "location": "$message.header#/reply_to" });
        }
        operation
    }

    fn add(&mut self, direction: Direction, route: &Route, operation: Value) {
        let name = if route.message_type.is_empty() { &route.address } else { &route.message_type };
        let name = format!("{}.{}", direction.action(), without_ids(name));
        channels::insert(&mut self.operations, &name, operation);
    }
}

fn binding(direction: Direction, kind: RouteKind) -> Value {
    let mut binding = match (direction, kind) {
        (Direction::Receive, _) => json!({ "ack": true }),
        (_, RouteKind::Event | RouteKind::Task) => json!({ "deliveryMode": 2, "timestamp": true }),
        (_, RouteKind::Message) => json!({}),
        _ => json!({ "deliveryMode": 1, "mandatory": true }),
    };
    binding["bindingVersion"] = channels::BINDING_VERSION.into();
    binding
}
