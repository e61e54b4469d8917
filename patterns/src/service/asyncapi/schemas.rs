//! JSON Schemas of payloads and results.

use schemars::{JsonSchema, Schema, SchemaGenerator, generate::SchemaSettings};
use serde_json::{Map, Value, json};

use super::{Contract, Direction, contract::MessageType};
use crate::{
    message::{Naming, Route, RouteKind},
    pubsub::Event,
    rpc::Request,
    work_queue::{Task, TaskWithResult},
};

/// Where references point until the names of the definitions are known.
const SENT: &str = "#/sent";
const RECEIVED: &str = "#/received";

type Generate = fn(&mut SchemaGenerator) -> Schema;

#[derive(Debug, Clone)]
pub(super) struct Described {
    message: MessageType,
    payload: Generate,
    result: Option<Generate>,
}

impl Contract {
    /// Adds the schema of an event.
    pub fn describe_event<E: Event + JsonSchema>(self) -> Self {
        self.describe::<E>(MessageType::new(RouteKind::Event, E::TYPE, ""), None)
    }

    /// Adds the schema of a task.
    pub fn describe_task<T: Task + JsonSchema>(self) -> Self {
        self.describe::<T>(MessageType::new(RouteKind::Task, T::TYPE, T::QUEUE), None)
    }

    /// Adds the schemas of a task, and of the reports with its result.
    pub fn describe_task_with_result<T>(self) -> Self
    where
        T: TaskWithResult<Output: JsonSchema> + JsonSchema,
    {
        self.with_result::<T, T::Output>(MessageType::new(RouteKind::Task, T::TYPE, T::QUEUE))
    }

    /// Adds the schemas of a method of `service`, which may be this one, and of its reply.
    pub fn describe_call<R: Request<Reply: JsonSchema> + JsonSchema>(self, service: &str) -> Self {
        self.describe_call_named::<R, R::Reply>(service, R::METHOD)
    }

    /// As [`describe_call`](Self::describe_call), for a method with the parameters `P` and the reply `R`.
    pub fn describe_call_named<P: JsonSchema, R: JsonSchema>(
        self,
        service: &str,
        method: &str,
    ) -> Self {
        self.with_result::<P, R>(MessageType::new(RouteKind::Call, method, service))
    }

    /// Adds the schemas of a command and its result.
    pub fn describe_command<C: Request<Reply: JsonSchema> + JsonSchema>(self) -> Self {
        self.with_result::<C, C::Reply>(MessageType::new(RouteKind::Command, C::METHOD, ""))
    }

    /// Adds the schemas of a query and its answer.
    pub fn describe_query<Q: Request<Reply: JsonSchema> + JsonSchema>(self) -> Self {
        self.with_result::<Q, Q::Reply>(MessageType::new(RouteKind::Query, Q::METHOD, ""))
    }

    fn with_result<P: JsonSchema, R: JsonSchema>(self, message: MessageType) -> Self {
        self.describe::<P>(message, Some(SchemaGenerator::subschema_for::<R>))
    }

    fn describe<P: JsonSchema>(mut self, message: MessageType, result: Option<Generate>) -> Self {
        self.schemas.push(Described {
            message,
            payload: SchemaGenerator::subschema_for::<P>,
            result,
        });
        self
    }
}

/// A type has two schemas, because serde can read other values than it writes.
pub(super) struct Schemas<'a> {
    described: &'a [Described],
    naming: &'a Naming,
    sent: SchemaGenerator,
    received: SchemaGenerator,
}

impl<'a> Schemas<'a> {
    pub(super) fn new(contract: &'a Contract, naming: &'a Naming) -> Self {
        // The schemas of AsyncAPI extend this draft.
        let settings = |path: &'static str| {
            SchemaSettings::draft07().with(|settings| settings.definitions_path = path[1..].into())
        };
        Self {
            described: &contract.schemas,
            naming,
            sent: settings(SENT).for_serialize().into_generator(),
            received: settings(RECEIVED).for_deserialize().into_generator(),
        }
    }

    pub(super) fn payload(&mut self, route: &Route, direction: Direction) -> Option<Value> {
        Some(self.generate(self.find(route)?.payload, direction))
    }

    pub(super) fn result(&mut self, route: &Route, direction: Direction) -> Option<Value> {
        Some(self.generate(self.find(route)?.result?, direction))
    }

    /// Services and queues can have different types of the same name. The last description counts.
    fn find(&self, route: &Route) -> Option<&'a Described> {
        self.described.iter().rfind(|Described { message, .. }| {
            *route == Route::new(message.kind, &message.name, &message.address(self.naming))
        })
    }

    fn generate(&mut self, generate: Generate, direction: Direction) -> Value {
        let generator = match direction {
            Direction::Send => &mut self.sent,
            Direction::Receive => &mut self.received,
        };
        let mut schema = generate(generator);
        generator.transforms_mut().for_each(|transform| transform.transform(&mut schema));
        schema.into()
    }

    /// Adds the named types. If the two schemas of any type differ, sent types that are also received end with `.sent`.
    pub(super) fn add_definitions(mut self, document: &mut Value) {
        let (sent, mut all) =
            (self.sent.take_definitions(true), self.received.take_definitions(true));
        let plain = |schema: &Value| {
            let mut schema = schema.clone();
            resolve(&mut schema, &str::to_owned);
            schema
        };
        let differs =
            |(name, schema)| all.get(name).is_some_and(|other| plain(other) != plain(schema));
        let renamed: Vec<_> = if sent.iter().any(differs) {
            sent.keys().filter(|name| all.contains_key(*name)).cloned().collect()
        } else {
            Vec::new()
        };
        let sent_name = |name: &str| {
            if renamed.iter().any(|it| it == name) {
                format!("{name}.sent")
            } else {
                name.to_owned()
            }
        };
        all.extend(sent.into_iter().map(|(name, schema)| (sent_name(&name), schema)));
        if !all.is_empty() {
            document["components"] = json!({ "schemas": all });
        }
        resolve(document, &sent_name);
    }
}

/// Points the references of both generators to the components of the document.
fn resolve(value: &mut Value, sent_name: &dyn Fn(&str) -> String) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| resolve(item, sent_name)),
        Value::Object(fields) => {
            if let Some(name) = definition(fields, sent_name) {
                fields.insert("$ref".to_owned(), format!("#/components/schemas/{name}").into());
            }
            fields.values_mut().for_each(|field| resolve(field, sent_name));
        }
        _ => {}
    }
}

fn definition(schema: &Map<String, Value>, sent_name: &dyn Fn(&str) -> String) -> Option<String> {
    match schema.get("$ref")?.as_str()?.rsplit_once('/')? {
        (SENT, name) => Some(sent_name(name)),
        (RECEIVED, name) => Some(name.to_owned()),
        _ => None,
    }
}
