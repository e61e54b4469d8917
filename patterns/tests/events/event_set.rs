use postrider_core::{Address, Message};
use postrider_patterns::{
    CodecError, Event, EventSet, EventVariant, RawEvent, Subscription, headers,
};
use serde::{Deserialize, Serialize};

use crate::support::{
    Created, Log, Patterns, SECOND, World, eventually, publish, sorted, take, tests, text,
};

tests! {
    in_memory:
        publishes_and_receives_events_as_an_enum,
        dead_letters_events_that_the_enum_cannot_decode;
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Renamed {
    name: String,
}

impl Event for Renamed {
    const TYPE: &'static str = "order.renamed";
    const VERSION: u32 = 3;
}

#[derive(Debug, PartialEq)]
enum OrderEvent {
    Created(Created),
    Renamed(Renamed),
}

impl EventSet for OrderEvent {
    const TYPES: &'static [&'static str] = &[Created::TYPE, Renamed::TYPE, "order.odd"];

    fn decode(event: &RawEvent) -> Result<Option<Self>, CodecError> {
        Ok(match event.event_type() {
            Created::TYPE => Some(Self::Created(event.data()?)),
            Renamed::TYPE => Some(Self::Renamed(event.data()?)),
            _ => None,
        })
    }

    fn variant(&self) -> EventVariant<'_> {
        match self {
            Self::Created(event) => EventVariant::of(event),
            Self::Renamed(event) => EventVariant::of(event),
        }
    }
}

fn renamed(name: &str) -> OrderEvent {
    OrderEvent::Renamed(Renamed { name: name.to_owned() })
}

async fn publishes_and_receives_events_as_an_enum(world: &World) {
    let transport = world.transport().await;
    let bus = world.bus(&transport).await;
    let (all, names) = (Log::default(), Log::default());
    let log = all.clone();
    let any = Subscription::durable("ledger", "all").unordered().on_any(
        move |event: OrderEvent, context| {
            let caused = context.message().causation_id.is_some();
            log.push(match event {
                OrderEvent::Created(_) => ("created", caused),
                OrderEvent::Renamed(_) => ("renamed", caused),
            });
            async { Ok(()) }
        },
    );
    let (log, next) = (names.clone(), bus.clone());
    let one = Subscription::durable("ledger", "one").unordered();
    let one = one.on_pattern("order.renamed", move |raw, context| {
        let (log, next) = (log.clone(), next.clone());
        async move {
            let Renamed { name } = raw.data().unwrap();
            log.push((raw.version(), name.clone()));
            if name == "first" {
                next.publish_any_from(&context, &renamed("second")).await?;
            }
            Ok(())
        }
    });
    let _running = (bus.subscribe(any).await.unwrap(), bus.subscribe(one).await.unwrap());
    bus.publish(&Created { order: 7 }).await.unwrap();
    bus.publish_any(&renamed("first")).await.unwrap();
    let all = eventually(|| all.items(), |events| events.len() == 3).await;
    assert_eq!(sorted(all), [("created", false), ("renamed", false), ("renamed", true)]);
    let names = eventually(|| names.items(), |names| names.len() == 2).await;
    assert_eq!(names, [(3, "first".to_owned()), (3, "second".to_owned())]);
}

async fn dead_letters_events_that_the_enum_cannot_decode(world: &World) {
    let transport = world.transport().await;
    let subscription = Subscription::durable("ledger", "all")
        .unordered()
        .on_any(|event: OrderEvent, _| async move { panic!("{event:?} was decoded") });
    let subscription = subscription.wait_for_handler(SECOND);
    let running = world.bus(&transport).await.subscribe(subscription).await.unwrap();
    for (event_type, code) in [("order.odd", "UNKNOWN_EVENT"), ("order.renamed", "UNDECODABLE")] {
        let message =
            Message::new(r#"{"data":{"no":"such"}}"#).with_content_type("application/json");
        publish(&*transport, Address::exchange("event_bus", event_type), message).await;
        let dead = take(&*transport, "dead_letter_ledger.all").await;
        assert_eq!(text(&dead, headers::ERROR_CODE), Some(code));
    }
    running.stop(SECOND).await;
}
