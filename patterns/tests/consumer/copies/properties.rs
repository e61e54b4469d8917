//! Random messages look the same after random retries, dead letters and redrives.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use postrider_core::{
    Address, Binding, ConsumerOptions, Envelope, Exchange, Message, Queue, Topology, Transport,
};
use postrider_patterns::{
    Context, DeadLetterFilter, DeadLetters, HandlerError, Middleware, Next, Subscription, headers,
    message::{dead_letter_route, dead_letter_topology},
    routing::{Field, InputQueues, Otherwise, Route, Router, Splitter},
};

use super::{random::Random, redrive, wait_for_count};
use crate::support::{
    Job, Log, Patterns, TIMEOUT, World, declare_queue, eventually, in_time, publish, sorted, tests,
    three_attempts, wait_for_dead_letters,
};

tests! {
    any_broker:
        consumers_see_the_original_after_any_settlements,
        subscriptions_see_the_original,
        ordered_subscriptions_see_the_original,
        workers_see_the_original,
        routers_see_and_forward_the_original,
        splitters_see_the_original;
}

const MESSAGES: usize = 16;

fn number(message: &Message) -> usize {
    message.message_id.as_deref().unwrap().parse().unwrap()
}

/// Copies have no time to live, and RabbitMQ sorts headers.
fn comparable(message: &Message) -> Message {
    let mut headers: Vec<_> =
        message.headers.iter().map(|(name, value)| (name.to_owned(), value.clone())).collect();
    headers.sort_by(|one, other| one.0.cmp(&other.0));
    let mut message = message.clone();
    message.headers = headers.into_iter().collect();
    message.ttl = None;
    message
}

#[track_caller]
fn assert_original(seen: &Envelope, sent: &[Envelope]) {
    let sent = &sent[number(&seen.message)];
    assert_eq!(seen.address, sent.address);
    assert_eq!(comparable(&seen.message), comparable(&sent.message));
}

/// Publishes random messages that reach `queue`, most of them through an exchange.
async fn send(
    world: &World,
    transport: &dyn Transport,
    queue: &str,
    random: &Random,
) -> Vec<Envelope> {
    let exchange = world.name("source");
    let topology = Topology::new()
        .exchange(Exchange::fanout(exchange.clone()))
        .bind(Binding::queue(exchange.clone(), queue.to_owned(), ""));
    transport.declare(&topology).await.unwrap();
    let mut sent = Vec::new();
    for number in 0..MESSAGES {
        let address = match random.below(6) {
            0 => Address::queue(queue.to_owned()),
            1 => Address::exchange(exchange.clone(), ""),
            _ => Address::exchange(exchange.clone(), random.text(40)),
        };
        let message = random.message(number, transport.capabilities());
        publish(transport, address.clone(), message.clone()).await;
        sent.push(Envelope::new(address, message));
    }
    sent
}

/// Replaces the dead letters with those that are read from their JSON.
async fn export_and_import(letters: &DeadLetters, count: u64) {
    let exported = wait_for_dead_letters(letters, count).await;
    wait_for_count(letters, count).await;
    assert_eq!(letters.discard(&DeadLetterFilter::all()).await.unwrap().done, count);
    for dead in exported {
        let json = serde_json::to_string(&dead).unwrap();
        letters.import(&serde_json::from_str(&json).unwrap()).await.unwrap();
    }
}

/// Here the broker creates the dead letters, also those of copies.
async fn consumers_see_the_original_after_any_settlements(world: &World) {
    let (transport, random) = (world.transport().await, Random::new());
    let (naming, queue) = (world.naming(), world.name("orders"));
    let orders = Queue::durable(queue.clone()).with_dead_letter(dead_letter_route(&naming, &queue));
    transport.declare(&dead_letter_topology(&naming, &queue).queue(orders)).await.unwrap();
    let letters = world.dead_letters(&transport, &queue);
    let sent = send(world, &*transport, &queue, &random).await;
    let options = ConsumerOptions::default().with_prefetch(100);
    let mut consumer = transport.consumer(&queue, options).await.unwrap();
    let mut receive_all = async || {
        let mut deliveries = Vec::new();
        for _ in 0..MESSAGES {
            let delivery = in_time(consumer.recv()).await.unwrap().unwrap();
            assert_original(delivery.envelope(), &sent);
            deliveries.push(delivery);
        }
        deliveries.sort_by_key(|delivery| number(delivery.message()));
        deliveries
    };
    for round in 0..5 {
        let mut rejected = 0;
        for delivery in receive_all().await {
            match random.below(6) {
                0 => delivery.release(),
                1 => delivery.retry(Duration::ZERO),
                2 | 3 => delivery.retry(Duration::from_millis(20)),
                _ => {
                    delivery.reject("invalid");
                    rejected += 1;
                }
            }
        }
        if round % 2 == 1 {
            export_and_import(&letters, rejected).await;
        }
        redrive(&letters, rejected).await;
    }
    receive_all().await.into_iter().for_each(|delivery| delivery.ack());
}

