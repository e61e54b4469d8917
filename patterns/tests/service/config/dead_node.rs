//! A node of the cluster is down, with the classic queue or the lock of a setting.

use std::sync::Arc;

use postrider_core::{
    Address, Binding, ConsumerOptions, Exchange, Overflow, Queue, Topology, Transport,
};
use postrider_patterns::config::ConfigError;
use tokio::time::{sleep, timeout};

use super::{
    broadcast, current, pricing, replicated_queue, retained_queue, start, start_publisher,
    value_message, wait_for_value,
};
use crate::support::{SECOND, TestTransport, World, declare_queue, int, publish, take, tests};

tests! {
    any_broker:
        copies_a_value_of_the_last_release_to_the_replicated_queue;
    in_memory:
        instances_start_and_values_are_published_without_the_classic_queue,
        publishing_fails_while_only_the_dead_node_knows_the_version,
        a_value_is_published_if_the_node_dies_after_the_read,
        publishers_take_turns_beside_a_stranded_lock,
        passes_an_unbound_lock_whose_declaration_gets_no_answer,
        a_dead_reader_does_not_fail_publishing;
}

const KEY: &str = "value.orders.pricing";
const VERSION: &str = "postrider-config-version";

/// Rejects every message, as a queue on a dead node.
fn dead(queue: String) -> Queue {
    Queue::exclusive(queue).with_max_length(0).with_overflow(Overflow::RejectPublish)
}

fn dead_reader(world: &World) -> Topology {
    let binding = Binding::queue(world.naming().config_exchange(), "dead", KEY);
    Topology::new().queue(dead("dead".to_owned())).bind(binding)
}

fn classic_binding(world: &World) -> Topology {
    Topology::new().bind(Binding::queue(
        world.naming().config_exchange(),
        retained_queue(world),
        KEY,
    ))
}

