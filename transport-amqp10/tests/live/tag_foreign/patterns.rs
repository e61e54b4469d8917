//! Patterns with `topology=provisioned`.

use std::{sync::Arc, time::Duration};

use postrider_core::{
    Binding, Error, ErrorKind, Exchange, HeaderValue, Queue, Topology, Transport,
};
use postrider_patterns::{
    CommandBus, Context, DeadLetters, Defaults, Event, EventBus, HandlerError, Naming, PartState,
    Registry, RetryPolicy, RpcClient, RpcServer, RunningService, Sagas, Service, ServiceHealth,
    Store, StreamReceiver, StreamSender, SubmitOptions, Subscription, Task, WorkQueue, Worker,
    headers,
    routing::{Condition, Route, Router},
    store::InMemoryStore,
};
use postrider_testkit::wait::eventually;
use serde::{Deserialize, Serialize};

use super::{TIMEOUT, connect, consumer, next, proton, provision, rabbitmq3, unique};

const PAUSE: Duration = Duration::from_millis(20);

#[derive(Serialize, Deserialize)]
struct Job {
    failures: u32,
}

impl Task for Job {
    const TYPE: &'static str = "job";
}

impl Event for Job {
    const TYPE: &'static str = "job";
}

async fn handle(job: Job, context: Context) -> Result<(), HandlerError> {
    if context.attempt() <= job.failures { Err(HandlerError::transient("not yet")) } else { Ok(()) }
}

/// The default, with short delays.
fn policy() -> RetryPolicy {
    RetryPolicy::default().with_delay(PAUSE, 1.0, PAUSE)
}

async fn provisioned(url: &str) -> (Arc<dyn Transport>, Naming) {
    let separator = if url.contains('?') { '&' } else { '?' };
    let transport: Arc<dyn Transport> =
        Arc::new(connect(&format!("{url}{separator}topology=provisioned")).await);
    let naming = Naming::default().prefixed(&unique("patterns"));
    (Defaults::new().naming(naming.clone()).on(&transport), naming)
}

fn queues(names: &[&str]) -> Topology {
    let queues = names.iter().map(|name| Queue::durable((*name).to_owned()));
    queues.fold(Topology::new(), Topology::queue)
}

async fn start_worker(transport: &Arc<dyn Transport>) -> Result<RunningService, Error> {
    let worker = Worker::new("job").retry(policy()).on(handle);
    Service::new("jobs", transport).worker(worker).start().await
}

async fn wait_for(service: &RunningService, is_expected: impl Fn(&ServiceHealth) -> bool) {
    eventually(|| service.monitor().health(), is_expected).await;
}

async fn assert_has_dead_letters(url: &str, queue: &str, count: usize) {
    let mut letters = consumer(&connect(url).await, queue).await;
    for _ in 0..count {
        let letter = next(&mut letters).await;
        assert_eq!(letter.message().headers.get(headers::ATTEMPTS), Some(&HeaderValue::Int(9)));
        assert_eq!(letter.info().attempt, 1, "checking the queue takes no messages");
        letter.ack();
    }
}

#[tokio::test]
async fn workers_retry_and_dead_letter_without_an_exchange() {
    for url in [rabbitmq3(), proton()] {
        let (transport, naming) = provisioned(&url).await;
        let queue = naming.task_queue("job");
        let dead = naming.dead_letter_queue(&queue);
        // Proton creates its queues on demand.
        let topology = if url == proton() { Topology::new() } else { queues(&[&queue, &dead]) };
        let operator = provision(&topology).await;
        let service = start_worker(&transport).await.unwrap();
        let tasks = WorkQueue::new(&transport).await.unwrap();
        for failures in [0, 8, 9, 9, 9] {
            tasks.submit(&Job { failures }).await.unwrap();
        }
        wait_for(&service, |it| {
            (it.parts[0].stats.acked, it.parts[0].stats.dead_lettered) == (2, 3)
        })
        .await;
        assert_has_dead_letters(&url, &dead, 3).await;
        service.stop().await;
        operator.remove(&topology).await.unwrap();
    }
}

