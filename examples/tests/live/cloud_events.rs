//! Exchanges events with the CloudEvents SDK for Python.

use std::{borrow::Cow, fmt::Debug, future::ready};

use postrider::{
    Event, EventBus, Subscription,
    codec::Protobuf,
    decoder::CloudEvents,
    encoded,
    pubsub::{CloudEventsMode, RawEvent},
};
use serde::{Deserialize, Serialize};
use tokio::{process::Command, sync::mpsc, time::timeout};

use crate::common::{Protocol, TIMEOUT, VirtualHost, system, variable, wait_until_ready};

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Letter {
    city: String,
}

impl Event for Letter {
    const TYPE: &'static str = "letter.sent";
    const VERSION: u32 = 2;

    fn aggregate_id(&self) -> Option<Cow<'_, str>> {
        Some(Cow::Borrowed(&self.city))
    }
}

#[derive(PartialEq, prost::Message)]
struct Parcel {
    #[prost(uint32, tag = "1")]
    grams: u32,
}
encoded!(Protobuf: Parcel);

impl Event for Parcel {
    const TYPE: &'static str = "parcel.sent";
}

async fn round_trip<E: Event + Debug + PartialEq>(
    bus: &EventBus,
    events: &mut mpsc::UnboundedReceiver<RawEvent>,
    sent: E,
) {
    let id = bus.publish(&sent).await.unwrap();
    // The event itself, and three forms from Python.
    for _ in 0..4 {
        let event = timeout(TIMEOUT, events.recv()).await.expect("an event in time").unwrap();
        assert_eq!((event.event_id(), event.version()), (Some(id.as_str()), E::VERSION));
        assert_eq!(event.aggregate_id(), sent.aggregate_id().as_deref());
        assert_eq!(event.data::<E>().unwrap(), sent);
    }
}

async fn exchange(protocol: Protocol) {
    let host = VirtualHost::new(protocol).await;
    let mut python = Command::new(variable("POSTRIDER_PYTHON"));
    python.arg(system("cloud_events.py"));
    python.env("AMQP_URL", host.url_for(Protocol::Amqp091, host.name()));
    let mut python = wait_until_ready(&mut python).await;

    let transport = postrider::connect(&host.program_url()).await.unwrap();
    let (sender, mut events) = mpsc::unbounded_channel();
    let collect = move |event, _| {
        sender.send(event).unwrap();
        ready(Ok(()))
    };
    let own =
        Subscription::durable("shop", "own").unordered().on_pattern("*.sent", collect.clone());
    let echoes =
        Subscription::durable("shop", "echoes").unordered().on_pattern("*.echoed", collect);
    let bus = EventBus::new(&transport).await.unwrap();
    let own = bus.subscribe(own).await.unwrap();
    let echoes = bus.subscribe(echoes.decoder(CloudEvents::new())).await.unwrap();

    for mode in [CloudEventsMode::Structured, CloudEventsMode::Binary] {
        let builder = EventBus::builder(&transport).source("shop").cloud_events(mode);
        let bus = builder.connect().await.unwrap();
        round_trip(&bus, &mut events, Letter { city: "Zürich".to_owned() }).await;
        // The SDK treats these bodies as no data, as text and as bytes.
        for grams in [0, 1, 255] {
            round_trip(&bus, &mut events, Parcel { grams }).await;
        }
    }
    tokio::join!(own.stop(TIMEOUT), echoes.stop(TIMEOUT));
    python.kill().await.expect("the program ends");
    host.remove().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exchanges_cloud_events_with_python_over_amqp091() {
    exchange(Protocol::Amqp091).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exchanges_cloud_events_with_python_over_amqp10() {
    exchange(Protocol::Amqp10).await;
}

#[tokio::test(start_paused = true)]
async fn harness_lists_published_cloud_events() {
    for mode in [CloudEventsMode::Structured, CloudEventsMode::Binary] {
        let test = postrider_testkit::Harness::new().await;
        let bus = EventBus::builder(test.transport()).cloud_events(mode).connect().await.unwrap();
        let (letter, parcel) = (Letter { city: "Bern".to_owned() }, Parcel { grams: 255 });
        bus.publish(&letter).await.unwrap();
        bus.publish(&parcel).await.unwrap();
        assert_eq!((test.published(), test.published()), (vec![letter], vec![parcel]));
    }
}
