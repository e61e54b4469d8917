//! Limits of the broker stop no work for good, and are never taken for a bad message.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use postrider::{
    DeadLetters, ErrorClass, Event, EventBus, HandlerError, Options, OutboxRelay, Service, Store,
    SubmitOptions, Subscription, Task, Transport, WorkQueue, Worker,
    core::{Address, ConsumerOptions, Queue},
    dead_letters::DeadLetterFilter,
};
use postrider_patterns::{outbox::UnpublishedMessage, store::InMemoryStore};
use serde::{Deserialize, Serialize};

use crate::{
    support::{SECOND, consume, delayed, next, publish, until},
    virtual_host::{VirtualHost, on_both},
};

#[derive(Serialize, Deserialize)]
struct Report(String);

impl Task for Report {
    const TYPE: &'static str = "report";
}

impl Event for Report {
    const TYPE: &'static str = "report.written";

    fn aggregate_id(&self) -> Option<std::borrow::Cow<'_, str>> {
        Some(self.0.len().to_string().into())
    }
}

fn report(bytes: usize) -> Report {
    Report("x".repeat(bytes))
}

/// Fails unless the report is empty, with an error that makes its dead letter 4,000 bytes larger.
async fn handle(report: Report, _: postrider::Context) -> Result<(), HandlerError> {
    if report.0.is_empty() { Ok(()) } else { Err(HandlerError::invalid("e".repeat(4_000))) }
}

fn worker() -> Worker {
    Worker::new("report").concurrency(1).prefetch(1)
}

async fn with_small_messages(host: &VirtualHost) -> Arc<dyn Transport> {
    postrider::connect(&format!("{}?max_message_size=65536", host.url())).await.unwrap()
}

