//! Versions and former names of stored events, schedules and tasks.

use std::{marker::PhantomData, sync::Arc};

use postrider_patterns::{
    Aggregate, CodecError, Entity, EventSet, EventVariant, Projection, RawEvent, Recorded,
    Repository, Schedule, Scheduler, Schedules, Service, Store, SubmitOptions, Subscription,
    WorkQueue, Worker, store::Tenant,
};
use tokio::time::sleep;

use super::{Cents, Euros, Money, Price, Renamed, record, store};
use crate::support::{Job, Log, Paid, Patterns, SECOND, World, tests};

tests! {
    in_memory:
        entities_convert_earlier_events_and_refuse_later_ones,
        a_strict_projection_reads_former_names_and_stops_at_a_later_version,
        a_set_reads_the_former_names_that_it_does_not_list,
        a_release_names_the_stored_work_that_it_cannot_handle;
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
    let sums = Repository::<Sum<T>>::new(store).strict_versions(false);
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
    assert_eq!(old.clone().strict_versions(false).load("1").await.unwrap().0, 600);
    let error = old.load("1").await.err().unwrap();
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
    let service = Service::new("shop", &world.transport().await).projection(projection);
    let service = service.start().await.unwrap();
    sleep(60 * SECOND).await;
    assert_eq!(log.items(), [500]);
    let problems = service.monitor().health().problems;
    assert!(problems.iter().any(|it| it.message.contains("version 2")), "{problems:?}");
}

async fn a_set_reads_the_former_names_that_it_does_not_list(world: &World) {
    struct Set<const READS_DATA: bool>(Renamed);

    impl<const READS_DATA: bool> EventSet for Set<READS_DATA> {
        const TYPES: &'static [&'static str] = &["cost"];

        fn decode(event: &RawEvent) -> Result<Option<Self>, CodecError> {
            Ok(match event.event_type() {
                "cost" if READS_DATA => Some(Self(event.data()?)),
                "cost" => Renamed::decode(event)?.map(Self),
                _ => None,
            })
        }

        fn variant(&self) -> EventVariant<'_> {
            EventVariant::of(&self.0)
        }
    }

    #[derive(Default)]
    struct Other;

    impl Aggregate for Other {
        const TYPE: &'static str = "other";
        type Event = Paid;

        fn apply(&mut self, _: &Paid) {}
    }

    async fn read<const READS_DATA: bool>(world: &World) -> Vec<u64> {
        let (store, log) = (store(world).await, Log::default());
        append(&store, Euros { amount: 5 }).await;
        let mut other = Entity::<Other>::new("1");
        other.record(Paid { order: 1 });
        Repository::new(&store).save(&mut other).await.unwrap();
        let (seen, own) = (log.clone(), Arc::clone(&store));
        let project = move |events: Vec<Recorded<Set<READS_DATA>>>, checkpoint| {
            events.iter().for_each(|it| seen.push(it.event.0.cents()));
            let store = Arc::clone(&own);
            async move { Ok(store.commit(checkpoint).await?) }
        };
        let _projection = Projection::new("sums", &store).on(project).start().await.unwrap();
        sleep(SECOND).await;
        let (bus, seen) = (world.bus(&world.transport().await).await, log.clone());
        let subscription = Subscription::ephemeral("sums").on_any(move |it: Set<READS_DATA>, _| {
            seen.push(it.0.cents());
            async { Ok(()) }
        });
        let _subscription = bus.subscribe(subscription).await.unwrap();
        bus.publish(&Euros { amount: 7 }).await.unwrap();
        sleep(SECOND).await;
        log.items()
    }

    assert_eq!([read::<true>(world).await, read::<false>(world).await], [[500, 700]; 2]);
}

async fn a_release_names_the_stored_work_that_it_cannot_handle(world: &World) {
    let (transport, store) = (world.transport().await, store(world).await);
    let queue = WorkQueue::builder(&transport).store(&store).connect().await.unwrap();
    let (schedules, day) = (Schedules::new(&store, Tenant::of(&transport)), 86_400 * SECOND);
    let daily = |name| Schedule::every(name, day);
    schedules
        .set(&queue, daily("rent"), &Euros { amount: 5 }, SubmitOptions::default())
        .await
        .unwrap();
    schedules
        .set(&queue, daily("gone"), &Job { number: 1 }, SubmitOptions::default())
        .await
        .unwrap();
    let later = SubmitOptions::default().stored().with_delay(day);
    let id = queue.submit_with(&Euros { amount: 5 }, later.clone()).await.unwrap();
    queue.submit_with(&Cents { amount: 5 }, later).await.unwrap();

    let worker = Worker::new("price").on(record::<Cents>(&Log::default()));
    let scheduler = Scheduler::new(&store).run_time_schedules();
    let service =
        Service::new("shop", &transport).store(&store).worker(worker).scheduler(scheduler);
    let service = service.start().await.unwrap();
    let problems =
        || service.monitor().health().problems.into_iter().map(|it| it.message).collect::<Vec<_>>();
    sleep(SECOND).await;
    let found = problems().join("\n");
    assert!(found.contains("1 schedule submits version 1 of 'price', such as 'rent'"), "{found}");
    assert!(
        found.contains(&format!("1 waiting task has version 1 of 'price', such as '{id}'")),
        "{found}"
    );

    schedules
        .set(&queue, daily("rent"), &Cents { amount: 500 }, SubmitOptions::default())
        .await
        .unwrap();
    queue.tasks().unwrap().cancel(&id).await.unwrap();
    sleep(20 * SECOND).await;
    assert!(
        matches!(&problems()[..], [only] if only.contains("'gone', and it has no worker")),
        "{:?}",
        problems()
    );
}
