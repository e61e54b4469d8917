//! Versions and former names of stored events.

use std::{marker::PhantomData, sync::Arc};

use postrider_patterns::{
    Aggregate, CodecError, EventSet, EventVariant, Projection, RawEvent, Recorded, Repository,
    Service, Store,
};
use tokio::time::sleep;

use super::{Cents, Euros, Money, Price, Renamed, store, strict};
use crate::support::{Log, SECOND, World, tests};

tests! {
    in_memory:
        entities_convert_earlier_events_and_refuse_later_ones,
        a_strict_projection_reads_former_names_and_stops_at_a_later_version,
        a_set_without_a_former_name_stops_its_projection;
}

struct Sum<T>(u64, PhantomData<T>);

impl<T> Default for Sum<T> {
    fn default() -> Self {
        Self(0, PhantomData)
    }
}

impl<T: Money> Aggregate for Sum<T> {
    const TYPE: &'static str = "sum";
    type Event = T;

    fn apply(&mut self, event: &T) {
        self.0 += event.cents();
    }
}

async fn append<T: Money>(store: &Arc<dyn Store>, event: T) {
    let sums = Repository::<Sum<T>>::new(store);
    let mut sum = sums.load("1").await.unwrap();
    sum.record(event);
    sums.save(&mut sum).await.unwrap();
}

async fn entities_convert_earlier_events_and_refuse_later_ones(world: &World) {
    let store = store(world).await;
    append(&store, Euros { amount: 5 }).await;
    assert_eq!(Repository::<Sum<Price>>::new(&store).load("1").await.unwrap().0, 500);
    append(&store, Cents { amount: 1 }).await;
    let old = Repository::<Sum<Euros>>::new(&store);
    assert_eq!(old.load("1").await.unwrap().0, 600);
    let error = old.strict_versions(true).load("1").await.err().unwrap();
    assert!(format!("{:#}", anyhow::Error::from(error)).contains("only for version 1"));
}

async fn a_strict_projection_reads_former_names_and_stops_at_a_later_version(world: &World) {
    let (store, log) = (store(world).await, Log::default());
    append(&store, Euros { amount: 5 }).await;
    append(&store, Cents { amount: 1 }).await;
    let (seen, own) = (log.clone(), Arc::clone(&store));
    let projection =
        Projection::new("sums", &store).on(move |events: Vec<Recorded<Renamed>>, checkpoint| {
            events.iter().for_each(|it| seen.push(it.event.cents()));
            let store = Arc::clone(&own);
            async move { Ok(store.commit(checkpoint).await?) }
        });
    let service = Service::new("shop", &strict(&world.transport().await)).projection(projection);
    let service = service.start().await.unwrap();
    sleep(60 * SECOND).await;
    assert_eq!(log.items(), [500]);
    let problems = service.monitor().health().problems;
    assert!(problems.iter().any(|it| it.message.contains("version 2")), "{problems:?}");
}

async fn a_set_without_a_former_name_stops_its_projection(world: &World) {
    struct Set(Renamed);
    impl EventSet for Set {
        const TYPES: &'static [&'static str] = &["cost"];

        fn decode(event: &RawEvent) -> Result<Option<Self>, CodecError> {
            Ok(Renamed::decode(event)?.map(Self))
        }

        fn variant(&self) -> EventVariant<'_> {
            EventVariant::of(&self.0)
        }
    }
    let store = store(world).await;
    append(&store, Euros { amount: 5 }).await;
    append(&store, Renamed { amount: 1 }).await;
    let projection =
        Projection::new("sums", &store).on(move |_: Vec<Recorded<Set>>, checkpoint| {
            let store = Arc::clone(&store);
            async move { Ok(store.commit(checkpoint).await?) }
        });
    let service = Service::new("shop", &strict(&world.transport().await)).projection(projection);
    let service = service.start().await.unwrap();
    sleep(60 * SECOND).await;
    let problems = service.monitor().health().problems;
    assert!(problems.iter().any(|it| it.message.contains("former name 'price'")), "{problems:?}");
}
