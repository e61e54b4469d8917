//! What the snapshot shows of queues, errors and routes, and its format.

use std::time::Duration;

use postrider_core::{Address, Envelope, Message, Queue};
use postrider_patterns::{
    CallOptions, Changes, CommandBus, HandlerError, OutboxRelay, Request, RpcClient, RpcServer,
    Subscription,
    routing::Router,
    service::{ProblemKind, Route, RouteKind, ServiceSnapshot, Severity},
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::{
    VISIBLE, input, server, service,
    support::{
        Created, Gate, Job, Paid, Patterns, SECOND, World, database::Database, declare_queue,
        eventually, publish, remove_queue, tests, wait_for_ready,
    },
    welcome, worker,
};

tests! {
    in_memory:
        describes_the_instance_and_its_parts,
        reports_a_backlog_until_it_is_handled,
        a_queue_that_drains_quickly_is_no_problem,
        lists_each_partition_with_its_dead_letters,
        keeps_the_last_error_of_calls_but_no_rejection,
        an_ended_part_is_a_problem_with_its_error,
        lists_the_routes_of_all_clients_once,
        limits_the_routes_of_a_router,
        reads_version_1_and_later_versions;
    any_broker:
        counts_waiting_tasks_and_dead_letters;
}

fn routes(routes: &[Route]) -> Vec<(RouteKind, &str, Option<&str>, &str)> {
    routes
        .iter()
        .map(|it| (it.kind, &*it.message_type, it.exchange.as_deref(), &*it.address))
        .collect()
}

#[derive(Serialize, Deserialize)]
struct Close;

impl Request for Close {
    const METHOD: &'static str = "close";
    type Reply = ();
}

fn commands() -> RpcServer {
    RpcServer::commands("mail").method(|_: Close, _| async { Ok(()) })
}

async fn describes_the_instance_and_its_parts(world: &World) {
    let transport = world.transport().await;
    let service = service(&transport)
        .worker(Gate::default().handle(worker()))
        .subscription(&world.bus(&transport).await, welcome())
        .rpc(server())
        .rpc(commands())
        .background("http", async |shutdown| {
            shutdown.await;
            Ok(())
        });
    let running = service.start().await.unwrap();
    sleep(SECOND).await;
    let monitor = running.monitor();
    let snapshot = monitor.snapshot();
    assert_eq!((snapshot.version, &*snapshot.service, &*snapshot.phase), (1, "mail", "running"));
    assert_eq!((snapshot.taken_at - snapshot.started_at).num_seconds(), 1);
    assert!(!snapshot.instance.is_empty() && snapshot.host == transport.env().host());
    assert_eq!((snapshot.live, snapshot.ready, &snapshot.problems), (true, true, &vec![]));
    let [job, events, calls, commands, http] = &snapshot.parts[..] else { panic!("{snapshot:?}") };
    assert_eq!(routes(&job.handles), [(RouteKind::Task, "job", None, "job")]);
    let created = (RouteKind::Event, "order.created", Some("event_bus"), "order.created");
    assert_eq!(routes(&events.handles), [created]);
    assert_eq!(routes(&calls.handles), [(RouteKind::Call, "ping", None, "rpc_mail")]);
    let exchange = world.naming().command_exchange();
    let close = (RouteKind::Command, "close", Some(&*exchange), "commands.close");
    assert_eq!(routes(&commands.handles), [close]);
    assert!(job.declares.contains(&"queue 'job'".to_owned()), "{:?}", job.declares);
    assert_eq!((&*job.state, job.backlog, job.counters["acked"]), ("consuming", Some(0), 0));
    assert_eq!((&*http.name, http.queues.len(), http.backlog), ("http", 0, None));

    running.stop().await;
    sleep(SECOND).await;
    let stopped = monitor.snapshot();
    assert_eq!((&*stopped.phase, &*stopped.parts[0].state), ("stopped", "ended"));
    assert_eq!((stopped.parts[0].backlog, stopped.problems), (None, vec![]));
}

async fn counts_waiting_tasks_and_dead_letters(world: &World) {
    let (transport, gate) = (world.transport().await, Gate::default());
    let handle = move |job: Job, _| {
        let gate = gate.clone();
        async move {
            match job.number {
                0 => Err(HandlerError::invalid("no address").with_code("BUG")),
                number => gate.pass(number).await.map(drop),
            }
        }
    };
    world.submit(&transport, 0..10).await;
    let worker = worker().on(handle).concurrency(2).prefetch(2);
    let running = service(&transport).worker(worker).start().await.unwrap();
    let counts = |it: &ServiceSnapshot| {
        let queue = &it.parts[0].queues[0];
        (queue.waiting, queue.unsettled, queue.dead_letters)
    };
    eventually(|| running.monitor().snapshot(), |it| counts(it) == (Some(7), 2, Some(1))).await;
    // That snapshot may have read its problems before the count arrived.
    let snapshot = running.monitor().snapshot();
    let (part, queue) = (&snapshot.parts[0], world.job_queue());
    assert_eq!(part.queues[0].dead_letter_queue, Some(world.naming().dead_letter_queue(&queue)));
    assert_eq!(part.last_error.as_ref().unwrap().message, "BUG: no address");
    assert_eq!((part.backlog, part.counters["dead_lettered"]), (Some(7), 1));
    let problem = snapshot.problems.last().unwrap();
    assert_eq!((problem.severity, problem.kind), (Severity::Notice, ProblemKind::DeadLetters));
    assert_eq!((&problem.subject, snapshot.ready), (&Some(queue), true));
}

async fn reports_a_backlog_until_it_is_handled(world: &World) {
    let (transport, gate) = (world.transport().await, Gate::default());
    let worker = gate.handle(worker()).concurrency(4).prefetch(4);
    let running = service(&transport).worker(worker).start().await.unwrap();
    sleep(Duration::from_millis(1)).await;
    world.submit(&transport, 0..204).await;
    sleep(5 * SECOND).await;
    let early = running.monitor().snapshot();
    assert_eq!((early.parts[0].backlog, early.problems), (Some(200), vec![]));
    sleep(VISIBLE - 5 * SECOND).await;
    let snapshot = running.monitor().snapshot();
    let [problem] = &snapshot.problems[..] else { panic!("{snapshot:?}") };
    assert_eq!((problem.kind, problem.subject.as_deref()), (ProblemKind::Backlog, Some("job")));
    assert!(problem.message.starts_with("200 messages wait in queue 'job'"), "{problem:?}");
    assert!(snapshot.ready);
    assert_eq!(running.monitor().health().problems, snapshot.problems);
    gate.open(204);
    sleep(5 * SECOND).await;
    assert_eq!(running.monitor().snapshot().problems, []);
}

async fn a_queue_that_drains_quickly_is_no_problem(world: &World) {
    let transport = world.transport().await;
    let handle = |_: Job, _| async {
        sleep(SECOND / 5).await;
        Ok(())
    };
    let worker = worker().on(handle).concurrency(1).prefetch(1);
    let running = service(&transport).worker(worker).start().await.unwrap();
    world.submit(&transport, 0..10).await;
    for _ in 0..20 {
        world.submit(&transport, 0..5).await;
        sleep(SECOND).await;
    }
    let snapshot = running.monitor().snapshot();
    assert!(snapshot.parts[0].backlog > Some(0));
    assert_eq!(snapshot.problems, []);
}

async fn lists_each_partition_with_its_dead_letters(world: &World) {
    let transport = world.transport().await;
    let bus = world.bus(&transport).await;
    let fail = |_: Created, _| async { Err(HandlerError::invalid("no such order")) };
    let ordered = Subscription::durable("mail", "welcome").ordered_by_key(2).on(fail);
    let ephemeral = Subscription::ephemeral("cache").on(fail);
    let service = service(&transport).subscription(&bus, ordered).subscription(&bus, ephemeral);
    let running = service.start().await.unwrap();
    bus.publish(&Created { order: 1 }).await.unwrap();
    sleep(VISIBLE).await;
    let snapshot = running.monitor().snapshot();
    for (part, queues) in snapshot.parts.iter().zip([2, 1]) {
        assert_eq!((part.queues.len(), part.backlog), (queues, Some(0)), "{part:?}");
        let dead_letters: Option<u64> = part.queues.iter().map(|it| it.dead_letters).sum();
        assert_eq!(dead_letters, Some(1), "{part:?}");
        assert!(part.last_error.as_ref().unwrap().message.contains("no such order"));
    }
    assert_eq!(snapshot.problems[1].subject.as_deref(), Some("cache"));
}

async fn keeps_the_last_error_of_calls_but_no_rejection(world: &World) {
    let transport = world.transport().await;
    let fail = |is_bug: bool, _| async move {
        Err::<(), _>(match is_bug {
            true => HandlerError::internal("é".repeat(5_000)),
            false => HandlerError::rejected("NO", "not today"),
        })
    };
    let server = RpcServer::new("mail").method_named("fail", fail);
    let running = service(&transport).rpc(server).start().await.unwrap();
    let client = RpcClient::new(&transport).await.unwrap();
    for is_bug in [true, false] {
        let call = client.call_named::<_, ()>("mail", "fail", &is_bug, CallOptions::default());
        call.await.unwrap_err();
    }
    let error = running.monitor().snapshot().parts.remove(0).last_error.unwrap();
    assert!(error.message.contains("éé") && error.message.len() <= 1_000, "{error:?}");
}

async fn an_ended_part_is_a_problem_with_its_error(world: &World) {
    let transport = world.transport().await;
    let running =
        service(&transport).worker(Gate::default().handle(worker())).start().await.unwrap();
    remove_queue(&*transport, "job").await;
    sleep(VISIBLE).await;
    let snapshot = running.monitor().snapshot();
    let problem = snapshot.problems.iter().find(|it| it.kind == ProblemKind::Part).unwrap();
    assert_eq!((problem.severity, problem.part.as_deref()), (Severity::Down, Some("worker job")));
    let part = &snapshot.parts[0];
    assert!(problem.message.ends_with(&part.last_error.as_ref().unwrap().message));
    assert_eq!((&*part.state, part.backlog, snapshot.live), ("ended", None, false));
}

async fn lists_the_routes_of_all_clients_once(world: &World) {
    let transport = world.transport().await;
    let (bus, (_, store)) = (world.bus(&transport).await, Database::new(transport.env()));
    declare_queue(&*transport, Queue::durable("audit")).await;
    let service =
        service(&transport).rpc(server()).rpc(commands()).outbox(OutboxRelay::new(&store));
    let running = service.start().await.unwrap();
    for order in 0..2 {
        bus.publish(&Created { order }).await.unwrap();
        store.commit(bus.outbox(&Paid { order }).unwrap()).await.unwrap();
        world.submit(&transport, [1]).await;
        let client = RpcClient::new(&transport).await.unwrap();
        client.call_named::<_, String>("mail", "ping", &(), CallOptions::default()).await.unwrap();
        CommandBus::new(&transport).await.unwrap().send("7", &Close).await.unwrap();
        for address in [Address::queue("audit"), Address::exchange("", format!("reply.{order}"))] {
            let message = Envelope::new(address, Message::new(""));
            store.commit(Changes::new().publish("", message)).await.unwrap();
        }
    }
    wait_for_ready(&*transport, "audit", 2).await;
    sleep(SECOND).await;
    let exchange = world.naming().command_exchange();
    assert_eq!(
        routes(&running.monitor().snapshot().sends),
        [
            (RouteKind::Event, "order.created", Some("event_bus"), "order.created"),
            (RouteKind::Event, "order.paid", Some("event_bus"), "order.paid"),
            (RouteKind::Task, "job", None, "job"),
            (RouteKind::Call, "ping", None, "rpc_mail"),
            (RouteKind::Command, "close", Some(&*exchange), "commands.close"),
            (RouteKind::Message, "", None, "audit"),
        ]
    );
    let elsewhere = crate::service(&world.transport().await).start().await.unwrap();
    assert_eq!(elsewhere.monitor().snapshot().sends, []);
}

async fn limits_the_routes_of_a_router(world: &World) {
    let transport = world.transport().await;
    declare_queue(&*transport, Queue::durable("out")).await;
    let router = Router::new(input(world, "in")).recipients(|_| Ok(vec![Address::queue("out")]));
    let running = service(&transport).router(router).start().await.unwrap();
    for number in 0..100 {
        let message = Message::new("").with_type(format!("type {number}"));
        publish(&*transport, Address::queue("in"), message).await;
    }
    wait_for_ready(&*transport, "out", 100).await;
    world.submit(&transport, [1]).await;
    let snapshot = running.monitor().snapshot();
    assert_eq!((snapshot.sends.len(), snapshot.sends[0].kind), (65, RouteKind::Task));
    assert_eq!(routes(&snapshot.parts[0].handles), [(RouteKind::Message, "", None, "in")]);
}

/// Asserts that `actual` has all fields of `expected`. It may have more.
fn assert_contains(actual: &Value, expected: &Value) {
    match expected {
        Value::Object(fields) => {
            fields.iter().for_each(|(name, it)| assert_contains(&actual[name], it));
        }
        Value::Array(items) => {
            items.iter().enumerate().for_each(|(n, it)| assert_contains(&actual[n], it));
        }
        _ => assert_eq!(actual, expected),
    }
}

#[allow(clippy::unused_async, reason = "the runner takes async tests")]
async fn reads_version_1_and_later_versions(_: &World) {
    let mut stored: Value = serde_json::from_str(include_str!("snapshot_v1.json")).unwrap();
    let snapshot: ServiceSnapshot = serde_json::from_value(stored.clone()).unwrap();
    assert_contains(&serde_json::to_value(&snapshot).unwrap(), &stored);

    stored["region"] = json!({ "name": "north" });
    stored["parts"][0]["queues"][0]["bytes"] = json!(7);
    stored["parts"][0]["state"] = json!("sleeping");
    stored["problems"][0] = json!({ "severity": "urgent", "kind": "clock", "advice": [] });
    stored["sends"][0]["kind"] = json!("gossip");
    stored.as_object_mut().unwrap().remove("outbox");
    let later: ServiceSnapshot = serde_json::from_value(stored).unwrap();
    let problem = &later.problems[0];
    assert_eq!((problem.severity, problem.kind), (Severity::Notice, ProblemKind::Unknown));
    assert_eq!((later.sends[0].kind, later.outbox), (RouteKind::Message, None));
    assert_eq!(later.parts[0].queues, snapshot.parts[0].queues);
}
