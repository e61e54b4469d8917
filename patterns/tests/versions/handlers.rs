//! How tasks and events of each version and name reach their handlers.

use postrider_patterns::{
    Batch, BatchLimits, CodecError, EventSet, EventVariant, Limit, RawEvent, Schedule, Scheduler,
    Service, SubmitOptions, Subscription, Worker, codes, headers, service::Severity,
};
use tokio::time::sleep;

use super::{Cents, Euros, Price, Renamed, lenient, record, store};
use crate::support::{HOUR, Log, Patterns, SECOND, World, sorted, tests, wait_for_dead_letters};

tests! {
    in_memory:
        exactly_one_version_handles_a_message,
        no_handler_takes_the_events_of_another,
        a_lenient_handler_gets_what_it_decodes_with_a_notice,
        an_unknown_version_waits_and_its_dead_letter_names_both,
        a_set_that_reads_data_itself_cannot_bypass_versions,
        batches_convert_what_schedules_send_through_the_outbox,
        parked_tasks_of_all_versions_share_their_limit,
        waiting_and_delayed_messages_survive_a_rename,
        the_version_of_a_task_may_be_text;
}

fn prices() -> Subscription {
    Subscription::durable("shop", "prices").unordered()
}

async fn exactly_one_version_handles_a_message(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let (queue, bus) = (world.work_queue(&transport).await, world.bus(&transport).await);
    let worker = Worker::new("price").on(record::<Euros>(&log)).on(record::<Cents>(&log));
    let _worker = worker.start(&transport).await.unwrap();
    let _prices =
        bus.subscribe(prices().on(record::<Euros>(&log)).on(record::<Cents>(&log))).await.unwrap();
    queue.submit(&Euros { amount: 1 }).await.unwrap();
    queue.submit(&Cents { amount: 2 }).await.unwrap();
    bus.publish(&Euros { amount: 3 }).await.unwrap();
    bus.publish(&Cents { amount: 4 }).await.unwrap();
    sleep(SECOND).await;
    assert_eq!(sorted(log.items()), [2, 4, 100, 300]);
}

async fn no_handler_takes_the_events_of_another(world: &World) {
    let (bus, log) = (world.bus(&world.transport().await).await, Log::default());
    let old = || prices().on(record::<Euros>(&log));
    for both in [old().on(record::<Price>(&log)), old().on(record::<Renamed>(&log))] {
        let error = bus.subscribe(both).await.unwrap_err();
        assert!(error.message().contains("'price', but another would take them"), "{error}");
    }
}

async fn a_lenient_handler_gets_what_it_decodes_with_a_notice(world: &World) {
    let (transport, log) = (lenient(&world.transport().await), Log::default());
    let bus = world.bus(&transport).await;
    let service =
        Service::new("shop", &transport).subscription(&bus, prices().on(record::<Euros>(&log)));
    let service = service.start().await.unwrap();
    bus.publish(&Cents { amount: 5 }).await.unwrap();
    sleep(SECOND).await;
    assert_eq!(log.items(), [500]);
    let [problem] = &service.monitor().health().problems[..] else { panic!("not one problem") };
    assert!(problem.message.contains("version 2 of 'price' as version 1"), "{problem:?}");
    assert_eq!(problem.severity, Severity::Notice);
}

async fn an_unknown_version_waits_and_its_dead_letter_names_both(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let bus = world.bus(&transport).await;
    let service = Service::new("shop", &transport)
        .worker(Worker::new("price").share_queue().on(record::<Euros>(&log)))
        .subscription(&bus, prices().ignore_unknown_events().on(record::<Euros>(&log)));
    let service = service.start().await.unwrap();
    world.work_queue(&transport).await.submit(&Cents { amount: 5 }).await.unwrap();
    bus.publish(&Price { cents: 5 }).await.unwrap();
    sleep(500 * SECOND).await;
    let reason = "no handler for version 2 of 'price', only for version 1";
    let health = service.monitor().health();
    assert_eq!(health.problems.iter().filter(|it| it.message.contains(reason)).count(), 2);
    sleep(101 * SECOND).await;
    for part in health.parts {
        assert_eq!(part.stats.dead_lettered, 0);
        let dead = wait_for_dead_letters(&world.dead_letters(&transport, &part.queue), 1).await;
        assert_eq!(dead[0].code(), Some(codes::UNKNOWN_VERSION));
        assert_eq!(crate::support::text(dead[0].message(), headers::ERROR_MESSAGE), Some(reason));
    }
    assert_eq!(log.len(), 0);
}

