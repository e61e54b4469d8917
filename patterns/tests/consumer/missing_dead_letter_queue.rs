//! Dead-letter queues, exchanges and bindings that are deleted while they are needed.

use std::{sync::Arc, time::Duration};

use postrider_core::{
    Address, DeadLetter, Envelope, ErrorKind, Message, Overflow, PublisherExt, PublisherOptions,
    Queue, QueueKind, Topology, Transport,
};
use postrider_patterns::{
    DeadReason, RpcServer, RunningService, Sagas, Service, Store, SubmitOptions, Subscription,
    Worker, dead_letter_topology,
    routing::{Condition, Route, Router},
    store::InMemoryStore,
};
use tokio::time::sleep;

use crate::support::{
    Created, HOUR, Job, Patterns, SECOND, TIMEOUT, TestTransport, World, declare_queue, eventually,
    ready, remove_queue, take, tests, until_ok, wait_for_dead_letters,
};

tests! {
    any_broker:
        restores_the_queue_the_exchange_and_the_binding,
        at_least_once_does_not_change_an_existing_queue;
    in_memory:
        all_patterns_report_and_restore_their_queues_until_they_stop,
        all_patterns_dead_letter_at_least_once,
        expired_tasks_wait_for_their_dead_letter_queue,
        kept_dead_letters_wait_for_space_and_count_toward_the_length,
        at_least_once_is_refused_where_it_would_have_no_effect;
}

fn worker() -> Worker {
    Worker::new("job").on(|_: Job, _| async { Ok(()) })
}

/// A service declares the queues of its subscriptions twice.
fn declared_queues(recording: &TestTransport) -> Vec<Queue> {
    let mut queues = recording.declared().queues;
    queues.sort_by(|a, b| a.name.cmp(&b.name));
    queues.dedup();
    queues
}

async fn start_all_patterns(world: &World, transport: &Arc<dyn Transport>) -> RunningService {
    let store: Arc<dyn Store> = Arc::new(InMemoryStore::new(transport.env().clone()));
    let sagas = Sagas::new(transport, &store).accept_requests(true).start().await.unwrap();
    let bus = world.bus(transport).await;
    let handling = |subscription: Subscription| subscription.on(|_: Created, _| async { Ok(()) });
    let service = Service::new("mail", transport)
        .worker(worker())
        .rpc(RpcServer::new("mail").method_named("ping", |(): (), _| async { Ok(()) }))
        .subscription(&bus, handling(Subscription::durable("mail", "all").unordered()))
        .subscription(&bus, handling(Subscription::durable("mail", "ordered").ordered_by_key(2)))
        .subscription(&bus, handling(Subscription::ephemeral("live")))
        .router(Router::filter("inbox", Condition::Always, Route::queue("job")))
        .sagas(&sagas);
    service.start().await.unwrap()
}

async fn restores_the_queue_the_exchange_and_the_binding(world: &World) {
    let operator = world.transport().await;
    let transport = world.defaults().dead_letter_check_interval(SECOND / 5).on(&operator);
    let running = Service::new("mail", &transport).worker(worker()).start().await.unwrap();
    let Topology { exchanges, queues, bindings } =
        dead_letter_topology(&world.naming(), &world.job_queue());
    let (exchange, queue) = (exchanges[0].name.clone(), queues[0].name.clone());
    let letter =
        Envelope::new(Address::exchange(exchange.clone(), queue.clone()), Message::new(""));
    let publisher = operator.publisher(PublisherOptions::default()).await.unwrap();
    for (deleted, entity) in [
        (Topology { queues, ..Topology::new() }, Some(format!("queue '{queue}'"))),
        (Topology { exchanges, ..Topology::new() }, Some(format!("exchange '{exchange}'"))),
        (Topology { bindings, ..Topology::new() }, None),
    ] {
        operator.remove(&deleted).await.unwrap();
        eventually(
            || running.monitor().health(),
            |health| health.is_ready() && entity.iter().all(|it| health.vanished.contains(it)),
        )
        .await;
        until_ok(TIMEOUT, async || publisher.publish(letter.clone()).await).await;
    }
    running.stop().await;
}

