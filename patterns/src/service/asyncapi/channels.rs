//! The channels of a document: queues, and routing keys of exchanges.

use std::collections::BTreeMap;

use postrider_core::Topology;
use serde_json::{Map, Value, json};

use crate::{
    message::{Naming, Route},
    telemetry::without_ids,
};

pub(super) const BINDING_VERSION: &str = "0.3.0";

pub(super) struct Channels<'a> {
    topology: &'a Topology,
    naming: &'a Naming,
    virtual_host: &'a str,
    /// Without their messages, so that equal channels are found.
    channels: Map<String, Value>,
    messages: BTreeMap<String, Map<String, Value>>,
}

impl<'a> Channels<'a> {
    pub(super) fn new(topology: &'a Topology, naming: &'a Naming, virtual_host: &'a str) -> Self {
        Self { topology, naming, virtual_host, channels: Map::new(), messages: BTreeMap::new() }
    }

    /// Returns the ID of the channel of a route.
    pub(super) fn of(&mut self, route: &Route) -> String {
        let key = without_ids(&route.address);
        let (mut channel, mut binding) =
            (address(&key, route.exchange.is_some()), self.binding(route));
        binding["bindingVersion"] = BINDING_VERSION.into();
        channel["bindings"] = json!({ "amqp": binding });
        let name = match &route.exchange {
            Some(exchange) => format!("{}.{key}", without_ids(exchange)),
            None => key.into_owned(),
        };
        insert(&mut self.channels, &name, channel)
    }

    pub(super) fn of_replies(&mut self) -> String {
        let description = "The queue in the property `reply_to` of the request.";
        insert(
            &mut self.channels,
            "replies",
            json!({ "address": null, "description": description }),
        )
    }

    /// Has only the options that the service knows. Those of others' queues and exchanges can be anything.
    fn binding(&self, route: &Route) -> Value {
        let name = route.exchange.as_ref().unwrap_or(&route.address);
        let mut target = json!({ "name": without_ids(name), "vhost": self.virtual_host });
        if route.exchange.is_none() {
            if let Some(queue) = self.topology.queues.iter().find(|it| it.name == *name) {
                target["durable"] = queue.durable.into();
                target["exclusive"] = queue.exclusive.into();
                target["autoDelete"] = queue.auto_delete.into();
            }
            return json!({ "is": "queue", "queue": target });
        }
        let naming = self.naming;
        let buses = [
            naming.event_exchange(),
            naming.event_store_exchange(),
            naming.command_exchange(),
            naming.query_exchange(),
        ];
        if let Some(exchange) = self.topology.exchanges.iter().find(|it| it.name == *name) {
            target["type"] = exchange.kind.to_string().into();
            target["durable"] = exchange.durable.into();
            target["autoDelete"] = exchange.auto_delete.into();
        } else if buses.contains(name) {
            target["type"] = "topic".into();
            target["durable"] = true.into();
            target["autoDelete"] = false.into();
        }
        json!({ "is": "routingKey", "exchange": target })
    }

    /// Adds messages to a channel, and returns the references to all of these.
    pub(super) fn with_messages(
        &mut self,
        channel: &str,
        name: &str,
        messages: Vec<Value>,
    ) -> Value {
        let known = self.messages.entry(channel.to_owned()).or_default();
        let reference = |message: Value| {
            let id = message["name"].as_str().unwrap_or(name).to_owned();
            let id = insert(known, &id, message);
            json!({ "$ref": format!("#/channels/{channel}/messages/{id}") })
        };
        let messages: Vec<_> = messages.into_iter().map(reference).collect();
        json!({ "channel": { "$ref": format!("#/channels/{channel}") }, "messages": messages })
    }

    pub(super) fn into_json(self) -> Value {
        let mut channels = Value::Object(self.channels);
        for (channel, messages) in self.messages {
            channels[channel]["messages"] = messages.into();
        }
        channels
    }
}

/// AsyncAPI has no wildcards, so those of a routing key become parameters.
fn address(key: &str, has_wildcards: bool) -> Value {
    let mut parameters = Map::new();
    if key.contains("{id}") {
        parameters.insert("id".to_owned(), json!({ "description": "A UUID." }));
    }
    let word = |(index, word): (usize, &str)| {
        let (name, description) = match word {
            "*" if has_wildcards => ("word", "One word: `*` in the binding."),
            "#" if has_wildcards => ("words", "Any number of words: `#` in the binding."),
            _ => return word.to_owned(),
        };
        let name = format!("{name}{}", index + 1);
        parameters.insert(name.clone(), json!({ "description": description }));
        format!("{{{name}}}")
    };
    let words: Vec<_> = key.split('.').enumerate().map(word).collect();
    let mut channel = json!({ "address": words.join(".") });
    if !parameters.is_empty() {
        channel["parameters"] = parameters.into();
    }
    channel
}

/// Adds a value unless it is there, and returns its key. Keys have only characters that references need not escape.
pub(super) fn insert(map: &mut Map<String, Value>, name: &str, value: Value) -> String {
    let name = name.replace(|c: char| !c.is_ascii_alphanumeric() && !"._-".contains(c), "_");
    let (mut key, mut number) = (name.clone(), 1);
    while map.get(&key).is_some_and(|other| *other != value) {
        number += 1;
        key = format!("{name}_{number}");
    }
    map.insert(key.clone(), value);
    key
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn different_values_never_share_a_key() {
        let mut map = Map::new();
        let keys = [("a/ü", 1), ("a~#", 2), ("a/ü", 1), ("a___2", 3), ("a__", 2)]
            .map(|(name, value)| insert(&mut map, name, value.into()));
        assert_eq!(keys, ["a__", "a___2", "a__", "a___2_2", "a___2"]);
    }

    #[test]
    fn wildcards_of_routing_keys_are_parameters() {
        let channel = address("*.order.#", true);
        assert_eq!(channel["address"], "{word1}.order.{words3}");
        assert_eq!(
            channel["parameters"].as_object().unwrap().keys().collect::<Vec<_>>(),
            ["word1", "words3"]
        );
        assert_eq!(address("a.*", false), json!({ "address": "a.*" }));
    }
}