/// Retains version 7 without a replicated queue.
async fn retain_in_classic_queue(world: &World, transport: &dyn Transport) {
    let topology =
        Topology::new().exchange(Exchange::direct(world.naming().config_exchange())).queue(
            Queue::classic(retained_queue(world))
                .with_max_length(1)
                .with_overflow(Overflow::DropHead),
        );
    transport.declare(&topology.and(classic_binding(world))).await.unwrap();
    broadcast(world, transport, KEY, value_message(7, r#"{"discount":70}"#)).await;
}

async fn kill_node(world: &World, test: &TestTransport) {
    test.remove(&classic_binding(world)).await.unwrap();
    test.declare(&dead_reader(world)).await.unwrap();
    test.freeze(Some(&retained_queue(world)));
}

async fn restart_node(world: &World, test: &TestTransport) {
    test.freeze(None);
    test.remove(&dead_reader(world)).await.unwrap();
    test.declare(&classic_binding(world)).await.unwrap();
}

async fn copies_a_value_of_the_last_release_to_the_replicated_queue(world: &World) {
    let transport = world.transport().await;
    retain_in_classic_queue(world, &*transport).await;
    let config = start(&transport, "a").await;
    wait_for_value(&config, 7, 70).await;
    let queue = replicated_queue(world);
    crate::wait_for_queue(&transport, &queue, |ready, _| ready == 1).await;
    let copy = take(&*transport, &queue).await;
    assert_eq!((int(&copy, VERSION), copy.message_id.as_deref()), (Some(7), Some("value-7")));
    assert_eq!(config.stats().applied, 1);
}

async fn instances_start_and_values_are_published_without_the_classic_queue(world: &World) {
    let test = TestTransport::new(world.transport().await);
    let transport: Arc<dyn Transport> = test.clone();
    start_publisher(&transport).await.publish(&pricing(10)).await.unwrap();
    kill_node(world, &test).await;

    let config = timeout(3 * SECOND, start(&transport, "a")).await.unwrap();
    assert_eq!(current(&config), Some((1, 10)));
    let publishing = async { start_publisher(&transport).await.publish_if(&pricing(20), 1).await };
    assert_eq!(timeout(3 * SECOND, publishing).await.unwrap().unwrap(), 2);
    wait_for_value(&config, 2, 20).await;
    assert_eq!(current(&start(&transport, "b").await), Some((2, 20)));

    // The classic queue catches up after its node returns.
    restart_node(world, &test).await;
    sleep(70 * SECOND).await;
    assert_eq!(int(&take(&*transport, &retained_queue(world)).await, VERSION), Some(2));
}

async fn publishing_fails_while_only_the_dead_node_knows_the_version(world: &World) {
    let test = TestTransport::new(world.transport().await);
    let transport: Arc<dyn Transport> = test.clone();
    retain_in_classic_queue(world, &*transport).await;
    kill_node(world, &test).await;
    let config = timeout(10 * SECOND, start(&transport, "a")).await.unwrap();
    assert_eq!(current(&config), None);
    let publisher = start_publisher(&transport).await;
    let error = publisher.publish(&pricing(10)).await.unwrap_err();
    assert!(matches!(&error, ConfigError::Transport(error) if error.is_retryable()), "{error}");

    restart_node(world, &test).await;
    wait_for_value(&config, 7, 70).await;
    assert_eq!(publisher.publish(&pricing(10)).await.unwrap(), 8);
}

async fn a_value_is_published_if_the_node_dies_after_the_read(world: &World) {
    let test = TestTransport::new(world.transport().await);
    let transport: Arc<dyn Transport> = test.clone();
    let (publisher, value) = (start_publisher(&transport).await, pricing(20));
    publisher.publish(&pricing(10)).await.unwrap();
    // The publisher reads the classic queue, and then waits for the value of the other.
    let options = ConsumerOptions::default();
    let mut reader = transport.consumer(&replicated_queue(world), options).await.unwrap();
    let held = reader.recv().await.unwrap().unwrap();
    let dying = async {
        sleep(SECOND / 2).await;
        kill_node(world, &test).await;
        drop(reader);
        held.release();
    };
    let (published, ()) = tokio::join!(timeout(10 * SECOND, publisher.publish(&value)), dying);
    assert_eq!(published.unwrap().unwrap(), 2);
    assert_eq!(current(&start(&transport, "a").await), Some((2, 20)));
}

async fn publishers_take_turns_beside_a_stranded_lock(world: &World) {
    let (one, other, node) =
        (world.transport().await, world.transport().await, world.transport().await);
    let (first, second) = (start_publisher(&one).await, start_publisher(&other).await);
    let lock = world.naming().config_instance_queue("lock", "orders.pricing");
    declare_queue(&*node, dead(lock)).await;
    let (left, right) = (pricing(1), pricing(2));
    let both = async { tokio::join!(first.publish(&left), second.publish(&right)) };
    let versions = timeout(10 * SECOND, both).await.unwrap();
    assert!(matches!(versions, (Ok(1), Ok(2)) | (Ok(2), Ok(1))), "{versions:?}");
}

/// As over AMQP 1.0, if the node has failed between declaring the lock and binding it.
async fn passes_an_unbound_lock_whose_declaration_gets_no_answer(world: &World) {
    let (test, node) = (TestTransport::new(world.transport().await), world.transport().await);
    let transport: Arc<dyn Transport> = test.clone();
    let publisher = start_publisher(&transport).await;
    let lock = world.naming().config_instance_queue("lock", "orders.pricing");
    test.freeze(Some(&lock));
    declare_queue(&*node, dead(lock)).await;
    assert_eq!(timeout(5 * SECOND, publisher.publish(&pricing(1))).await.unwrap().unwrap(), 1);
}

async fn a_dead_reader_does_not_fail_publishing(world: &World) {
    let transport = world.transport().await;
    let (publisher, config) = (start_publisher(&transport).await, start(&transport, "a").await);
    transport.declare(&dead_reader(world)).await.unwrap();
    assert_eq!(publisher.publish(&pricing(10)).await.unwrap(), 1);
    wait_for_value(&config, 1, 10).await;
    // An older value in one queue does not count.
    let old = value_message(1, r#"{"discount":10}"#);
    assert_eq!(publisher.publish(&pricing(20)).await.unwrap(), 2);
    publish(&*transport, Address::queue(replicated_queue(world)), old).await;
    assert_eq!(current(&start(&transport, "b").await), Some((2, 20)));
}
