//! Copies of events for observers.

use postrider_core::ErrorKind;
use postrider_patterns::{
    Codec,
    pubsub::{EventTap, Tapped},
};
use serde_json::Value;

use crate::support::{Created, Paid, Patterns, World, in_time, tests};

tests! {
    any_broker:
        a_slow_tap_drops_its_oldest_events_and_reports_that;
}

async fn a_slow_tap_drops_its_oldest_events_and_reports_that(world: &World) {
    const LAST: u64 = 1_199;
    let transport = world.transport().await;
    let missing = EventTap::open(&transport, &["#"]).await.unwrap_err();
    assert_eq!(missing.kind(), ErrorKind::NotFound);
    let bus = world.bus(&transport).await;
    let mut tap = EventTap::open(&transport, &["*.created"]).await.unwrap();
    bus.publish(&Paid { order: LAST }).await.unwrap();
    bus.publish_all(&(0..=LAST).map(|order| Created { order }).collect::<Vec<_>>()).await.unwrap();
    let (mut orders, mut has_dropped) = (Vec::new(), false);
    while orders.last() != Some(&LAST) || !has_dropped {
        match in_time(tap.recv()).await.unwrap().unwrap() {
            Tapped::Event(event) => {
                let body: Value = Codec::decode(None, &event.message.body).unwrap();
                orders.push(body["data"]["order"].as_u64().unwrap());
            }
            notice => has_dropped |= matches!(notice, Tapped::Dropped),
        }
    }
    assert!(orders.is_sorted() && (1_000..1_200).contains(&orders.len()), "{}", orders.len());
}