async fn a_set_that_reads_data_itself_cannot_bypass_versions(world: &World) {
    struct Set(Price);
    impl EventSet for Set {
        const TYPES: &'static [&'static str] = &["price"];

        fn decode(event: &RawEvent) -> Result<Option<Self>, CodecError> {
            Ok(Some(Self(event.data()?)))
        }

        fn variant(&self) -> EventVariant<'_> {
            EventVariant::of(&self.0)
        }
    }
    let bus = world.bus(&world.transport().await).await;
    let running = bus.subscribe(prices().on_any(|_: Set, _| async { Ok(()) })).await.unwrap();
    for version in 1..=3 {
        bus.publish_named("price", version, None, &Price { cents: 1 }).await.unwrap();
    }
    sleep(SECOND).await;
    let stats = running.stats();
    assert_eq!((stats.acked, stats.dead_lettered, stats.postponed > 0), (1, 1, true));
}

async fn batches_convert_what_schedules_send_through_the_outbox(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let (limits, seen) = (BatchLimits::new(2, 10 * SECOND), log.clone());
    let handler = move |batch: Batch<Price>| {
        seen.push(sorted(batch.iter().map(|it| it.cents)));
        async { Ok(()) }
    };
    let scheduler = Scheduler::new(&store(world).await)
        .schedule(Schedule::every("a", HOUR).submit(|_| Euros { amount: 1 }))
        .schedule(Schedule::every("b", HOUR).submit(|_| Price { cents: 2 }))
        .schedule(Schedule::every("c", HOUR).publish(|_| Euros { amount: 3 }))
        .schedule(Schedule::every("d", HOUR).publish(|_| Price { cents: 4 }));
    let service = Service::new("shop", &transport)
        .worker(Worker::new("price").on_batch(limits, handler.clone()))
        .subscription(&world.bus(&transport).await, prices().on_batch(limits, handler))
        .scheduler(scheduler);
    let _service = service.start().await.unwrap();
    sleep(HOUR + 30 * SECOND).await;
    assert_eq!(sorted(log.items().into_iter().take(2)), [[2, 100], [4, 300]]);
}

async fn parked_tasks_of_all_versions_share_their_limit(world: &World) {
    let (transport, log, store) = (world.transport().await, Log::default(), store(world).await);
    let queue = world.work_queue(&transport).await;
    let limit = Limit::per(1, 10 * SECOND);
    let old = || {
        let limit = limit.clone().by(|it: &Euros| it.amount * 100);
        Worker::new("price").store(&store).limit(limit).on(record::<Euros>(&log))
    };
    let error = old().on(record::<Cents>(&log)).start(&transport).await.unwrap_err();
    assert!(error.to_string().contains("version 2 of 'price' would bypass"), "{error}");

    let new = || {
        let limit = limit.clone().by(|it: &Price| it.cents);
        Worker::new("price").store(&store).limit(limit).on(record::<Price>(&log))
    };
    let running = new().start(&transport).await.unwrap();
    queue.submit_all(&[Euros { amount: 1 }, Euros { amount: 1 }]).await.unwrap();
    sleep(SECOND).await;
    queue.submit(&Price { cents: 100 }).await.unwrap();
    sleep(SECOND).await;
    assert_eq!(log.items(), [100]);
    running.stop(SECOND).await;

    let rolled_back = old().start(&transport).await.unwrap();
    sleep(60 * SECOND).await;
    assert_eq!((log.len(), rolled_back.stats().dead_lettered), (2, 0));
    rolled_back.stop(SECOND).await;
    let _running = new().start(&transport).await.unwrap();
    sleep(60 * SECOND).await;
    assert_eq!(log.items(), [100; 3]);
}

async fn waiting_and_delayed_messages_survive_a_rename(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let (queue, bus) = (world.work_queue(&transport).await, world.bus(&transport).await);
    queue.submit(&Euros { amount: 1 }).await.unwrap();
    queue
        .submit_with(&Euros { amount: 2 }, SubmitOptions::default().with_delay(SECOND))
        .await
        .unwrap();
    queue.submit(&Renamed { amount: 3 }).await.unwrap();
    let _worker = Worker::new("price").on(record::<Renamed>(&log)).start(&transport).await.unwrap();
    let _prices = bus.subscribe(prices().on(record::<Renamed>(&log))).await.unwrap();
    bus.publish(&Euros { amount: 4 }).await.unwrap();
    bus.publish(&Renamed { amount: 5 }).await.unwrap();
    sleep(2 * SECOND).await;
    assert_eq!(sorted(log.items()), [100, 200, 300, 400, 500]);
}

async fn the_version_of_a_task_may_be_text(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let queue = world.work_queue(&transport).await;
    let worker = Worker::new("price").on(record::<Euros>(&log)).on(record::<Cents>(&log));
    let worker = worker.start(&transport).await.unwrap();
    let options = |version| SubmitOptions::default().with_header(headers::VERSION, version);
    for version in ["2", "two", "-1"] {
        queue.submit_named("price", "price", &Cents { amount: 7 }, options(version)).await.unwrap();
    }
    // The type outranks a header that was copied from another message.
    queue.submit_with(&Euros { amount: 1 }, options("2")).await.unwrap();
    sleep(SECOND).await;
    assert_eq!((sorted(log.items()), worker.stats().dead_lettered), (vec![7, 100], 2));
}
