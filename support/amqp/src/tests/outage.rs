//! Queues on a node that is down, so that the broker holds the requests about them.

use postrider_core::Consumer;

use super::*;

const DOWN: &str = "down";

/// The time within which health must be right.
const NOTICED: Duration = Duration::from_secs(4);

fn missing(transport: &AmqpTransport) -> Vec<String> {
    transport.health().missing.into_iter().map(|missing| missing.entity).collect()
}

/// Returns consumers of [`DOWN`] that the broker has just ended with `kind`.
async fn lose_consumers(kind: ErrorKind) -> (Arc<Broker>, AmqpTransport, Vec<Consumer>) {
    let (broker, transport) = connect().await;
    let mut consumers = Vec::new();
    for _ in 0..2 {
        consumers.push(transport.consumer(DOWN, ConsumerOptions::default()).await.unwrap());
    }
    sleep(Duration::from_secs(60)).await;
    broker.down.send_replace(Some(DOWN));
    lock(&broker.last_connection().consumed).clear();
    for state in transport.handle().client().consumers() {
        resume(broker.last_connection(), state, Error::new(kind, "consume", "cancelled"));
    }
    (broker, transport, consumers)
}

#[tokio::test(start_paused = true)]
async fn reports_a_lost_consumer_until_its_node_returns() {
    for kind in [ErrorKind::NotFound, ErrorKind::Unavailable] {
        let (broker, transport, _consumers) = lose_consumers(kind).await;
        for _ in 0..100 {
            sleep(NOTICED).await;
            assert_eq!(missing(&transport), ["queue 'down'"], "{kind:?}");
        }
        broker.down.send_replace(None);
        sleep(Duration::from_millis(100)).await;
        assert_eq!(missing(&transport), [""; 0], "{kind:?}");
        assert_eq!(broker.consumed(), [DOWN, DOWN]);
    }
}

#[tokio::test(start_paused = true)]
async fn reports_a_queue_until_its_last_consumer_is_dropped() {
    for kind in [ErrorKind::NotFound, ErrorKind::Unavailable] {
        for loses_connection in [false, true] {
            let (broker, transport, mut consumers) = lose_consumers(kind).await;
            sleep(NOTICED).await;
            consumers.pop();
            sleep(NOTICED).await;
            assert_eq!(missing(&transport), ["queue 'down'"]);
            consumers.pop();
            if loses_connection {
                broker.last_connection().status.end();
            }
            sleep(NOTICED).await;
            assert_eq!(missing(&transport), [""; 0], "{kind:?}, {loses_connection}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn does_not_report_a_consumer_that_is_back_at_once() {
    let (broker, transport, _consumers) = lose_consumers(ErrorKind::Unavailable).await;
    let mut events = transport.events();
    sleep(Duration::from_secs(1)).await;
    broker.down.send_replace(None);
    assert!(timeout(Duration::from_secs(60), events.next()).await.is_err());
    assert_eq!(broker.consumed(), [DOWN, DOWN]);
}

#[tokio::test(start_paused = true)]
async fn replaces_a_queue_whose_node_is_down() {
    let queue = Topology::new().queue(Queue::classic(DOWN)).bind(Binding::queue("x", DOWN, "key"));
    let with_others = Topology::new().queue(Queue::classic("other")).queue(Queue::classic(DOWN));
    for (topology, limit) in [(queue, Duration::from_millis(1)), (with_others, NOTICED)] {
        let (broker, transport, _consumers) = lose_consumers(ErrorKind::NotFound).await;
        sleep(NOTICED).await;
        timeout(limit, transport.remove(&topology)).await.expect("in time").unwrap();
        transport.declare(&topology).await.unwrap();
        sleep(Duration::from_millis(100)).await;
        assert_eq!(broker.consumed(), [DOWN, DOWN]);
        assert_eq!(missing(&transport), [""; 0]);
    }
}

/// Some declarations look up all earlier queues, to forget the deleted ones.
#[tokio::test(start_paused = true)]
async fn declares_other_queues_while_a_node_is_down() {
    let (broker, transport) = connect().await;
    transport.declare(&Topology::new().queue(Queue::classic(DOWN))).await.unwrap();
    broker.down.send_replace(Some(DOWN));
    let declaring = async {
        for number in 0..300 {
            let topology = Topology::new().queue(Queue::classic(number.to_string()));
            transport.declare(&topology).await.unwrap();
        }
    };
    timeout(NOTICED, declaring).await.expect("in time");
    assert!(transport.handle().client().record().queue(DOWN).is_some());
}
