use std::{collections::BTreeMap, sync::Arc};

use postrider_core::{
    Address, ConsumerOptions, Env, Envelope, PublisherExt, PublisherOptions, Queue, Transport,
};
use postrider_patterns::{
    Codec,
    routing::{Aggregator, Completion, Field, Route, Splitter, Value},
};
use postrider_transport_inmemory::{Broker, InMemory};
use proptest::{
    collection::vec,
    prelude::{Just, any, prop_oneof},
    strategy::Strategy,
    test_runner::{Config, TestRunner},
};
use tokio::{runtime::Builder, task::spawn_blocking};

use crate::support::{World, declare_queue, in_time, tests};

tests! {
    in_real_time:
        splitting_and_aggregating_restores_random_messages,
        random_bodies_do_not_change_when_they_are_encoded_again;
}

/// Checks a property for random input on a thread outside the runtime of the test.
async fn check<S>(strategy: S, test: impl Fn(S::Value) + Send + 'static)
where
    S: Strategy + Send + 'static,
{
    let config = Config { cases: 64, failure_persistence: None, ..Config::default() };
    let run = move || {
        let result = TestRunner::new(config).run(&strategy, |value| {
            test(value);
            Ok(())
        });
        result.unwrap_or_else(|error| panic!("{error}"));
    };
    spawn_blocking(run).await.unwrap();
}

fn codec() -> impl Strategy<Value = Codec> {
    prop_oneof![Just(Codec::Json), Just(Codec::MessagePack)]
}

async fn splitting_and_aggregating_restores_random_messages(_: &World) {
    let orders = vec(vec(any::<i64>(), 0..12), 1..8);
    let input = (any::<u64>(), orders, codec(), 0_usize..12, 0_usize..80);
    check(input, |(seed, orders, codec, duplicates, cut)| {
        let runtime = Builder::new_current_thread().enable_all().start_paused(true).build();
        runtime.unwrap().block_on(split_and_aggregate(seed, &orders, codec, duplicates, cut));
    })
    .await;
}

async fn random_bodies_do_not_change_when_they_are_encoded_again(_: &World) {
    check((any::<Vec<u8>>(), codec()), |(body, codec)| {
        if let Ok(value) = Codec::decode::<Value>(Some(codec.content_type()), &body) {
            let encoded = codec.encode(&value).unwrap();
            let decoded: Value = Codec::decode(Some(codec.content_type()), &encoded).unwrap();
            // NaN is not equal to itself.
            assert_eq!(format!("{decoded:?}"), format!("{value:?}"));
        }
    })
    .await;
}

/// Splits orders, and aggregates their parts in random order with duplicates and a connection loss.
async fn split_and_aggregate(
    seed: u64,
    orders: &[Vec<i64>],
    codec: Codec,
    duplicates: usize,
    cut: usize,
) {
    let broker = Broker::new(Env::simulated(seed));
    let transport: Arc<dyn Transport> = Arc::new(InMemory::connect_to(&broker).unwrap());
    let lossy = Arc::new(InMemory::connect_to(&broker).unwrap());
    for queue in ["lines", "whole"] {
        declare_queue(&*transport, Queue::durable(queue)).await;
    }
    let splitter = Splitter::list("orders", Field::body("lines"), Route::queue("lines"));
    let _splitter = splitter.start(&transport).await.unwrap();
    let publisher = transport.publisher(PublisherOptions::default()).await.unwrap();
    let publish = async |queue: &'static str, message| {
        publisher.publish(Envelope::new(Address::queue(queue), message)).await.unwrap();
    };
    let mut expected = BTreeMap::new();
    for (number, lines) in orders.iter().enumerate() {
        let order = crate::routing::message(
            codec,
            &number.to_string(),
            &BTreeMap::from([("lines", lines)]),
        );
        publish("orders", order).await;
        if !lines.is_empty() {
            expected.insert(number.to_string(), lines);
        }
    }
    let count = orders.iter().map(Vec::len).sum();
    let mut parts = crate::routing::take_many(&*transport, "lines", count).await;
    let random = |below: usize| (transport.env().random() % below as u64) as usize;
    for _ in 0..duplicates.min(count) {
        parts.push(parts[random(parts.len())].clone());
    }
    for index in (1..parts.len()).rev() {
        parts.swap(index, random(index + 1));
    }

    let connection: Arc<dyn Transport> = lossy.clone();
    let aggregator = Aggregator::new("parts", Completion::Parts, Route::queue("whole"));
    let aggregator = aggregator.start(&connection).await.unwrap();
    for (index, part) in parts.into_iter().enumerate() {
        if index == cut {
            lossy.drop_connection();
        }
        publish("parts", part).await;
    }
    let mut results = transport.consumer("whole", ConsumerOptions::default()).await.unwrap();
    let mut ids = BTreeMap::new();
    while ids.len() < expected.len() {
        let delivery = in_time(results.recv()).await.unwrap().unwrap();
        let message = delivery.message();
        let order = message.correlation_id.clone().unwrap().into_owned();
        let lines: Vec<i64> =
            Codec::decode(message.content_type.as_deref(), &message.body).unwrap();
        assert_eq!(*expected[&order], lines);
        // Duplicate results have the same ID.
        let id = message.message_id.clone().unwrap();
        assert_eq!(*ids.entry(order).or_insert(id.clone()), id);
        delivery.ack();
    }
    assert_eq!((aggregator.stats().incomplete, aggregator.stats().run.dead_lettered), (0, 0));
}
