//! Calls that time out or are cancelled before RabbitMQ answers, over both protocols.

use std::{env, sync::Arc, time::Duration};

use futures_util::{FutureExt, StreamExt, future::join_all};
use postrider_core::{
    Address, ConsumerOptions, Envelope, Message, PublisherExt, PublisherOptions, Queue, Topology,
    Transport, TransportEvent,
};
use postrider_testkit::proxy::{Direction, FaultProxy};
use postrider_transport_amqp10::{Amqp10, Options};
use postrider_transport_amqp091::Amqp091;
use tokio::{
    net::lookup_host,
    time::{sleep, timeout},
};

const TIMEOUT: Duration = Duration::from_secs(30);
const OPERATION_TIMEOUT: Duration = Duration::from_secs(1);

/// Checks that after `abandon`, the same connection still receives the message in the queue.
async fn survives(scheme: &str, abandon: impl AsyncFnOnce(&dyn Transport, &FaultProxy, &str)) {
    let url = env::var("POSTRIDER_AMQP_URL").expect("the variables of `scripts/brokers up`");
    let direct = Amqp091::connect(&url).await.unwrap();
    let queue = format!("test-abandoned-{}", direct.env().new_id());
    // A forgotten consumer would stay the active one, even without credit.
    let topology = Topology::new().queue(Queue::durable(queue.clone()).single_active_consumer());
    direct.declare(&topology).await.unwrap();
    let publisher = direct.publisher(PublisherOptions::default()).await.unwrap();
    publisher
        .publish(Envelope::new(Address::queue(queue.clone()), Message::new("x")))
        .await
        .unwrap();

    let address = url.rsplit('@').next().unwrap().split('/').next().unwrap();
    let proxy =
        FaultProxy::start(lookup_host(address).await.unwrap().next().unwrap()).await.unwrap();
    let url = url.replace(address, &proxy.address().to_string()).replacen("amqp", scheme, 1);
    let options = Options::default().with_operation_timeout(OPERATION_TIMEOUT);
    let transport: Arc<dyn Transport> = match scheme {
        "amqp" => Arc::new(Amqp091::connect_with(&url, options).await.unwrap()),
        _ => Arc::new(Amqp10::connect_with(&url, options).await.unwrap()),
    };
    let mut events = transport.events();
    let received = timeout(TIMEOUT, async {
        // On a busy machine, any call can exceed the short timeout.
        while transport.queue_info(&queue).await.is_err() {}
        abandon(&*transport, &proxy, &queue).await;
        proxy.heal();
        loop {
            if let Ok(mut consumer) = transport.consumer(&queue, ConsumerOptions::default()).await {
                break consumer.recv().await.unwrap().unwrap().ack();
            }
        }
    })
    .await;
    direct.remove(&topology).await.unwrap();
    assert!(received.is_ok(), "{scheme}: the message is still held");
    while let Some(Some(event)) = events.next().now_or_never() {
        assert!(!matches!(event, TransportEvent::Lost { .. }), "{scheme}: {event:?}");
    }
    transport.close(TIMEOUT).await.unwrap();
    direct.close(TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn consume_times_out_in_each_round_trip() {
    let cases = ["amqp", "amqp10"].into_iter().flat_map(|scheme| [1, 3, 5].map(|n| (scheme, n)));
    join_all(cases.map(|(scheme, one_way_trips)| {
        survives(scheme, async move |transport, proxy, queue| {
            proxy.delay(OPERATION_TIMEOUT / one_way_trips);
            transport.consumer(queue, ConsumerOptions::default()).await.unwrap_err();
        })
    }))
    .await;
}

#[tokio::test]
async fn broker_refuses_a_call_after_its_timeout() {
    join_all(["amqp", "amqp10"].map(|scheme| {
        survives(scheme, async |transport, proxy, queue| {
            proxy.stall(Direction::ToClient);
            transport.queue_info(&format!("{queue}-missing")).await.unwrap_err();
            // Until the broker has received what the timeout has caused.
            sleep(OPERATION_TIMEOUT / 5).await;
        })
    }))
    .await;
}

#[tokio::test]
async fn creation_of_a_publisher_is_cancelled_long_before_the_answer() {
    join_all(["amqp", "amqp10"].map(|scheme| {
        survives(scheme, async |transport, proxy, _| {
            proxy.stall(Direction::ToClient);
            let creating = transport.publisher(PublisherOptions::default());
            assert!(!matches!(timeout(OPERATION_TIMEOUT / 5, creating).await, Ok(Ok(_))));
            // Longer than the wait for a session that the broker may have ignored.
            sleep(2 * OPERATION_TIMEOUT).await;
        })
    }))
    .await;
}
