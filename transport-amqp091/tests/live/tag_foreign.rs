//! RabbitMQ 3.10, which Debian 12 ships.

use std::{env, sync::Arc, time::Duration};

use postrider_core::{
    Address, Env, Envelope, ErrorKind, Message, PublisherExt, PublisherOptions, Queue, Topology,
    Transport,
};
use postrider_patterns::{
    Context, DeadLetterFilter, DeadLetters, Defaults, HandlerError, Naming, RedriveOptions,
    SubmitOptions, Task, WorkQueue, Worker,
};
use postrider_testkit::{rabbitmq::Management, wait::eventually_async};
use postrider_transport_amqp091::Amqp091;
use serde::{Deserialize, Serialize};
use serde_json::json;

const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Serialize, Deserialize)]
struct Job;

impl Task for Job {
    const TYPE: &'static str = "job";
}

fn variable(name: &str) -> String {
    env::var(name).unwrap_or_else(|_| panic!("{name} is not set; run scripts/brokers up --foreign"))
}

/// Returns a connection with names of its own, and the dead letters of its jobs.
async fn connect() -> (Arc<dyn Transport>, DeadLetters) {
    let transport = Amqp091::connect(&variable("POSTRIDER_AMQP_URL_310")).await.unwrap();
    let naming = Naming::default().prefixed(&format!("test-{}.", Env::system().new_id()));
    let queue = naming.task_queue(Job::QUEUE);
    let transport = Defaults::new().naming(naming).on(&(Arc::new(transport) as Arc<dyn Transport>));
    let dead_letters = DeadLetters::of(&transport, queue);
    (transport, dead_letters)
}

async fn wait_for_count(dead_letters: &DeadLetters, count: u64) {
    eventually_async(async || dead_letters.count().await.unwrap(), |found| *found == count).await;
}

fn failing_worker() -> Worker {
    Worker::new(Job::QUEUE)
        .on(|_: Job, _: Context| async { Err(HandlerError::invalid("no address")) })
}

#[tokio::test]
async fn listing_keeps_dead_letters() {
    let (transport, dead_letters) = connect().await;
    let _worker = failing_worker().start(&transport).await.unwrap();
    WorkQueue::new(&transport).await.unwrap().submit_all(&[Job, Job, Job]).await.unwrap();
    for _ in 0..3 {
        wait_for_count(&dead_letters, 3).await;
        assert_eq!(dead_letters.list(&DeadLetterFilter::all()).await.unwrap().len(), 3);
    }
}

#[tokio::test]
async fn workers_use_queues_with_a_negative_limit_but_readers_refuse_them() {
    let management = Management::new(&variable("POSTRIDER_AMQP_MANAGEMENT_URL_310"));
    let default_size = Naming::default().dead_letter_max_bytes();
    for size in [None, Some(default_size), Some(77_777)] {
        let (transport, dead_letters) = connect().await;
        let mut arguments = json!({ "x-queue-type": "quorum", "x-delivery-limit": -1 });
        if let Some(size) = size {
            arguments["x-max-length-bytes"] = size.into();
            arguments["x-overflow"] = "reject-publish".into();
        }
        management.declare_queue(dead_letters.queue(), arguments).await.unwrap();
        if size.is_none_or(|size| size == default_size) {
            failing_worker().start(&transport).await.unwrap().stop(TIMEOUT).await;
        }
        let publisher = transport.publisher(PublisherOptions::default()).await.unwrap();
        let address = Address::queue(dead_letters.queue().to_owned());
        publisher.publish(Envelope::new(address, Message::new("{}"))).await.unwrap();
        wait_for_count(&dead_letters, 1).await;

        let all = DeadLetterFilter::all();
        let listed = dead_letters.list(&all).await.unwrap_err();
        let redriven = dead_letters.redrive(&all, RedriveOptions::default()).await.unwrap_err();
        for error in [listed, redriven] {
            assert_eq!(error.kind(), ErrorKind::Unsupported, "{error}");
            assert!(error.to_string().contains("RabbitMQ 3"), "{error}");
        }
        assert_eq!(dead_letters.count().await.unwrap(), 1);
    }
}

#[tokio::test]
async fn refuses_priorities() {
    let queue = WorkQueue::new(&connect().await.0).await.unwrap();
    let error =
        queue.submit_with(&Job, SubmitOptions::default().with_priority(9)).await.unwrap_err();
    assert!(error.to_string().contains("no priorities"), "{error}");
}

#[tokio::test]
async fn queues_of_rabbitmq_3_are_accepted_after_an_upgrade_of_the_broker() {
    let management = Management::new(&variable("POSTRIDER_AMQP_MANAGEMENT_URL"));
    let transport = Amqp091::connect(&variable("POSTRIDER_AMQP_URL")).await.unwrap();
    let queue = Queue::durable(format!("test-{}", Env::system().new_id()));
    let arguments = json!({ "x-queue-type": "quorum", "x-delivery-limit": i32::MAX });
    management.declare_queue(&queue.name, arguments).await.unwrap();
    let limited = Topology::new().queue(queue.clone());
    assert_eq!(transport.declare(&limited).await.unwrap_err().kind(), ErrorKind::Mismatch);
    transport.declare(&Topology::new().queue(queue.without_delivery_limit())).await.unwrap();
    transport.remove(&limited).await.unwrap();
}
