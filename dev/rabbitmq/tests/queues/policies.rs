//! Policies for all queues.

use std::future::ready;

use futures_util::StreamExt;
use postrider::{
    Event, EventBus, Service, Subscription,
    core::{Address, Binding, Env, Exchange, Queue, Topology, TransportEvent},
};
use postrider_patterns::{
    config::{Config, ConfigPublisher},
    pubsub::EventTap,
};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::{
    support::{SECOND, consume, delayed, next, publish, soon, until},
    virtual_host::{VirtualHost, on_both},
};

async fn delays_outlast_a_time_to_live(host: &VirtualHost) {
    host.set_policy(".*", &json!({ "message-ttl": 500 }));
    let transport = host.connect().await;
    // A classic queue, because RabbitMQ 4.3 can delay the retries of a quorum queue itself.
    let mut consumer = consume(&transport, Queue::classic("q")).await;
    let topology = Topology::new()
        .exchange(Exchange::topic("events"))
        .bind(Binding::queue("events", "q", "#"));
    transport.declare(&topology).await.unwrap();
    let (address, delay) = (Address::exchange("events", "order.due"), 4 * SECOND);
    let now = || Env::system().timestamp().timestamp_millis();
    let mut start = now();
    publish(&transport, vec![delayed(address.clone(), delay)]).await.unwrap();
    for failures in 0..2 {
        let delivery = next(&mut consumer).await;
        assert!(now() - start >= 4_000, "after {} ms", now() - start);
        assert_eq!((delivery.info().attempt, delivery.info().failures), (failures + 1, failures));
        assert_eq!(*delivery.address(), address);
        assert!(delivery.message().headers.is_empty(), "{delivery:?}");
        start = now();
        if failures == 0 { delivery.retry(delay) } else { delivery.ack() }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_time_to_live_does_not_shorten_a_delay() {
    on_both(delays_outlast_a_time_to_live).await;
}

mod tag_foreign {
    #[tokio::test(flavor = "multi_thread")]
    async fn a_time_to_live_does_not_shorten_a_delay_on_rabbitmq_3() {
        super::delays_outlast_a_time_to_live(&super::VirtualHost::new("_310", "amqp")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_letter_policy_does_not_divert_delayed_messages_for_a_queue() {
    on_both(async |host| {
        let policy =
            json!({ "dead-letter-exchange": "amq.direct", "dead-letter-routing-key": "dead" });
        host.set_policy(".*", &policy);
        let transport = host.connect().await;
        let mut consumer = consume(&transport, Queue::classic("q")).await;
        publish(&transport, vec![delayed(Address::queue("q"), SECOND / 8)]).await.unwrap();
        next(&mut consumer).await.retry(SECOND / 8);
        let retried = next(&mut consumer).await;
        assert_eq!((retried.address(), retried.info().failures), (&Address::queue("q"), 1));
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reports_and_restores_expired_delay_queues() {
    on_both(async |host| {
        let transport = host.connect().await;
        let mut consumer = consume(&transport, Queue::durable("q")).await;
        let service = Service::new("shop", &transport).start().await.unwrap();
        let mut vanished = transport.events().filter_map(|event| match event {
            TransportEvent::QueueVanished { queue } => ready(Some(queue)),
            _ => ready(None),
        });
        publish(&transport, vec![delayed(Address::queue("q"), 4_096 * SECOND)]).await.unwrap();
        host.set_policy(".*", &json!({ "expires": 1_000 }));
        until(async || host.delay_queues().is_empty()).await;
        host.set_policy("^none$", &json!({ "expires": 1_000 }));
        assert!(soon(vanished.next()).await.unwrap().starts_with("postrider.delay."));
        let problems = service.monitor().health().problems;
        assert!(problems.iter().any(|it| it.message.contains("may be lost")), "{problems:?}");
        publish(&transport, vec![delayed(Address::queue("q"), SECOND)]).await.unwrap();
        next(&mut consumer).await.ack();
    })
    .await;
}

/// The default policy of Amazon MQ.
fn reject_when_full(host: &VirtualHost) {
    host.set_policy(".*", &json!({ "overflow": "reject-publish", "max-length": 8_000_000 }));
}

#[derive(Clone, Serialize, Deserialize)]
struct Ticked;

impl Event for Ticked {
    const TYPE: &'static str = "clock.ticked";
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unread_tap_rejects_no_events() {
    on_both(async |host| {
        reject_when_full(host);
        let transport = host.connect().await;
        let bus = EventBus::new(&transport).await.unwrap();
        let subscription = Subscription::durable("clock", "ticks");
        let running =
            bus.subscribe(subscription.on(|_: Ticked, _| async { Ok(()) })).await.unwrap();
        let _tap = EventTap::open(&transport, &["#"]).await.unwrap();
        bus.publish_all(&vec![Ticked; 1_500]).await.unwrap();
        until(async || running.stats().acked == 1_500).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_setting_changes_although_full_queues_reject_messages() {
    on_both(async |host| {
        reject_when_full(host);
        let transport = host.connect().await;
        let publisher = ConfigPublisher::new(&transport, "shop", "discount").await.unwrap();
        for value in 1..=4_u64 {
            assert_eq!(publisher.publish(&value).await.unwrap(), value);
        }
        let reader = Config::<u64>::builder("shop", "discount").start(&transport).await.unwrap();
        assert_eq!(soon(reader.ready()).await.unwrap().value, 4);
    })
    .await;
}
