//! Queues that are deleted while their connection lasts.

use super::*;

#[tokio::test(start_paused = true)]
async fn reports_an_exclusive_queue_that_has_ended_with_its_consumer() {
    let exclusive = || Queue::exclusive("own");
    for (queue, kind, is_reported) in [
        (exclusive().auto_delete(), ErrorKind::Unavailable, true),
        (exclusive(), ErrorKind::NotFound, true),
        (exclusive(), ErrorKind::Unavailable, false),
    ] {
        let (broker, transport) = connect().await;
        transport.declare(&Topology::new().queue(queue)).await.unwrap();
        let _consumer = transport.consumer("own", ConsumerOptions::default()).await.unwrap();
        sleep(Duration::from_secs(60)).await;
        let events = transport.events();
        for state in transport.handle().client().consumers() {
            resume(broker.last_connection(), state, Error::new(kind, "consume", "ended"));
        }
        let events: Vec<_> = events.take_until(sleep(Duration::from_secs(60))).collect().await;
        let restored = TransportEvent::ResourceRestored { entity: "queue 'own'".to_owned() };
        assert_eq!(events.contains(&restored), is_reported, "{kind:?}: {events:?}");
        assert!(transport.health().missing.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn a_deletion_waits_briefly_for_a_consumer_that_is_stopping() {
    for (stopping, waited) in [(100, 100), (60_000, 500)] {
        let (_broker, transport) = connect().await;
        let subscription = Subscription::new(transport.handle().clone(), "q".into(), 1);
        subscription.stop([]);
        tokio::spawn(async move {
            sleep(Duration::from_millis(stopping)).await;
            subscription.lose();
        });
        let began = transport.env().now();
        transport.remove(&Topology::new().queue(Queue::classic("q"))).await.unwrap();
        assert_eq!(began.elapsed(), Duration::from_millis(waited));
    }
}