#[tokio::test]
async fn workers_wait_for_a_deleted_dead_letter_queue() {
    let (transport, naming) = provisioned(&rabbitmq3()).await;
    let queue = naming.task_queue("job");
    let dead = naming.dead_letter_queue(&queue);
    let tasks = WorkQueue::new(&transport).await.unwrap();
    let error = tasks.submit(&Job { failures: 9 }).await.unwrap_err().to_string();
    assert!(error.contains(&queue) && !error.contains("topology="), "{error}");
    let operator = provision(&queues(&[&queue])).await;
    assert_eq!(start_worker(&transport).await.unwrap_err().kind(), ErrorKind::NotFound);

    operator.declare(&queues(&[&dead])).await.unwrap();
    let service = start_worker(&transport).await.unwrap();
    tasks.submit(&Job { failures: 9 }).await.unwrap();
    wait_for(&service, |health| health.parts[0].stats.dead_lettered == 1).await;
    operator.remove(&queues(&[&dead])).await.unwrap();
    tasks.submit(&Job { failures: 9 }).await.unwrap();
    wait_for(&service, |health| matches!(health.parts[0].state, PartState::Paused { .. })).await;
    assert_eq!(service.monitor().health().missing[0].entity, format!("queue '{dead}'"));

    operator.declare(&queues(&[&dead])).await.unwrap();
    wait_for(&service, ServiceHealth::is_ready).await;
    assert_has_dead_letters(&rabbitmq3(), &dead, 1).await;
    service.stop().await;
    operator.remove(&queues(&[&queue, &dead])).await.unwrap();
}

#[track_caller]
fn assert_refused<T>(outcome: Result<T, Error>, pattern: &str) {
    let Err(error) = outcome else { panic!("{pattern} has started") };
    assert_eq!(error.kind(), ErrorKind::Unsupported, "{error}");
    assert!(error.message().contains(pattern), "{error}");
}

#[tokio::test]
async fn other_patterns_name_what_they_need() {
    let transport = &provisioned(&proton()).await.0;
    let server = RpcServer::new("mail").method_named("ping", |(): (), _| async { Ok(()) });
    let router = Router::filter("inbox", Condition::Always, Route::queue("out"));
    let store: Arc<dyn Store> = Arc::new(InMemoryStore::new(transport.env().clone()));
    let bus = EventBus::new(transport).await.unwrap();
    let subscription = Subscription::durable("mail", "jobs").retry(RetryPolicy::never()).on(handle);
    assert_refused(bus.subscribe(subscription).await, "subscription needs bindings");
    assert_refused(router.start(transport).await, "routing needs bindings");
    assert_refused(server.start(transport).await, "RPC server");
    assert_refused(RpcClient::new(transport).await, "RPC client");
    assert_refused(CommandBus::new(transport).await, "RPC client");
    assert_refused(Sagas::new(transport, &store).accept_requests(true).start().await, "sagas");
    assert_refused(StreamSender::new(transport).await, "stream sender");
    assert_refused(StreamReceiver::new("files").start(transport).await, "stream receiver");
    assert_refused(Registry::new(transport).await, "discovery");
    assert_refused(DeadLetters::of(transport, "job").peek(1).await, "reading dead letters");
    let tasks = WorkQueue::new(transport).await.unwrap();
    let tracked = tasks.submit_tracked(&Job { failures: 0 }, SubmitOptions::default()).await;
    assert!(tracked.unwrap_err().to_string().contains("tracking a task"));
}

#[tokio::test]
async fn durable_subscriptions_work_with_trusted_bindings() {
    let (transport, naming) = provisioned(&format!("{}?bindings=trusted", rabbitmq3())).await;
    let queue = naming.durable_subscription_queue("mail", "jobs");
    let dead = naming.dead_letter_queue(&queue);
    let topology = queues(&[&queue, &dead])
        .exchange(Exchange::topic(naming.event_exchange()))
        .bind(Binding::queue(naming.event_exchange(), queue, "job"));
    let operator = provision(&topology).await;
    let bus = EventBus::new(&transport).await.unwrap();
    let durable = || Subscription::durable("mail", "jobs").retry(policy()).on(handle);
    assert_refused(bus.subscribe(durable().ordered_by_key(2)).await, "ordered");
    assert_refused(bus.subscribe(Subscription::ephemeral("live").on(handle)).await, "ephemeral");
    let running = bus.subscribe(durable()).await.unwrap();
    bus.publish(&Job { failures: 9 }).await.unwrap();
    assert_has_dead_letters(&rabbitmq3(), &dead, 1).await;
    running.stop(TIMEOUT).await;
    operator.remove(&topology).await.unwrap();
}
