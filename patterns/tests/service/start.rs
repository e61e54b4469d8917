use std::{sync::Arc, time::Duration};

use postrider_core::{ErrorKind, Queue};
use postrider_patterns::{
    RetryPolicy, Subscription,
    routing::{Aggregator, Completion, Condition, InMemoryTables, Router},
};
use tokio::time::timeout;

use crate::{
    elsewhere, input, server, service,
    support::{
        Created, Gate, HOUR, Job, Patterns, SECOND, World, declare_queue, eventually, in_time,
        tests,
    },
    wait_for_queue, welcome, worker,
};

tests! {
    any_broker:
        runs_and_stops_parts_of_all_patterns,
        failed_part_stops_the_started_parts,
        rejects_invalid_combinations_before_declaring_anything;
    in_memory:
        service_without_parts_runs_until_it_is_stopped;
}

async fn runs_and_stops_parts_of_all_patterns(world: &World) {
    let (transport, gate) = (world.transport().await, Gate::default());
    let bus = world.bus(&transport).await;
    let router = Router::filter(input(world, "inbox"), Condition::is_type("job"), elsewhere(world));
    let service = service(&transport)
        .worker(gate.handle(worker()))
        .subscription(&bus, welcome())
        .rpc(server())
        .router(router);
    let running = service.start().await.unwrap();
    let monitor = running.monitor();
    assert!(monitor.health().is_ready());
    world.submit(&transport, [1, 2]).await;
    gate.wait_for(2).await;
    bus.publish(&Created { order: 1 }).await.unwrap();
    let health = eventually(|| monitor.health(), |health| health.parts[1].stats.acked == 1).await;
    assert_eq!(health.parts[0].unsettled, 2);

    let stopping = tokio::spawn(running.run_until(async {}));
    eventually(|| monitor.health(), |health| !health.is_ready()).await;
    assert!(monitor.health().is_live(), "a stopping service needs no restart");
    gate.open(2);
    let report = in_time(stopping).await.unwrap();
    assert!(report.is_clean());
    let parts: Vec<_> =
        report.parts.iter().map(|part| part.part.replace(world.prefix(), "")).collect();
    assert_eq!(parts, ["worker job", "subscription mail.welcome", "rpc mail", "router inbox"]);
    assert_eq!(report.parts[0].report.finished, 2);
    assert!(!monitor.health().is_live());
}

async fn service_without_parts_runs_until_it_is_stopped(world: &World) {
    let running = service(&world.transport().await).start().await.unwrap();
    let monitor = running.monitor();
    assert!(monitor.health().is_live() && monitor.health().is_ready());
    assert!(timeout(HOUR, running.run_until_signal()).await.is_err());
    assert!(!monitor.health().is_live());
}

async fn failed_part_stops_the_started_parts(world: &World) {
    let transport = world.transport().await;
    let other = Queue::exclusive(world.job_queue());
    let owner = world.transport().await;
    declare_queue(&*owner, other).await;
    let worker = worker().on(|_: Job, _| async { Ok(()) });
    let started = service(&transport).rpc(server()).worker(worker).start().await;
    let error = started.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Locked);
    assert!(error.to_string().contains("worker"), "{error}");
    let rpc = world.naming().rpc_queue("mail");
    wait_for_queue(&transport, &rpc, |_, consumers| consumers == 0).await;
}

async fn rejects_invalid_combinations_before_declaring_anything(world: &World) {
    let transport = world.transport().await;
    let bus = world.bus(&transport).await;
    let worker = || worker().on(|_: Job, _| async { Ok(()) });
    let with_server = || service(&transport).rpc(server());
    let router = |queue: &str| {
        Router::filter(input(world, queue), Condition::is_type("job"), elsewhere(world))
    };
    let dead_letters = world.naming().dead_letter_queue("job");
    let slow = RetryPolicy::default().with_delay(600 * SECOND, 1.0, 600 * SECOND);
    let news = Subscription::ephemeral("news").on(|_: Created, _| async { Ok(()) });
    let groups = Aggregator::new(input(world, "parts"), Completion::Parts, elsewhere(world));
    let cases = [
        (with_server().worker(worker()).worker(worker()), "two parts"),
        (with_server().worker(worker()).router(router("job")), "both consume"),
        // The control of the router would share the queue of the server.
        (
            with_server().router(
                router("inbox").controlled("mail").store(Arc::new(InMemoryTables::default())),
            ),
            "both consume",
        ),
        // The queues would need different arguments.
        (with_server().worker(worker()).router(router(&dead_letters)), "use different names"),
        (with_server().worker(worker().concurrency(8).prefetch(2)), "prefetch of 2"),
        (with_server().worker(worker().handler_timeout(HOUR)), "handler timeout"),
        (with_server().subscription(&bus, news.retry(slow)), "hold a message"),
        (with_server().aggregator(groups.timeout(HOUR)), "hold a message"),
        (with_server().stalled_after(Duration::ZERO), "stalled"),
        (with_server().worker(worker().delivery_limit(2)), "delivery limit"),
        (with_server().worker(crate::worker()), "no handlers"),
    ];
    for (service, reason) in cases {
        let planned = service.plan().unwrap_err();
        assert!(planned.to_string().contains(reason), "{reason}: {planned}");
        let error = service.start().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid);
        assert_eq!(error.to_string(), planned.to_string());
    }
    for queue in [world.naming().rpc_queue("mail"), world.job_queue(), world.name("inbox")] {
        assert_eq!(transport.queue_info(&queue).await.unwrap(), None);
    }
    let patient = with_server().worker(worker().handler_timeout(HOUR)).consumer_timeout(2 * HOUR);
    assert!(patient.start().await.unwrap().stop().await.is_clean());
}