async fn all_patterns_report_and_restore_their_queues_until_they_stop(world: &World) {
    let recording = TestTransport::new(world.transport().await);
    let transport: Arc<dyn Transport> = recording.clone();
    let running = start_all_patterns(world, &transport).await;
    sleep(100 * SECOND).await;
    assert!(running.monitor().health().vanished.is_empty());
    let mut dead = Topology { queues: declared_queues(&recording), ..Topology::new() };
    dead.queues.retain(|queue| queue.name.starts_with("dead_letter_"));
    assert_eq!(dead.queues.len(), 8);

    transport.remove(&dead).await.unwrap();
    sleep(31 * SECOND).await;
    assert!(transport.plan(&dead).await.unwrap().is_up_to_date());
    let health = running.monitor().health();
    assert!(health.is_ready() && health.vanished.len() == 8, "{health:?}");

    running.stop().await;
    transport.remove(&dead).await.unwrap();
    sleep(HOUR).await;
    for queue in &dead.queues {
        assert_eq!(transport.queue_info(&queue.name).await.unwrap(), None, "{}", queue.name);
    }
}

async fn all_patterns_dead_letter_at_least_once(world: &World) {
    let recording = TestTransport::new(world.transport().await);
    let transport: Arc<dyn Transport> = recording.clone();
    let _running = start_all_patterns(world, &transport).await;
    let mut queues = declared_queues(&recording);
    queues.retain(|it| it.kind == QueueKind::Quorum && it.dead_letter.is_some());
    assert_eq!(queues.len(), 6);
    assert!(queues.iter().all(|queue| queue.at_least_once_dead_letters), "{queues:?}");
}

async fn expired_tasks_wait_for_their_dead_letter_queue(world: &World) {
    let transport = world.transport().await;
    let options = SubmitOptions::default().with_ttl(SECOND);
    world.work_queue(&transport).await.submit_with(&Job { number: 1 }, options).await.unwrap();
    remove_queue(&*transport, "dead_letter_job").await;
    sleep(HOUR).await;
    let running = worker().start(&transport).await.unwrap();
    sleep(HOUR).await;
    let dead = wait_for_dead_letters(&world.dead_letters(&transport, "job"), 1).await;
    assert_eq!((dead[0].reason(), running.stats().acked), (DeadReason::Expired, 0));
}

fn keeping(queue: Queue) -> Queue {
    queue
        .with_dead_letter(DeadLetter::to("").with_routing_key("dead"))
        .with_at_least_once_dead_letters()
}

async fn kept_dead_letters_wait_for_space_and_count_toward_the_length(world: &World) {
    let transport = world.transport().await;
    let dead = Queue::classic("dead").with_max_length(1).with_overflow(Overflow::RejectPublish);
    declare_queue(&*transport, dead).await;
    let source = Queue::durable("source")
        .with_max_length(2)
        .with_overflow(Overflow::DropHead)
        .with_message_ttl(Duration::ZERO);
    declare_queue(&*transport, keeping(source)).await;
    let publisher = transport.publisher(PublisherOptions::default()).await.unwrap();
    for (body, is_stored) in [("a", true), ("b", true), ("c", true), ("d", false)] {
        let envelope = Envelope::new(Address::queue("source"), Message::new(body));
        assert_eq!(publisher.publish(envelope).await.is_ok(), is_stored, "{body}");
    }
    for body in ["a", "b", "c"] {
        assert_eq!(take(&*transport, "dead").await.body, body);
        sleep(HOUR).await;
    }
    assert_eq!(ready(&*transport, "dead").await, 0);
}

async fn at_least_once_is_refused_where_it_would_have_no_effect(world: &World) {
    let transport = world.transport().await;
    for queue in [
        keeping(Queue::classic("source")),
        keeping(Queue::durable("source")).with_overflow(Overflow::DropHead),
        Queue::durable("source").with_at_least_once_dead_letters(),
    ] {
        let error = transport.declare(&Topology::new().queue(queue)).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid, "{error}");
    }
}

async fn at_least_once_does_not_change_an_existing_queue(world: &World) {
    let transport = world.transport().await;
    let route = postrider_patterns::dead_letter_route(&world.naming(), &world.job_queue());
    let queue = Queue::durable(world.job_queue()).with_dead_letter(route);
    declare_queue(&*transport, queue.clone()).await;
    let running = worker().start(&transport).await.unwrap();
    world.submit(&transport, [1]).await;
    eventually(|| running.stats(), |stats| stats.acked == 1).await;
    let keeping = Topology::new().queue(queue.with_at_least_once_dead_letters());
    let error = transport.declare(&keeping).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Mismatch);
    assert!(error.message().contains("use a policy"), "{error}");
}
