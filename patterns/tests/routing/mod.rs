//! Routers, splitters and aggregators.

mod aggregator;
mod bodies;
mod connection_loss;
mod consumer_timeout;
mod control;
mod destinations;
mod parts;
mod random;
mod rules;
mod splitter;

use postrider_core::{Address, ConsumerOptions, Message, Queue, Transport};
use postrider_patterns::{
    Codec, headers,
    routing::{Aggregator, Completion, Flow, InputQueues, Route},
};
use serde::Serialize;
use serde_json::Value;

use crate::support::{
    self, TIMEOUT, Test, World, declare_queue, in_time, publish, ready, text, three_attempts,
};

/// Queues by their short names.
trait Queues {
    fn input(&self, name: &str) -> InputQueues;
    fn to(&self, name: &str) -> Route;
    async fn declare(&self, transport: &dyn Transport, name: &str);
    async fn put(&self, transport: &dyn Transport, name: &str, message: Message);
    async fn take_many(&self, transport: &dyn Transport, name: &str, count: usize) -> Vec<Message>;
    async fn dead_letter(&self, transport: &dyn Transport, name: &str) -> Message;
    async fn ready(&self, transport: &dyn Transport, name: &str) -> u64;

    async fn take(&self, transport: &dyn Transport, name: &str) -> Message {
        self.take_many(transport, name, 1).await.remove(0)
    }
}

impl Queues for World {
    fn input(&self, name: &str) -> InputQueues {
        InputQueues::queue(self.name(name)).retry(three_attempts())
    }

    fn to(&self, name: &str) -> Route {
        Route::queue(self.name(name))
    }

    async fn declare(&self, transport: &dyn Transport, name: &str) {
        declare_queue(transport, Queue::durable(self.name(name))).await;
    }

    async fn put(&self, transport: &dyn Transport, name: &str, message: Message) {
        publish(transport, Address::queue(self.name(name)), message).await;
    }

    async fn take_many(&self, transport: &dyn Transport, name: &str, count: usize) -> Vec<Message> {
        take_many(transport, &self.name(name), count).await
    }

    async fn dead_letter(&self, transport: &dyn Transport, name: &str) -> Message {
        let queue = self.naming().dead_letter_queue(&self.name(name));
        take_many(transport, &queue, 1).await.remove(0)
    }

    async fn ready(&self, transport: &dyn Transport, name: &str) -> u64 {
        ready(transport, &self.name(name)).await
    }
}

async fn take_many(transport: &dyn Transport, queue: &str, count: usize) -> Vec<Message> {
    let options = ConsumerOptions::default().with_prefetch(1);
    let mut consumer = transport.consumer(queue, options).await.unwrap();
    let mut messages = Vec::new();
    while messages.len() < count {
        let delivery = in_time(consumer.recv()).await.unwrap().unwrap();
        messages.push(delivery.message().clone());
        delivery.ack();
    }
    messages
}

fn message<T: Serialize>(codec: Codec, id: &str, body: &T) -> Message {
    let message = Message::new(codec.encode(body).unwrap());
    message.with_content_type(codec.content_type()).with_message_id(id.to_owned())
}

fn json(id: &str, body: &str) -> Message {
    let message = Message::new(body.to_owned()).with_content_type("application/json");
    message.with_message_id(id.to_owned())
}

/// A part as a splitter publishes it.
fn part(of: &str, number: i64, count: i64) -> Message {
    json(&format!("{of}/{number}"), &number.to_string())
        .with_header(headers::PART_OF, of.to_owned())
        .with_header(headers::PART, number)
        .with_header(headers::PARTS, count)
}

/// Aggregates the parts in the queue "parts" to the queue "whole".
fn aggregator(world: &World) -> Aggregator {
    Aggregator::new(world.input("parts"), Completion::Parts, world.to("whole"))
}

fn id(message: &Message) -> &str {
    message.message_id.as_deref().unwrap()
}

fn ids(messages: &[Message]) -> Vec<&str> {
    support::sorted(messages.iter().map(id))
}

fn code(dead: &Message) -> &str {
    text(dead, headers::ERROR_CODE).unwrap_or("none")
}

fn value(message: &Message) -> Value {
    Codec::decode(message.content_type.as_deref(), &message.body).unwrap()
}

async fn stop(flow: Flow) {
    let report = in_time(flow.stop(TIMEOUT)).await;
    assert_eq!((report.released, report.still_running), (0, 0));
}

pub(crate) const MODULES: &[&[Test]] = &[
    rules::TESTS,
    destinations::TESTS,
    bodies::TESTS,
    control::TESTS,
    splitter::TESTS,
    aggregator::TESTS,
    parts::TESTS,
    connection_loss::TESTS,
    consumer_timeout::TESTS,
    random::TESTS,
];