async fn assert_kept(host: &VirtualHost, consumer: &Arc<dyn Transport>, bytes: usize) {
    let running = worker().on(handle).start(consumer).await.unwrap();
    let producer = host.connect().await;
    let tasks = [bytes, 0, 0, 0, 0, 0].map(report);
    WorkQueue::new(&producer).await.unwrap().submit_all(&tasks).await.unwrap();
    let dead_letters = DeadLetters::of(&producer, "report");
    until(async || running.stats().acked == 5 && dead_letters.count().await.unwrap() == 1).await;
    let letters = dead_letters.list(&DeadLetterFilter::all()).await.unwrap();
    assert!(letters[0].message().body.len() > bytes);
    assert_eq!(letters[0].origin_queue().as_deref(), Some("report"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_task_just_below_the_size_limit_is_kept_and_stops_no_other() {
    // Only AMQP 1.0 counts the headers.
    let host = VirtualHost::new("", "amqp10");
    assert_kept(&host, &host.connect().await, (16 << 20) - 2_500).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_task_above_the_assumed_size_limit_is_kept_and_stops_no_other() {
    on_both(async |host| {
        let transport = with_small_messages(host).await;
        let queue = WorkQueue::new(&transport).await.unwrap();
        let refused = queue.submit(&report(70_000)).await.unwrap_err();
        assert!(refused.to_string().contains("65536"), "{refused}");
        assert_kept(host, &transport, 70_000).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_ordered_event_without_room_for_its_dead_letter_is_a_problem_and_stops_no_other_key() {
    on_both(async |host| {
        let transport = with_small_messages(host).await;
        let subscription = Subscription::durable("archive", "reports").ordered_by_key(1);
        let service = Service::new("archive", &transport);
        let own_bus = EventBus::new(&transport).await.unwrap();
        let service =
            service.subscription(&own_bus, subscription.concurrency(1).on(handle)).start().await;
        let (service, producer) = (service.unwrap(), host.connect().await);
        let bus = EventBus::new(&producer).await.unwrap();
        bus.publish_all(&[70_000, 0, 0].map(report)).await.unwrap();
        until(async || {
            let health = service.monitor().health();
            health.parts.iter().any(|part| part.stats.acked == 2)
                && health.problems.iter().any(|it| it.message.contains("refuses its dead letter"))
        })
        .await;
        assert!(service.stop().await.is_clean());
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_delayed_task_waits_in_the_outbox_until_the_queue_limit_is_lifted() {
    on_both(async |host| {
        let transport = host.connect().await;
        let running = worker().on(handle).start(&transport).await.unwrap();
        let queue = WorkQueue::new(&transport).await.unwrap();
        let later = || SubmitOptions::default().with_delay(SECOND / 2);
        host.set_limit("max-queues", 1);
        let store: Arc<dyn Store> = Arc::new(InMemoryStore::default());
        let delay = SubmitOptions::default().with_delay(8 * SECOND);
        store.commit(queue.outbox(&report(0), &delay).unwrap()).await.unwrap();
        let _relay = OutboxRelay::new(&store).start(&transport).await.unwrap();
        let refused = queue.submit_with(&report(0), later()).await.unwrap_err();
        assert_eq!(refused.class(), ErrorClass::Unavailable, "{refused}");
        assert!(refused.to_string().contains("queue limit"), "{refused}");
        tokio::time::sleep(SECOND).await;
        host.set_limit("max-queues", -1);
        until(async || running.stats().acked == 1).await;
        assert!(UnpublishedMessage::ids(&*store).await.unwrap().is_empty());
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_postponed_task_is_delayed_again_after_the_queue_limit_is_lifted() {
    on_both(async |host| {
        let (transport, attempts) = (host.connect().await, Arc::new(AtomicUsize::new(0)));
        let counted = Arc::clone(&attempts);
        let worker = worker().on(move |_: Report, _| {
            counted.fetch_add(1, Ordering::Relaxed);
            async { Err(HandlerError::postpone(Duration::from_secs(4_000))) }
        });
        let running = worker.start(&transport).await.unwrap();
        let queue = WorkQueue::new(&transport).await.unwrap();
        host.set_limit("max-queues", 1);
        queue.submit(&report(0)).await.unwrap();
        until(async || running.stats().postponed >= 2).await;
        host.set_limit("max-queues", -1);
        until(async || host.delayed_messages() == 1).await;
        assert_eq!(attempts.load(Ordering::Relaxed), 1);
    })
    .await;
}

/// Starts a service with eight subscriptions, and returns its error.
async fn failed_start(url: &str) -> String {
    let options = Options::default().with_operation_timeout(5 * SECOND);
    let transport = match postrider::connect_with(url, options).await {
        Ok(transport) => transport,
        Err(error) => return error.to_string(),
    };
    let bus = EventBus::new(&transport).await.unwrap();
    let service = (0..8).fold(Service::new("archive", &transport), |service, number| {
        let subscription = Subscription::durable("archive", format!("reports-{number}"));
        service.subscription(&bus, subscription.unordered().on(handle))
    });
    service.start().await.map(drop).unwrap_err().to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_start_names_the_limit_on_queues_or_connections() {
    on_both(async |host| {
        let url = host.add_user(".*");
        host.set_limit("max-queues", 1);
        let error = failed_start(&url).await;
        assert!(error.contains("queue limit in vhost"), "{error}");
        host.set_user_limit("max-connections", 0);
        let error = failed_start(&url).await;
        assert!(error.contains("connection limit"), "{error}");
    })
    .await;
}

// This limit does not apply to the sessions of AMQP 1.0.
#[tokio::test(flavor = "multi_thread")]
async fn a_start_names_the_limit_on_channels() {
    let host = VirtualHost::new("", "amqp");
    let url = host.add_user(".*");
    host.set_user_limit("max-channels", 4);
    let error = failed_start(&url).await;
    assert!(error.contains("number of channels") && error.contains("limit of 4"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_beyond_the_limit_on_channels_fails_and_the_others_continue() {
    let host = VirtualHost::new("", "amqp");
    let options = Options::default().with_operation_timeout(5 * SECOND);
    let transport = postrider::connect_with(&host.add_user(".*"), options).await.unwrap();
    host.set_user_limit("max-channels", 4);
    let mut consumers = vec![consume(&transport, Queue::classic("q")).await];
    let error = loop {
        match transport.consumer("q", ConsumerOptions::default()).await {
            Ok(consumer) => consumers.push(consumer),
            Err(error) => break error,
        }
        assert!(consumers.len() <= 4, "a consumer has no channel");
    };
    assert!(error.to_string().contains("limit of 4"), "{error}");
    consumers.truncate(1);
    publish(&host.connect().await, vec![delayed(Address::queue("q"), Duration::ZERO)])
        .await
        .unwrap();
    next(&mut consumers[0]).await.ack();
}