/// Records each attempt, and fails it until the service is repaired.
#[derive(Debug, Default)]
struct Observer {
    seen: Log<Envelope>,
    handled: Log<usize>,
    is_repaired: AtomicBool,
}

#[async_trait]
impl Middleware for Observer {
    async fn handle(&self, context: &Context, next: Next<'_>) -> Result<(), HandlerError> {
        let number = number(context.message());
        self.seen.push(Envelope::new(context.address().clone(), context.message().clone()));
        if !self.is_repaired.load(Ordering::SeqCst) {
            return Err(match number % 3 {
                0 => HandlerError::invalid("a bug"),
                _ => HandlerError::transient("busy"),
            });
        }
        next.run(context).await?;
        self.handled.push(number);
        Ok(())
    }
}

impl Observer {
    /// Sends messages through retries, dead letters and a redrive, and returns them.
    async fn check(
        &self,
        world: &World,
        transport: &Arc<dyn Transport>,
        queue: &str,
    ) -> Vec<Envelope> {
        let (random, letters) = (Random::new(), world.dead_letters(transport, queue));
        let sent = send(world, &**transport, queue, &random).await;
        for dead in wait_for_dead_letters(&letters, MESSAGES as u64).await {
            assert_original(&Envelope::new(dead.origin_address().unwrap(), dead.original()), &sent);
        }
        self.is_repaired.store(true, Ordering::SeqCst);
        redrive(&letters, MESSAGES as u64).await;
        let all = sorted(0..MESSAGES);
        eventually(|| sorted(self.handled.items()), |handled| *handled == all).await;
        self.seen.items().iter().for_each(|seen| assert_original(seen, &sent));
        sent
    }
}

fn subscription(observer: &Arc<Observer>) -> Subscription {
    Subscription::durable("billing", "orders")
        .unordered()
        .retry(three_attempts())
        .with(Arc::clone(observer))
        .on_pattern("#", async |_, _| Ok(()))
}

async fn subscriptions_see_the_original(world: &World) {
    let (transport, observer) = (world.transport().await, Arc::default());
    let running = world.bus(&transport).await.subscribe(subscription(&observer)).await.unwrap();
    observer.check(world, &transport, running.queue()).await;
    running.stop(TIMEOUT).await;
}

async fn ordered_subscriptions_see_the_original(world: &World) {
    let (transport, observer) = (world.transport().await, Arc::default());
    let ordered = subscription(&observer).ordered_by_key(1);
    let running = world.bus(&transport).await.subscribe(ordered).await.unwrap();
    let queue = world.naming().durable_subscription_queue("billing", "orders");
    observer.check(world, &transport, &world.naming().partition_queue(&queue, 0)).await;
    running.stop(TIMEOUT).await;
}

async fn workers_see_the_original(world: &World) {
    let (transport, observer) = (world.transport().await, Arc::<Observer>::default());
    let worker = world.worker().with(Arc::clone(&observer)).on(async |_: Job, _| Ok(()));
    let running = worker.start(&transport).await.unwrap();
    observer.check(world, &transport, &world.job_queue()).await;
    running.stop(TIMEOUT).await;
}

async fn routers_see_and_forward_the_original(world: &World) {
    let (transport, observer) = (world.transport().await, Arc::<Observer>::default());
    let [input, output, tap] = ["input", "output", "tap"].map(|name| world.name(name));
    declare_queue(&*transport, Queue::classic(output.clone())).await;
    declare_queue(&*transport, Queue::classic(tap.clone())).await;
    let router = Router::new(InputQueues::queue(&input).retry(three_attempts()))
        .with(Arc::clone(&observer))
        .tap(Address::queue(tap.clone()))
        .otherwise(Otherwise::Send(vec![Route::queue(&output)]));
    let flow = router.start(&transport).await.unwrap();
    let sent = observer.check(world, &transport, &input).await;
    for queue in [output, tap] {
        let mut consumer = transport.consumer(&queue, ConsumerOptions::default()).await.unwrap();
        for _ in 0..MESSAGES {
            let delivery = in_time(consumer.recv()).await.unwrap().unwrap();
            let mut copy = comparable(delivery.message());
            copy.headers.remove(headers::HOPS);
            assert_eq!(copy, comparable(&sent[number(&copy)].message));
            delivery.ack();
        }
    }
    flow.stop(TIMEOUT).await;
}

async fn splitters_see_the_original(world: &World) {
    let (transport, observer) = (world.transport().await, Arc::<Observer>::default());
    let [input, output] = ["input", "output"].map(|name| world.name(name));
    declare_queue(&*transport, Queue::classic(output.clone())).await;
    let queues = InputQueues::queue(&input).retry(three_attempts());
    let splitter = Splitter::list(queues, Field::body("data"), Route::queue(output));
    let flow = splitter.with(Arc::clone(&observer)).start(&transport).await.unwrap();
    observer.check(world, &transport, &input).await;
    flow.stop(TIMEOUT).await;
}
